//! Tests whether two hosts can exchange UDP datagrams on a port.
//!
//! A raw socket gets a copy of each datagram that has passed the host's firewall, whether or not
//! WireGuard or VXLAN has the port. The test uses the source ports of that protocol, so it passes the
//! same stateful firewalls and NATs.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use futures::future::select_all;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::interval;

use super::family::Family;

/// The interval between unanswered datagrams.
const REPEAT: Duration = Duration::from_millis(100);

// A datagram has a UDP header, eight zero bytes that WireGuard and VXLAN reject, the token, and its
// kind.
const TOKEN_AT: usize = 16;
const KIND_AT: usize = 20;
const LENGTH: usize = 21;

/// A source port from the range that VXLAN uses.
const ARBITRARY_PORT: u16 = 49_152;

/// The offset of the checksum in a UDP header.
const CHECKSUM_AT: libc::c_int = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Opens the sender's firewall, and shows the asking end where to send.
    Greeting = 0,
    Request = 1,
    Reply = 2,
}

/// The protocol that will use the port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Carrier {
    /// Both ends send from the port, so each end's datagrams open its own firewall.
    WireGuard,
    /// The source port is arbitrary, so the port must be open at both ends.
    Vxlan,
}

/// One end of a test.
#[derive(Debug)]
pub struct PortProbe {
    token: u32,
    sockets: Vec<(Family, UdpSocket)>,
}

impl PortProbe {
    /// Opens the sockets for the test that `token` identifies. Needs a tokio runtime.
    ///
    /// # Errors
    /// Fails without the capability `CAP_NET_RAW`.
    pub fn open(token: u32) -> io::Result<Self> {
        let mut sockets = vec![(Family::V4, open(Family::V4, token)?)];
        match open(Family::V6, token) {
            Ok(socket) => sockets.push((Family::V6, socket)),
            Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => {}
            Err(error) => return Err(error),
        }
        Ok(Self { token, sockets })
    }

    /// Sends requests from `port` to each of `endpoints`, until the other end replies.
    ///
    /// # Errors
    /// Fails if a socket cannot be read.
    pub async fn reach(&self, port: u16, endpoints: &[SocketAddr]) -> io::Result<()> {
        let mut ticks = interval(REPEAT);
        loop {
            tokio::select! {
                _ = ticks.tick() => self.send(port, endpoints, Kind::Request).await,
                received = self.receive(port) => match received? {
                    (_, Kind::Reply) => return Ok(()),
                    (from, Kind::Greeting) => self.send(port, &[from], Kind::Request).await,
                    (_, Kind::Request) => {}
                },
            }
        }
    }

    /// Replies to the requests on `port`. For WireGuard, also greets `endpoints`. Returns only if a
    /// socket fails.
    pub async fn answer(
        &self,
        port: u16,
        carrier: Carrier,
        endpoints: impl Fn() -> Vec<SocketAddr>,
    ) -> io::Error {
        let mut ticks = interval(REPEAT);
        loop {
            tokio::select! {
                _ = ticks.tick(), if carrier == Carrier::WireGuard => {
                    self.send(port, &endpoints(), Kind::Greeting).await;
                }
                received = self.receive(port) => match received {
                    Ok((from, Kind::Request)) => {
                        let (source, to) = match carrier {
                            Carrier::WireGuard => (port, from),
                            Carrier::Vxlan => (ARBITRARY_PORT, SocketAddr::new(from.ip(), port)),
                        };
                        self.send(source, &[to], Kind::Reply).await;
                    }
                    Ok(_) => {}
                    Err(error) => return error,
                },
            }
        }
    }

    async fn send(&self, port: u16, endpoints: &[SocketAddr], kind: Kind) {
        for to in endpoints {
            let mut datagram = [0; LENGTH];
            datagram[0..2].copy_from_slice(&port.to_be_bytes());
            datagram[2..4].copy_from_slice(&to.port().to_be_bytes());
            datagram[4..6].copy_from_slice(&(LENGTH as u16).to_be_bytes());
            datagram[TOKEN_AT..KIND_AT].copy_from_slice(&self.token.to_be_bytes());
            datagram[KIND_AT] = kind as u8;
            let family = Family::of(to.ip());
            if let Some((_, socket)) = self.sockets.iter().find(|(of, _)| *of == family) {
                // A datagram that the firewall or the routes refuse counts as lost.
                let _ = socket.send_to(&datagram, (to.ip(), 0)).await;
            }
        }
    }

