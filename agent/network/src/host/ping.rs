//! ICMP echo probes. The remote kernel replies, so they need no process at the other end.

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};

use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, setsockopt, socket, sockopt,
};

use super::family::Family;

/// The minimum IPv4 MTU in bytes: a packet of this size fits every working path.
pub const SMALL: u32 = 68;

/// Sends one unfragmented ping per probe from the calling thread's namespace. A probe is an address
/// and a packet size that includes the IP header. Returns each round-trip time, or `None` if no
/// reply came within `limit`. Accepts at most 65,536 probes, all of one address family.
pub fn ping(probes: &[(IpAddr, u32)], limit: Duration) -> io::Result<Vec<Option<Duration>>> {
    let Some(family) = probes.first().map(|(addr, _)| Family::of(*addr)) else {
        return Ok(Vec::new());
    };
    // A raw IPv4 socket delivers the IP header; a raw IPv6 socket does not.
    let (request, reply, skipped) = match family {
        Family::V4 => (8, 0, family.header() as usize),
        Family::V6 => (128, 129, 0),
    };
    let socket = open(family)?;
    let id: [u8; 2] = rand::random();
    let begin = Instant::now();
    for (number, (addr, size)) in probes.iter().enumerate() {
        let mut packet = vec![0; (size.max(&SMALL) - family.header()) as usize];
        packet[0] = request;
        packet[4..6].copy_from_slice(&id);
        packet[6..8].copy_from_slice(&(number as u16).to_be_bytes());
        let sum = checksum(&packet[..8]);
        packet[2..4].copy_from_slice(&sum);
        // A probe that cannot be sent counts as lost.
        let _ = socket.send_to(&packet, (*addr, 0));
    }
    socket.set_nonblocking(false)?;
    let mut answers = vec![None; probes.len()];
    let mut buffer = [0; 28];
    while answers.contains(&None) {
        let left = limit.saturating_sub(begin.elapsed());
        // Read queued replies even after the deadline, in case this process was stalled.
        socket.set_read_timeout(Some(left.max(Duration::from_micros(1))))?;
        let from = match socket.recv_from(&mut buffer) {
            Ok((_, from)) => from.ip(),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(_) => break,
        };
        let icmp = &buffer[skipped..];
        let number = usize::from(u16::from_be_bytes([icmp[6], icmp[7]]));
        let is_ours = icmp[0] == reply
            && icmp[4..6] == id
            && probes.get(number).is_some_and(|(to, _)| *to == from);
        if is_ours && answers[number].is_none() {
            answers[number] = Some(begin.elapsed());
        } else if left.is_zero() {
            break;
        }
    }
    Ok(answers)
}

/// Opens a raw ICMP socket, wrapped in `UdpSocket` for its datagram methods.
fn open(family: Family) -> io::Result<UdpSocket> {
    let (domain, protocol) = match family {
        Family::V4 => (AddressFamily::Inet, SockProtocol::Icmp),
        Family::V6 => (AddressFamily::Inet6, SockProtocol::IcmpV6),
    };
    let socket = UdpSocket::from(socket(
        domain,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
        protocol,
    )?);
    enlarge_buffers(&socket);
    discover_mtu(&socket, libc::IP_PMTUDISC_PROBE);
    Ok(socket)
}

/// Enlarges a socket's buffers for bursts. Has no effect without CAP_NET_ADMIN.
pub fn enlarge_buffers(socket: &UdpSocket) {
    let _ = setsockopt(socket, sockopt::RcvBufForce, &(4 << 20));
    let _ = setsockopt(socket, sockopt::SndBufForce, &(4 << 20));
}

/// Sets `IP_MTU_DISCOVER`, which controls whether IPv4 packets may be fragmented.
pub fn discover_mtu(socket: &UdpSocket, how: i32) {
    // SAFETY: the pointer and length describe `how`, which lives across the call.
    unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_MTU_DISCOVER,
            (&raw const how).cast(),
            size_of::<i32>() as u32,
        );
    }
}

/// Computes the Internet checksum (RFC 1071). For IPv6 the kernel overwrites it.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let sum = bytes.chunks_exact(2).fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes([word[0], word[1]]));
        sum + u16::from(carry)
    });
    (!sum).to_be_bytes()
}
