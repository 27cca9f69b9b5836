//! Lists the sockets and TCP connections of a network namespace through `sock_diag`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use std::{fs, io};

use super::family::address;
use super::netlink::{DUMP, Request, Socket, as_u32, attribute, code};

// The kernel's `TCP_*` states.
const ESTABLISHED: u8 = 1;
const SYN_RECV: u8 = 3;
const FIN_WAIT1: u8 = 4;
const FIN_WAIT2: u8 = 5;
const CLOSED: u8 = 7;
const CLOSE_WAIT: u8 = 8;
const LAST_ACK: u8 = 9;
const LISTENING: u8 = 10;
const CLOSING: u8 = 11;
/// The states in which a connection has not received the end of the peer's data.
const RECEIVING: [u8; 3] = [ESTABLISHED, FIN_WAIT1, FIN_WAIT2];
/// The states in which an established connection may have data or a FIN to retransmit.
const SENDING: [u8; 5] = [ESTABLISHED, CLOSE_WAIT, FIN_WAIT1, CLOSING, LAST_ACK];

/// Consecutive retransmissions after which the peer of a socket counts as unreachable. They
/// take 1.4 s on a LAN.
const RETRANSMISSIONS_MAX: u8 = 3;

/// The longest round trip that a drain allows for, so that one client cannot hold up the others.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// A socket, as the kernel lists it.
#[derive(Clone, Copy, Debug)]
pub struct SocketInfo {
    /// `IPPROTO_TCP` or `IPPROTO_UDP`.
    pub protocol: u8,
    state: u8,
    /// The local port.
    pub port: u16,
    /// The local address; `None` = wildcard.
    pub at: Option<IpAddr>,
    /// Whether the socket cannot carry IPv4.
    pub is_ipv6_only: bool,
    /// The socket's inode; 0 if no process has it open.
    pub inode: u32,
    peer: Option<IpAddr>,
    peer_port: u16,
    /// The peer has sent data, and the application has written nothing since.
    unanswered: bool,
    /// The peer has not acknowledged all that the application has written.
    unacknowledged: bool,
    /// Some of the written data has not been sent yet.
    unsent: bool,
    /// The number of bytes that were sent and not acknowledged. A FIN counts as one.
    in_flight: u32,
    /// Consecutive retransmissions without an acknowledgement.
    retransmissions: u8,
    /// Time since data was last sent or received.
    idle: Duration,
    /// TCP's smoothed round-trip time, up to [`ROUND_TRIP_MAX`].
    round_trip: Duration,
}

impl SocketInfo {
    /// Whether this is a listening TCP socket or an unconnected UDP socket.
    pub fn is_listening(&self) -> bool {
        self.state == listening_state(self.protocol)
    }

    /// Returns the local and the remote address of a connection.
    fn ends(&self) -> Option<(SocketAddr, SocketAddr)> {
        let own = (self.at?.to_canonical(), self.port);
        let peer = (self.peer?.to_canonical(), self.peer_port);
        Some((own.into(), peer.into()))
    }

    /// Whether the application can still write to the connection, or has yet to accept it.
    fn is_open(&self) -> bool {
        [SYN_RECV, ESTABLISHED, CLOSE_WAIT].contains(&self.state)
    }

    /// Whether the application has closed the connection while the kernel is still delivering data
    /// or the FIN to a reachable peer.
    fn is_flushing(&self) -> bool {
        [FIN_WAIT1, CLOSING, LAST_ACK].contains(&self.state)
            && self.retransmissions < RETRANSMISSIONS_MAX
    }

    /// Whether this is a connection from a client outside the namespace to one of `ports`.
    fn is_inbound(&self, ports: &BTreeSet<u16>) -> bool {
        let is_remote = |peer: IpAddr| !peer.to_canonical().is_loopback() && Some(peer) != self.at;
        ports.contains(&self.port) && self.peer.is_some_and(is_remote)
    }
}

/// A connection whose peer has not acknowledged several retransmissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stalled {
    /// The local address.
    pub addr: SocketAddr,
    /// The remote address.
    pub peer: SocketAddr,
    /// The number of bytes that were sent and not acknowledged. A FIN counts as one.
    pub in_flight: u32,
    /// Consecutive retransmissions, each of which has doubled the timeout.
    pub retransmissions: u8,
}