    /// Returns the sender and the kind of the next datagram for `port`.
    async fn receive(&self, port: u16) -> io::Result<(SocketAddr, Kind)> {
        let receivers = self.sockets.iter().map(|(family, socket)| {
            Box::pin(async move {
                let mut buffer = [0; 128];
                loop {
                    let (length, from) = socket.recv_from(&mut buffer).await?;
                    let datagram = buffer[..length].get(header_length(*family)..);
                    if let Some((source, kind)) = datagram.and_then(|bytes| parse(bytes, port)) {
                        return Ok((SocketAddr::new(from.ip(), source), kind));
                    }
                }
            })
        });
        select_all(receivers).await.0
    }
}

/// Returns the source port and the kind of a datagram, if it is for `port`.
fn parse(datagram: &[u8], port: u16) -> Option<(u16, Kind)> {
    let kind = *datagram.get(KIND_AT)?;
    let kinds = [Kind::Greeting, Kind::Request, Kind::Reply];
    let kind = kinds.into_iter().find(|known| *known as u8 == kind)?;
    let source = u16::from_be_bytes([datagram[0], datagram[1]]);
    (datagram[2..4] == port.to_be_bytes()).then_some((source, kind))
}

/// Returns the length of what precedes the UDP header. Only an IPv4 socket delivers the IP header.
fn header_length(family: Family) -> usize {
    match family {
        Family::V4 => family.header() as usize,
        Family::V6 => 0,
    }
}

/// Opens a raw UDP socket that receives only the datagrams with `token`.
fn open(family: Family, token: u32) -> io::Result<UdpSocket> {
    let domain = match family {
        Family::V4 => Domain::IPV4,
        Family::V6 => Domain::IPV6,
    };
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(Protocol::UDP))?;
    let token_at = (header_length(family) + TOKEN_AT) as u32;
    let instruction =
        |code: u32, skip_if_false, value| SockFilter::new(code as u16, 0, skip_if_false, value);
    socket.attach_filter(&[
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, token_at),
        instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, token),
        instruction(libc::BPF_RET | libc::BPF_K, 0, u32::MAX),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0),
    ])?;
    // Discard what has arrived before the filter.
    while socket.recv(&mut []).is_ok() {}
    if family == Family::V6 {
        compute_checksums(&socket)?;
    }
    UdpSocket::from_std(socket.into())
}

/// Makes the kernel fill in the UDP checksum, which IPv6 requires.
fn compute_checksums(socket: &Socket) -> io::Result<()> {
    let offset = CHECKSUM_AT;
    // SAFETY: the pointer and the length describe `offset`, which lives across the call.
    let done = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IPV6,
            libc::IPV6_CHECKSUM,
            (&raw const offset).cast(),
            size_of_val(&offset) as libc::socklen_t,
        )
    };
    if done < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};
    use tokio::time::timeout;

    use super::*;
    use crate::host::route::Route;

    #[tokio::test]
    #[ignore = "needs root"]
    async fn only_the_end_with_the_same_token_answers_in_each_family() {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        Route::open().unwrap().set_up(1).unwrap();
        for endpoint in ["127.0.0.1:4790", "[::1]:4790"] {
            let endpoints = [endpoint.parse().unwrap()];
            let asking = PortProbe::open(7).unwrap();
            for (token, limit) in [(8, 3 * REPEAT), (7, Duration::from_secs(60))] {
                let answering = PortProbe::open(token).unwrap();
                tokio::select! {
                    error = answering.answer(4790, Carrier::WireGuard, Vec::new) => panic!("{error}"),
                    reached = timeout(limit, asking.reach(4790, &endpoints)) => {
                        assert_eq!(reached.map(Result::unwrap).is_ok(), token == 7, "{endpoint}");
                    }
                }
            }
        }
    }
}
