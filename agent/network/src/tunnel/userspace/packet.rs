//! The headers of a container's TCP segment inside the tunnel, and the Internet checksum.
//!
//! ```text
//! IPv4 | UDP | VXLAN | Ethernet | IPv4 or IPv6 | TCP | payload
//! 0      UDP   VXLAN              ip             tcp   payload
//! ```

use std::ops::Range;

/// Offset of the UDP header. VXLAN devices add no IP options.
pub const UDP: usize = IPV4_HEADER;
/// Offset of the VXLAN header.
pub const VXLAN: usize = UDP + 8;

// Header lengths without options.
pub const IPV4_HEADER: usize = 20;
pub const IPV6_HEADER: usize = 40;
pub const TCP_HEADER: usize = 20;

// Offsets of fields within their header.
pub const IPV4_ID: usize = 4;
pub const IPV4_FRAGMENT: usize = 6;
pub const IPV4_PROTOCOL: usize = 9;
pub const UDP_CHECKSUM: usize = 6;
pub const TCP_SEQUENCE: usize = 4;
pub const TCP_FLAGS: usize = 13;
pub const TCP_CHECKSUM: usize = 16;
const IPV4_LENGTH: usize = 2;
const IPV4_CHECKSUM: usize = 10;
const IPV4_ADDRS: Range<usize> = 12..20;
const IPV6_LENGTH: usize = 4;
const IPV6_ADDRS: Range<usize> = 8..40;
const UDP_LENGTH: usize = 4;
const TCP_DATA_OFFSET: usize = 12;

// TCP flags.
pub const FIN: u8 = 0x01;
pub const PSH: u8 = 0x08;
pub const ACK: u8 = 0x10;
pub const ECE: u8 = 0x40;

/// The largest IP packet in bytes.
pub const PACKET_MAX: usize = u16::MAX as usize;
/// Maximum datagrams in a UDP GSO frame: the kernel's `UDP_MAX_SEGMENTS` before Linux 6.9.
pub const DATAGRAMS_MAX: usize = 64;
/// Maximum total length of the headers in bytes, since each segment repeats them. With all IPv4
/// and TCP options they take 170.
const HEADERS_MAX: usize = 512;

/// Whether an IPv4 packet is a TCP segment, or has one inside VXLAN.
pub fn carries_tcp(packet: &[u8]) -> bool {
    const INNER_IP: usize = VXLAN + 8 + 14;
    const IPV6_NEXT_HEADER: usize = 6;
    let byte = |at: usize| packet.get(at).map(|byte| i32::from(*byte));
    let protocol = match (byte(IPV4_PROTOCOL), byte(INNER_IP).map(|first| first >> 4)) {
        (Some(libc::IPPROTO_UDP), Some(4)) => byte(INNER_IP + IPV4_PROTOCOL),
        (Some(libc::IPPROTO_UDP), Some(6)) => byte(INNER_IP + IPV6_NEXT_HEADER),
        (outer, _) => outer,
    };
    protocol == Some(libc::IPPROTO_TCP)
}

/// The offsets of a TCP segment's headers, checked against the packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// Offset of the IP header that precedes the TCP header; 0 if the segment is not encapsulated.
    pub ip: usize,
    pub is_ipv6: bool,
    pub tcp: usize,
    pub payload: usize,
}

impl Layout {
    /// Checks that `packet` has a TCP header at `tcp`, its IP header at `ip`, and correct lengths.
    pub fn new(packet: &[u8], ip: usize, is_ipv6: bool, tcp: usize) -> Option<Self> {
        let payload = tcp + usize::from(packet.get(tcp + TCP_DATA_OFFSET)? >> 4) * 4;
        let ip_header = if is_ipv6 { IPV6_HEADER } else { IPV4_HEADER };
        let fits = (ip == 0 || ip >= VXLAN)
            && ip + ip_header <= tcp
            && tcp + TCP_HEADER <= payload
            && payload <= packet.len().min(HEADERS_MAX)
            && packet.len() <= PACKET_MAX;
        if !fits {
            return None;
        }
        let ends_packet =
            |start, field| start + usize::from(get_u16(packet, field)) == packet.len();
        let is_ipv4 = |start: usize, end: usize| {
            packet[start] >> 4 == 4
                && start + usize::from(packet[start] & 0x0f) * 4 == end
                && ends_packet(start, start + IPV4_LENGTH)
        };
        let is_inner_valid = if is_ipv6 {
            packet[ip] >> 4 == 6 && ends_packet(ip + IPV6_HEADER, ip + IPV6_LENGTH)
        } else {
            is_ipv4(ip, tcp)
        };
        let is_outer_valid = ip == 0
            || is_ipv4(0, UDP)
                && packet[IPV4_PROTOCOL] == libc::IPPROTO_UDP as u8
                && ends_packet(UDP, UDP + UDP_LENGTH);
        (is_inner_valid && is_outer_valid).then_some(Self {
            ip,
            is_ipv6,
            tcp,
            payload,
        })
    }