/// Lists the IPv4 and IPv6 sockets of a protocol in the calling thread's namespace.
fn all(protocol: u8) -> io::Result<Vec<SocketInfo>> {
    in_states(protocol, u32::MAX)
}

/// Lists the listening sockets that a process has open. The kernel skips its table of connections.
pub fn listeners(protocol: u8) -> io::Result<Vec<SocketInfo>> {
    let mut sockets = in_states(protocol, 1 << listening_state(protocol))?;
    sockets.retain(|socket| socket.inode != 0);
    Ok(sockets)
}

/// The kernel reports an unconnected UDP socket as closed.
fn listening_state(protocol: u8) -> u8 {
    match i32::from(protocol) {
        libc::IPPROTO_TCP => LISTENING,
        _ => CLOSED,
    }
}

/// `states` has a bit for each wanted state.
fn in_states(protocol: u8, states: u32) -> io::Result<Vec<SocketInfo>> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const INFO: u16 = 2;
    const V6_ONLY: u16 = 11;
    const RETRANSMISSION_TIMER: u8 = 1;
    // Offsets in `struct inet_diag_msg`.
    const TIMER: usize = 2;
    const RETRIES: usize = 3;
    const UNREAD: usize = 56;
    const WRITTEN: usize = 60;
    const INODE: usize = 68;
    const ATTRIBUTES: usize = 72;
    let socket = Socket::open(libc::NETLINK_SOCK_DIAG)?;
    let mut all = Vec::new();
    for (family, length) in [(libc::AF_INET, 4), (libc::AF_INET6, 16)] {
        let mut header = [0; 56];
        header[0] = family as u8;
        header[1] = protocol;
        header[2] = 1 << (INFO - 1);
        header[4..8].copy_from_slice(&states.to_ne_bytes());
        let mut request = Request::default();
        request.message(SOCK_DIAG_BY_FAMILY, DUMP, &header);
        let dumped = socket.dump(&request, |found| {
            let known = |at: IpAddr| Some(at).filter(|at| !at.is_unspecified());
            let number = |at: usize| as_u32(found.get(at..at + 4)?);
            let info = attribute(found.get(ATTRIBUTES..)?, INFO);
            let at = known(address(&found[8..8 + length])?);
            let unsent = info.map_or(0, unsent_bytes);
            Some(SocketInfo {
                protocol,
                state: found[1],
                port: u16::from_be_bytes(found[4..6].try_into().ok()?),
                at,
                is_ipv6_only: at.is_some_and(|at| at.to_canonical().is_ipv6())
                    || attribute(found.get(ATTRIBUTES..)?, V6_ONLY) == Some(&[1]),
                inode: number(INODE)?,
                peer: known(address(&found[24..24 + length])?),
                peer_port: u16::from_be_bytes(found[6..8].try_into().ok()?),
                unanswered: number(UNREAD)? > 0 || info.is_some_and(has_unanswered_data),
                unacknowledged: number(WRITTEN)? > 0,
                unsent: unsent > 0,
                in_flight: number(WRITTEN)?.saturating_sub(unsent),
                retransmissions: match found[TIMER] {
                    RETRANSMISSION_TIMER => found[RETRIES],
                    _ => 0,
                },
                idle: info.map_or(Duration::ZERO, idle),
                round_trip: info.map_or(Duration::ZERO, round_trip),
            })
        });
        match dumped {
            // The kernel lacks this protocol's `tcp_diag` or `udp_diag` module, which is optional.
            Err(error) if code(&error) == Some(libc::ENOENT) => {}
            dumped => all.extend(dumped?),
        }
    }
    Ok(all)
}

/// Returns the milliseconds since data was last (sent, received), from a `struct tcp_info`.
fn last_data(info: &[u8]) -> Option<(u32, u32)> {
    let ago = |at: usize| info.get(at..).and_then(as_u32);
    ago(44).zip(ago(52))
}

