//! Derives a connection's timeouts from what the kernel has measured on it.

use std::any::Any;
use std::io;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use nix::libc;
use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::time::Instant;

/// `TCP_USER_TIMEOUT` on a short path: how long sent data may stay unacknowledged before the
/// connection is closed. A long or congested path gets more.
///
/// The timeout detects a dead or unreachable host, but not a slow process, whose kernel still
/// acknowledges data. Agents send one heartbeat per second, so they notice a dead manager in about
/// three seconds, and the leader gives them extra time to reach another.
pub const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(2);
/// The same during a bulk transfer. The kernel counts from the start of a loss recovery, and those
/// follow one another on a full link.
const BULK_UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(10);
/// Round trips that a timeout spans at least: enough for three retransmissions at 300 ms.
const ROUND_TRIPS: u32 = 16;
/// Upper bound to which round trips extend a timeout.
const EXTENDED_MAX: Duration = Duration::from_secs(30);
/// Unsent bytes from which a connection counts as a bulk transfer.
const BACKLOG_MIN: u32 = 16 << 10;
/// Minimum time between two measurements.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// The state of a connection's path. The default value is a short, idle path.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Path {
    round_trip: Duration,
    deviation: Duration,
    /// Whether bulk data waits for the link, as opposed to a peer that does not read.
    has_backlog: bool,
    since_acknowledgement: Duration,
}

impl Path {
    /// Reads `TCP_INFO`. Returns the default if that fails.
    pub fn of(tcp: &TcpStream) -> Self {
        // Positions in `struct tcp_info`, in words. The C libraries' copies of it differ in length.
        const UNACKED: usize = 6;
        const LAST_ACK_RECV: usize = 14;
        const RTT: usize = 17;
        const RTTVAR: usize = 18;
        const NOTSENT_BYTES: usize = 36;

        let mut info = [0_u32; NOTSENT_BYTES + 1];
        let mut size = size_of_val(&info) as libc::socklen_t;
        let (fd, buffer) = (tcp.as_raw_fd(), info.as_mut_ptr().cast());
        // SAFETY: the kernel writes at most `size` bytes to `info`, and any bytes are valid there.
        unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, buffer, &raw mut size) };
        Self {
            round_trip: Duration::from_micros(info[RTT].into()),
            deviation: Duration::from_micros(info[RTTVAR].into()),
            has_backlog: info[UNACKED] > 0 && info[NOTSENT_BYTES] >= BACKLOG_MIN,
            since_acknowledgement: Duration::from_millis(info[LAST_ACK_RECV].into()),
        }
    }

    /// Extends a timeout that suits a LAN to this path.
    pub fn extend(&self, timeout: Duration) -> Duration {
        let needed = self.round_trip * ROUND_TRIPS + self.deviation * 4;
        timeout.max(needed.min(EXTENDED_MAX))
    }

    /// Whether new data queues behind earlier data that the peer is still acknowledging.
    pub fn is_draining(&self) -> bool {
        self.has_backlog && self.since_acknowledgement < self.extend(UNACKNOWLEDGED_MAX)
    }

    fn user_timeout(&self) -> Duration {
        self.extend(if self.is_draining() {
            BULK_UNACKNOWLEDGED_MAX
        } else {
            UNACKNOWLEDGED_MAX
        })
    }

    /// Sets the `TCP_USER_TIMEOUT` that suits this path.
    pub fn apply(&self, tcp: &TcpStream) -> io::Result<()> {
        let millis = self.user_timeout().as_millis() as u32;
        Ok(sockopt::set_tcp_user_timeout(tcp, millis)?)
    }
}

/// Keeps a connection's `TCP_USER_TIMEOUT` in step with its path.
#[derive(Debug, Default)]
pub(crate) struct PathTracker {
    pub(super) path: Path,
    sampled: Option<Instant>,
}

impl PathTracker {
    /// Measures the path if that is due. Ignores streams other than TCP.
    pub fn update(&mut self, stream: &dyn Any) {
        if let Some(tcp) = stream.downcast_ref::<TcpStream>()
            && self
                .sampled
                .is_none_or(|at| at.elapsed() >= SAMPLE_INTERVAL)
        {
            (self.path, self.sampled) = (Path::of(tcp), Some(Instant::now()));
            // The next read or write reports a broken socket.
            let _ = self.path.apply(tcp);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_grow_only_with_distance_or_a_moving_backlog() {
        let timeout = |round_trip, has_backlog, silent| {
            let path = Path {
                round_trip: Duration::from_millis(round_trip),
                deviation: Duration::ZERO,
                has_backlog,
                since_acknowledgement: Duration::from_millis(silent),
            };
            path.user_timeout().as_millis()
        };
        assert_eq!(timeout(40, false, 0), 2000);
        assert_eq!(timeout(300, false, 0), 4800);
        assert_eq!(timeout(60_000, false, 0), 30_000);
        assert_eq!(timeout(1, true, 10), 10_000);
        assert_eq!(timeout(1, true, 2000), 2000);
    }
}
