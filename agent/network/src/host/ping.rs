//! ICMP echo probes. The remote kernel replies, so they need no process at the other end.

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::time::{Duration, Instant};

use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, setsockopt, socket, sockopt,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::family::Family;

/// The minimum IPv4 MTU in bytes: a packet of this size fits every working path.
pub const SMALL: u32 = 68;

/// The length in bytes of an ICMP echo header, and of that header with the tag that follows it.
const ECHO_HEADER: usize = 8;
const TAGGED: usize = ECHO_HEADER + size_of::<u64>();

/// Like [`Pinger::ping`], from the calling thread's namespace. All probes must be of one family.
pub fn ping(probes: &[(IpAddr, u32)], limit: Duration) -> io::Result<Vec<Option<Duration>>> {
    match probes.first() {
        Some((addr, _)) => Pinger::open(Family::of(*addr), SockType::Raw)?.ping(probes, limit),
        None => Ok(Vec::new()),
    }
}

/// A non-blocking ICMP socket. Each ping carries a tag, which its reply repeats.
#[derive(Debug)]
pub struct Pinger {
    /// An ICMP socket, wrapped in `UdpSocket` for its datagram methods.
    socket: UdpSocket,
    family: Family,
    /// The offset of the ICMP header in a received packet.
    offset: usize,
}

impl AsFd for Pinger {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Pinger {
    /// Opens an IPv4 socket that receives only the replies to its own pings. The `ping_group_range`
    /// sysctl of the calling thread's namespace must allow this.
    pub fn datagram() -> io::Result<Self> {
        Self::open(Family::V4, SockType::Datagram)
    }

    fn open(family: Family, kind: SockType) -> io::Result<Self> {
        let (domain, protocol) = match family {
            Family::V4 => (AddressFamily::Inet, SockProtocol::Icmp),
            Family::V6 => (AddressFamily::Inet6, SockProtocol::IcmpV6),
        };
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = UdpSocket::from(socket(domain, kind, flags, protocol)?);
        enlarge_buffers(&socket);
        discover_mtu(&socket, libc::IP_PMTUDISC_PROBE);
        // Only a raw IPv4 socket delivers the IP header.
        let offset = match (family, kind) {
            (Family::V4, SockType::Raw) => family.header() as usize,
            _ => 0,
        };
        Ok(Self {
            socket,
            family,
            offset,
        })
    }

    /// Returns the ICMP types of an echo request and an echo reply.
    fn echo_types(&self) -> (u8, u8) {
        match self.family {
            Family::V4 => (8, 0),
            Family::V6 => (128, 129),
        }
    }

    /// Sends an unfragmented ping of `size` bytes, including the IP header. A ping that cannot be
    /// sent counts as lost.
    pub fn send(&self, to: IpAddr, size: u32, tag: u64) {
        let mut packet = vec![0; (size.max(SMALL) - self.family.header()) as usize];
        packet[0] = self.echo_types().0;
        // Repeat the tag's low bytes as ID and sequence number, so that conntrack and packet
        // captures can tell the pings apart.
        packet[4..ECHO_HEADER].copy_from_slice(&(tag as u32).to_be_bytes());
        packet[ECHO_HEADER..TAGGED].copy_from_slice(&tag.to_be_bytes());
        let sum = checksum(&packet[..TAGGED]);
        packet[2..4].copy_from_slice(&sum);
        let _ = self.socket.send_to(&packet, (to, 0));
    }

    /// Returns the sender and tag of the next queued reply; `None` if there is none.
    pub fn receive(&self) -> Option<(IpAddr, u64)> {
        let mut buffer = [0; SMALL as usize];
        loop {
            let (length, from) = self.socket.recv_from(&mut buffer).ok()?;
            if let Some(icmp) = buffer[..length].get(self.offset..self.offset + TAGGED)
                && icmp[0] == self.echo_types().1
            {
                return Some((from.ip(), u64::from_be_bytes(*icmp.last_chunk()?)));
            }
        }
    }

    /// Sends one ping per probe, which is an address and a packet size. Blocks for at most `limit`.
    /// Returns each round-trip time, or `None` if no reply came.
    pub fn ping(
        &self,
        probes: &[(IpAddr, u32)],
        limit: Duration,
    ) -> io::Result<Vec<Option<Duration>>> {
        let first_tag = u64::from(rand::random::<u32>());
        let begin = Instant::now();
        for (tag, (addr, size)) in (first_tag..).zip(probes) {
            self.send(*addr, *size, tag);
        }
        let mut answers = vec![None; probes.len()];
        loop {
            // Read queued replies even after the deadline, in case this process was stalled.
            let left = limit.saturating_sub(begin.elapsed());
            while let Some((from, tag)) = self.receive() {
                let number = tag.wrapping_sub(first_tag) as usize;
                if probes.get(number).is_some_and(|(to, _)| *to == from) {
                    answers[number].get_or_insert_with(|| begin.elapsed());
                }
            }
            if left.is_zero() || !answers.contains(&None) {
                return Ok(answers);
            }
            let timeout = Timespec::try_from(left).map_err(io::Error::other)?;
            match poll(&mut [PollFd::new(self, PollFlags::IN)], Some(&timeout)) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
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

/// Computes the Internet checksum (RFC 1071) of an even number of bytes. For ICMPv6 the kernel
/// overwrites it.
pub(super) fn checksum(bytes: &[u8]) -> [u8; 2] {
    let (words, _) = bytes.as_chunks();
    let sum = words.iter().fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    });
    (!sum).to_be_bytes()
}