/// Whether data was received after the last data was sent.
fn has_unanswered_data(info: &[u8]) -> bool {
    const DATA_SEGMENTS_IN: usize = 152;
    const DATA_SEGMENTS_OUT: usize = 156;
    let count = |at: usize| info.get(at..).and_then(as_u32);
    // Comparing the timestamps misses the first request, which usually arrives in the same clock
    // tick as the handshake. Detect it from the segment counts instead.
    let is_first = count(DATA_SEGMENTS_IN) > Some(0) && count(DATA_SEGMENTS_OUT) == Some(0);
    is_first || last_data(info).is_some_and(|(sent, received)| received < sent)
}

fn unsent_bytes(info: &[u8]) -> u32 {
    const UNSENT_BYTES: usize = 144;
    info.get(UNSENT_BYTES..).and_then(as_u32).unwrap_or(0)
}

fn idle(info: &[u8]) -> Duration {
    let newest = last_data(info).map_or(0, |(sent, received)| sent.min(received));
    Duration::from_millis(newest.into())
}

fn round_trip(info: &[u8]) -> Duration {
    const RTT: usize = 68;
    let micros = info.get(RTT..).and_then(as_u32).unwrap_or(0);
    Duration::from_micros(micros.into()).min(ROUND_TRIP_MAX)
}

/// Lists the sockets that a process has open.
pub fn owned_by_processes(protocol: u8) -> io::Result<Vec<SocketInfo>> {
    let mut sockets = all(protocol)?;
    sockets.retain(|socket| socket.inode != 0);
    Ok(sockets)
}

/// Maps socket inodes to the owning process's PID and a label such as "nginx (812)". Searches
/// `/proc/*/fd`.
pub fn owners(wanted: &BTreeSet<u32>) -> BTreeMap<u32, (i32, String)> {
    let mut found = BTreeMap::new();
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    for process in processes {
        if found.len() == wanted.len() {
            break;
        }
        let name = process.file_name();
        let Some(pid) = name.to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        let files = fs::read_dir(process.path().join("fd"))
            .into_iter()
            .flatten();
        let files = files
            .flatten()
            .filter_map(|file| fs::read_link(file.path()).ok());
        let inodes = files.filter_map(|file| {
            let inode = file.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?;
            inode.parse().ok().filter(|inode| wanted.contains(inode))
        });
        for inode in inodes {
            found.entry(inode).or_insert_with(|| {
                let name = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
                (pid, format!("{} ({pid})", name.trim()))
            });
        }
    }
    found
}

/// A snapshot of the TCP sockets of a namespace.
#[derive(Debug)]
pub struct Connections(Vec<SocketInfo>);

impl Connections {
    /// Lists the TCP sockets of the calling thread's namespace.
    pub fn list() -> io::Result<Self> {
        all(libc::IPPROTO_TCP as u8).map(Self)
    }

    /// The ports that have a listening socket.
    pub fn listening_ports(&self) -> BTreeSet<u16> {
        let listening = self.0.iter().filter(|socket| socket.is_listening());
        listening.map(|socket| socket.port).collect()
    }

    /// Keeps the connections whose peers pass `test`.
    pub fn with_peers(mut self, mut test: impl FnMut(SocketAddr) -> bool) -> Self {
        self.0.retain(|it| {
            it.peer
                .is_some_and(|peer| test((peer.to_canonical(), it.peer_port).into()))
        });
        self
    }

    /// Returns the local and the remote address of each connection to another namespace on which
    /// the application may still wait for data.
    pub fn open_to_others(&self) -> impl Iterator<Item = (SocketAddr, SocketAddr)> {
        // Addresses do not show where the peer is: 127.0.0.1 may be a published port.
        let all: BTreeSet<_> = self.0.iter().filter_map(SocketInfo::ends).collect();
        self.0
            .iter()
            .filter(|socket| socket.inode != 0 && RECEIVING.contains(&socket.state))
            .filter_map(SocketInfo::ends)
            .filter(move |&(own, peer)| !all.contains(&(peer, own)))
    }

    /// Returns the connections whose next retransmission is more than a second away, or may be.
    pub fn stalled(&self) -> impl Iterator<Item = Stalled> {
        self.0
            .iter()
            .filter(|socket| SENDING.contains(&socket.state))
            .filter(|socket| socket.retransmissions >= RETRANSMISSIONS_MAX)
            .filter_map(|socket| {
                let (addr, peer) = socket.ends()?;
                Some(Stalled {
                    addr,
                    peer,
                    in_flight: socket.in_flight,
                    retransmissions: socket.retransmissions,
                })
            })
    }

