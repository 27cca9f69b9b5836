//! Merges consecutive TCP segments of one connection into one frame, so that the kernel
//! decapsulates, forwards and acknowledges them together. Does no I/O.
//!
//! The checksums of merged segments are not verified. WireGuard has authenticated them, and the
//! kernel's implementation skips the check for the same reason.

use std::ops::Range;

use super::offload::{Gso, Offload};
use super::packet::{
    ACK, ECE, IPV4_FRAGMENT, IPV4_HEADER, IPV4_PROTOCOL, IPV6_HEADER, Layout, PACKET_MAX, PSH,
    TCP_CHECKSUM, TCP_FLAGS, VXLAN, get_u16, set_u16,
};

/// Offset of the container's IP header, after the VXLAN and Ethernet headers.
const INNER_IP: usize = VXLAN + 8 + 14;
/// Maximum segments per frame.
const MERGED_MAX: usize = 256;

/// Collects packets into frames, and preserves their order.
#[derive(Debug, Default)]
pub struct Coalescer {
    /// The first segment of the pending frame, followed by the payload of the others.
    frame: Vec<u8>,
    pending: Option<Pending>,
}

#[derive(Clone, Copy, Debug)]
struct Pending {
    layout: Layout,
    /// Payload bytes in the first segment.
    size: usize,
}

impl Coalescer {
    /// Adds a packet, and calls `deliver` with each frame that can grow no further.
    pub fn push(&mut self, packet: &mut [u8], mut deliver: impl FnMut(&mut [u8], Offload)) {
        let Some(layout) = mergeable(packet) else {
            self.flush(&mut deliver);
            return deliver(packet, Offload::None);
        };
        let payload = &packet[layout.payload..];
        let flags = packet[layout.tcp + TCP_FLAGS];
        let size = match self.pending {
            Some(pending) if pending.layout == layout && self.continues(pending, packet) => {
                self.frame.extend_from_slice(payload);
                self.frame[layout.tcp + TCP_FLAGS] = flags;
                pending.size
            }
            _ => {
                self.flush(&mut deliver);
                self.frame.extend_from_slice(packet);
                let size = payload.len();
                self.pending = Some(Pending { layout, size });
                size
            }
        };
        if payload.len() < size || flags & PSH != 0 {
            self.flush(deliver);
        }
    }

    /// Delivers the pending frame, if any.
    pub fn flush(&mut self, mut deliver: impl FnMut(&mut [u8], Offload)) {
        let Some(Pending { layout, size }) = self.pending.take() else {
            return;
        };
        let mut offload = Offload::None;
        if self.frame.len() > layout.payload + size {
            layout.set_lengths(&mut self.frame);
            let partial = layout.pseudo_header_sum(&self.frame);
            set_u16(&mut self.frame, layout.tcp + TCP_CHECKSUM, partial);
            offload = Offload::Segments(Gso {
                ip: layout.ip,
                is_ipv6: layout.is_ipv6,
                tcp: layout.tcp,
                size,
            });
        }
        deliver(&mut self.frame, offload);
        self.frame.clear();
    }

    /// Whether `packet`, which has the pending frame's layout, is that frame's next segment.
    fn continues(&self, Pending { layout, size }: Pending, packet: &[u8]) -> bool {
        let (merged, added) = (
            self.frame.len() - layout.payload,
            packet.len() - layout.payload,
        );
        let next_sequence = layout.sequence(&self.frame).wrapping_add(merged as u32);
        let flags = layout.tcp + TCP_FLAGS;
        added <= size
            && merged < MERGED_MAX * size
            && self.frame.len() + added <= PACKET_MAX
            && layout.sequence(packet) == next_sequence
            && packet[flags] & !PSH == self.frame[flags]
            && constant_fields(layout)
                .into_iter()
                .all(|range| packet[range.clone()] == self.frame[range])
    }
}

/// Returns the layout of a TCP segment in VXLAN that carries data and needs no special handling.
fn mergeable(packet: &[u8]) -> Option<Layout> {
    const VXLAN_FLAGS: u16 = 0x0800;
    const DONT_FRAGMENT: u16 = 0x4000;
    const IPV6_NEXT_HEADER: usize = 6;
    let is_ipv6 = packet.get(INNER_IP)? >> 4 == 6;
    let (ethertype, ip_header, protocol) = if is_ipv6 {
        (libc::ETH_P_IPV6, IPV6_HEADER, IPV6_NEXT_HEADER)
    } else {
        (libc::ETH_P_IP, IPV4_HEADER, IPV4_PROTOCOL)
    };
    let layout = Layout::new(packet, INNER_IP, is_ipv6, INNER_IP + ip_header)?;
    let is_mergeable = get_u16(packet, IPV4_FRAGMENT) & !DONT_FRAGMENT == 0
        && get_u16(packet, VXLAN) == VXLAN_FLAGS
        && get_u16(packet, INNER_IP - 2) == ethertype as u16
        && packet[INNER_IP + protocol] == libc::IPPROTO_TCP as u8
        // Merging loses the IPv4 IDs, which matter only if a packet may be fragmented (RFC 6864).
        && (is_ipv6 || get_u16(packet, INNER_IP + IPV4_FRAGMENT) == DONT_FRAGMENT)
        && packet[layout.tcp + TCP_FLAGS] & !(PSH | ECE) == ACK
        && packet.len() > layout.payload;
    is_mergeable.then_some(layout)
}

/// Returns the header bytes that all segments of a frame share: everything but lengths, IPv4 IDs,
/// checksums, the sequence number and the TCP flags.
fn constant_fields(layout: Layout) -> [Range<usize>; 9] {
    let Layout {
        ip, tcp, payload, ..
    } = layout;
    let (before_length, before_checksum, addrs) = if layout.is_ipv6 {
        (ip + 4, ip + 8, ip + 8)
    } else {
        (ip + 2, ip + 10, ip + 12)
    };
    [
        0..2,                    // outer version and traffic class
        6..10,                   // outer flags, TTL and protocol
        12..24,                  // outer addresses and ports
        VXLAN..before_length,    // VXLAN, Ethernet, inner version and traffic class
        ip + 6..before_checksum, // inner flags, TTL and protocol
        addrs..tcp + 4,          // inner addresses and ports
        tcp + 8..tcp + 13,       // acknowledgement number and header length
        tcp + 14..tcp + 16,      // window
        tcp + 18..payload,       // urgent pointer and options
    ]
}