    /// Sets the length fields and IPv4 header checksums for a packet whose payload has changed.
    /// Clears the UDP checksum, which is optional and adds nothing to WireGuard's authentication.
    pub fn set_lengths(self, packet: &mut [u8]) {
        let length = packet.len();
        if self.ip > 0 {
            set_outer_lengths(packet);
            set_u16(packet, UDP + UDP_CHECKSUM, 0);
        }
        if self.is_ipv6 {
            let payload = length - self.ip - IPV6_HEADER;
            set_u16(packet, self.ip + IPV6_LENGTH, payload as u16);
        } else {
            set_ipv4_length(&mut packet[self.ip..self.tcp], length - self.ip);
        }
    }

    /// Sums the TCP pseudo-header. Assumes that the packet has no IPv6 routing header.
    pub fn pseudo_header_sum(self, packet: &[u8]) -> u16 {
        let addrs = if self.is_ipv6 { IPV6_ADDRS } else { IPV4_ADDRS };
        let length = packet.len() - self.tcp;
        pseudo_header_sum(&packet[self.ip..][addrs], libc::IPPROTO_TCP, length)
    }

    /// Returns the TCP sequence number.
    pub fn sequence(self, packet: &[u8]) -> u32 {
        let at = self.tcp + TCP_SEQUENCE;
        u32::from(get_u16(packet, at)) << 16 | u32::from(get_u16(packet, at + 2))
    }
}

/// Sets the lengths in the outer headers, and prepares the UDP checksum for the kernel to complete.
pub fn finish_udp(packet: &mut [u8]) {
    set_outer_lengths(packet);
    let partial = pseudo_header_sum(&packet[IPV4_ADDRS], libc::IPPROTO_UDP, packet.len() - UDP);
    set_u16(packet, UDP + UDP_CHECKSUM, partial);
}

fn pseudo_header_sum(addrs: &[u8], protocol: i32, length: usize) -> u16 {
    add(sum(addrs), add(protocol as u16, length as u16))
}

fn set_outer_lengths(packet: &mut [u8]) {
    let length = packet.len();
    set_ipv4_length(&mut packet[..UDP], length);
    set_u16(packet, UDP + UDP_LENGTH, (length - UDP) as u16);
}

fn set_ipv4_length(header: &mut [u8], length: usize) {
    set_u16(header, IPV4_LENGTH, length as u16);
    set_u16(header, IPV4_CHECKSUM, 0);
    set_u16(header, IPV4_CHECKSUM, !sum(header));
}

/// Reads a big-endian field.
pub fn get_u16(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

/// Writes a big-endian field.
pub fn set_u16(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

/// Adds in ones' complement.
pub fn add(a: u16, b: u16) -> u16 {
    let (sum, carry) = a.overflowing_add(b);
    sum + u16::from(carry)
}

/// Returns the ones' complement sum of big-endian words (RFC 1071), padding an odd byte with zero.
pub fn sum(bytes: &[u8]) -> u16 {
    // The result does not depend on word size or byte order. This form compiles to vector code.
    let (words, rest) = bytes.as_chunks();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    let widen = |word: &[u8; 4]| u64::from(u32::from_ne_bytes(*word));
    let total = words.iter().map(widen).sum::<u64>() + widen(&last);
    let quarters = [0, 16, 32, 48].map(|shift| (total >> shift) as u16);
    u16::from_be(quarters.into_iter().fold(0, add))
}