    fn inbound(&self, ports: &BTreeSet<u16>) -> impl Iterator<Item = &SocketInfo> {
        self.0.iter().filter(|socket| socket.is_inbound(ports))
    }

    /// Returns, for each busy inbound connection to `ports`, the minimum time until it becomes
    /// idle; zero if that can happen at any moment. A connection is idle if it has no request in
    /// progress and has carried no data for the duration `idle`.
    pub fn in_use(&self, ports: &BTreeSet<u16>, idle: Duration) -> Vec<Duration> {
        let remaining = |socket: &SocketInfo| {
            if !socket.is_open() {
                return socket.is_flushing().then_some(Duration::ZERO);
            }
            let busy = socket.unanswered || socket.unacknowledged;
            (busy || socket.idle < idle).then(|| idle.saturating_sub(socket.idle))
        };
        self.inbound(ports).filter_map(remaining).collect()
    }

    /// Whether closing an inbound connection could lose a request: a request is in progress, or a
    /// client was active within `pause` plus its round trip, and may send another. A client whose
    /// response is queued but unsent does not count, because it sends nothing until that arrives.
    pub fn expect_requests(&self, ports: &BTreeSet<u16>, pause: Duration) -> bool {
        let mut open = self.inbound(ports).filter(|socket| socket.is_open());
        open.any(|socket| {
            socket.unanswered || (!socket.unsent && socket.idle < pause + socket.round_trip)
        })
    }

    /// Returns the longest round trip of the inbound connections to `ports`.
    pub fn longest_round_trip(&self, ports: &BTreeSet<u16>) -> Duration {
        let all = self.inbound(ports).map(|socket| socket.round_trip);
        all.max().unwrap_or_default()
    }

    /// Whether the kernel is still delivering the last data or the FIN of an inbound connection
    /// that the application has closed.
    pub fn are_flushing(&self, ports: &BTreeSet<u16>) -> bool {
        self.inbound(ports).any(SocketInfo::is_flushing)
    }
}

/// Subscribes to TCP socket destruction events in the calling thread's namespace.
pub fn watch_closed_sockets() -> io::Result<Socket> {
    const TCP_ENDED: u32 = 1;
    const TCP6_ENDED: u32 = 3;
    Socket::listen(libc::NETLINK_SOCK_DIAG, &[TCP_ENDED, TCP6_ENDED])
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: Duration = Duration::from_secs(5);

    /// A connection to port 80 that has been idle for a minute, after `change`.
    fn one(state: u8, change: impl FnOnce(&mut SocketInfo)) -> Connections {
        let mut socket = SocketInfo {
            peer_port: 0,
            protocol: libc::IPPROTO_TCP as u8,
            state,
            port: 80,
            at: Some(IpAddr::from([10, 0, 0, 2])),
            is_ipv6_only: false,
            inode: 0,
            peer: Some(IpAddr::from([10, 0, 0, 3])),
            unanswered: false,
            unacknowledged: false,
            unsent: false,
            in_flight: 0,
            retransmissions: 0,
            idle: Duration::from_secs(60),
            round_trip: Duration::ZERO,
        };
        change(&mut socket);
        Connections(vec![socket])
    }

    #[test]
    fn a_connection_is_in_use_from_its_handshake_until_its_fin_is_acknowledged() {
        let in_use = |found: Connections| !found.in_use(&[80].into(), IDLE).is_empty();
        assert!(in_use(one(SYN_RECV, |it| it.idle = Duration::ZERO)));
        assert!(in_use(one(ESTABLISHED, |it| it.idle = IDLE / 2)));
        assert!(in_use(one(ESTABLISHED, |it| it.unanswered = true)));
        assert!(in_use(one(CLOSE_WAIT, |it| it.unacknowledged = true)));
        assert!(!in_use(one(ESTABLISHED, |_| {})));
        for state in [FIN_WAIT1, CLOSING, LAST_ACK] {
            assert!(in_use(one(state, |_| {})));
            let unreachable = |it: &mut SocketInfo| it.retransmissions = RETRANSMISSIONS_MAX;
            assert!(!in_use(one(state, unreachable)));
            assert!(!in_use(one(state, |it| it.port = 40000)), "outbound");
            assert!(!in_use(one(state, |it| it.peer = it.at)), "health check");
        }
    }

    #[test]
    fn only_a_connection_that_may_wait_for_another_namespace_is_open_to_others() {
        let open = |state, change: fn(&mut SocketInfo)| {
            let found = one(state, |it| {
                (it.inode, it.peer_port) = (1, 40000);
                change(it);
            });
            found.open_to_others().next()
        };
        let ends = Some((
            "10.0.0.2:80".parse().unwrap(),
            "10.0.0.3:40000".parse().unwrap(),
        ));
        assert_eq!(open(ESTABLISHED, |_| {}), ends);
        assert_eq!(open(FIN_WAIT2, |_| {}), ends, "half-closed");
        let dual_stack = |it: &mut SocketInfo| {
            (it.at, it.peer) = (
                "::ffff:10.0.0.2".parse().ok(),
                "::ffff:10.0.0.3".parse().ok(),
            );
        };
        assert_eq!(open(ESTABLISHED, dual_stack), ends);
        assert_eq!(open(FIN_WAIT2, |it| it.inode = 0), None, "closed");
        assert!(
            open(ESTABLISHED, |it| it.peer = it.at).is_some(),
            "a published port"
        );
        let end = |port, peer_port| {
            let found = one(ESTABLISHED, |it| {
                (it.inode, it.peer, it.port, it.peer_port) = (1, it.at, port, peer_port);
            });
            found.0[0]
        };
        let local = Connections(vec![end(80, 40000), end(40000, 80)]);
        assert_eq!(local.open_to_others().count(), 0);
        assert_eq!(open(SYN_RECV, |_| {}), None);
    }

    #[test]
    fn only_an_established_connection_that_has_backed_off_is_stalled() {
        const SYN_SENT: u8 = 2;
        let is_stalled = |state, retransmissions| {
            let found = one(state, |it| it.retransmissions = retransmissions);
            found.stalled().next().is_some()
        };
        assert!(is_stalled(ESTABLISHED, RETRANSMISSIONS_MAX));
        assert!(is_stalled(FIN_WAIT1, RETRANSMISSIONS_MAX));
        assert!(!is_stalled(ESTABLISHED, RETRANSMISSIONS_MAX - 1));
        assert!(!is_stalled(SYN_SENT, RETRANSMISSIONS_MAX), "it would fail");
    }

    #[test]
    fn an_active_client_may_send_a_request_unless_its_response_is_held() {
        let expects = |unanswered, unsent, idle| {
            let found = one(ESTABLISHED, |it| {
                (it.unanswered, it.unsent, it.idle) = (unanswered, unsent, idle);
            });
            found.expect_requests(&[80].into(), IDLE)
        };
        assert!(expects(false, false, Duration::ZERO));
        assert!(!expects(false, true, Duration::ZERO));
        assert!(expects(true, true, Duration::ZERO));
        assert!(expects(true, false, IDLE));
        assert!(!expects(false, false, IDLE));
    }

    #[test]
    fn a_distant_client_gets_a_round_trip_more_for_its_next_request() {
        let mut info = [0; 160];
        info[68..72].copy_from_slice(&600_000u32.to_ne_bytes());
        for (millis, is_expected) in [(599, true), (600, false)] {
            let found = one(ESTABLISHED, |it| {
                it.idle = IDLE + Duration::from_millis(millis);
                it.round_trip = round_trip(&info);
            });
            assert_eq!(found.expect_requests(&[80].into(), IDLE), is_expected);
        }
        assert_eq!(round_trip(&[0xff; 160]), ROUND_TRIP_MAX);
    }

    #[test]
    fn a_first_request_in_the_tick_of_the_handshake_is_unanswered() {
        let mut info = [0; 160];
        assert!(!has_unanswered_data(&info));
        info[152..156].copy_from_slice(&1u32.to_ne_bytes());
        assert!(has_unanswered_data(&info));
        info[156..160].copy_from_slice(&1u32.to_ne_bytes());
        assert!(!has_unanswered_data(&info));
    }
}
