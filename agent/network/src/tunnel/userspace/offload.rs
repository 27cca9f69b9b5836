//! The virtio-net header, which precedes each frame on the TUN device and lists the work that was
//! left undone on it. The layout is the kernel's `virtio_net_hdr_v1_hash_tunnel`, little-endian.

use super::packet::{TCP_CHECKSUM, TCP_HEADER, UDP, UDP_CHECKSUM, VXLAN};

/// Length of the header in bytes.
pub const HEADER: usize = 24;

// Offsets of the header's fields.
const FLAGS: usize = 0;
const GSO_TYPE: usize = 1;
const HDR_LEN: usize = 2;
const GSO_SIZE: usize = 4;
const CSUM_START: usize = 6;
const CSUM_OFFSET: usize = 8;
const OUTER_TH_OFFSET: usize = 20;
const INNER_NH_OFFSET: usize = 22;

// `VIRTIO_NET_HDR_*` values.
const F_NEEDS_CSUM: u8 = 1;
const GSO_NONE: u8 = 0;
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;
const GSO_UDP_L4: u8 = 5;
const GSO_UDP_TUNNEL_IPV4: u8 = 0x20;

/// The work that the receiver of a frame must do before the frame can go on a wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offload {
    /// The frame is a complete packet.
    None,
    /// The checksum of the bytes from `start` on is missing. It belongs at `start + offset`.
    Checksum { start: usize, offset: usize },
    /// The frame holds the payload of several TCP segments.
    Segments(Gso),
    /// The frame holds the payload of several UDP datagrams, `size` bytes in each but the last.
    /// Only the helper sends such frames.
    Datagrams { size: usize },
}

/// How to split a frame into TCP segments (generic segmentation offload).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gso {
    /// Offset of the IP header that precedes the TCP header; 0 if the frame is not encapsulated.
    pub ip: usize,
    /// Whether that header is IPv6.
    pub is_ipv6: bool,
    /// Offset of the TCP header.
    pub tcp: usize,
    /// Payload bytes in each segment but the last.
    pub size: usize,
}

impl Offload {
    /// Parses a header. Returns `None` for a kind of offload that the helper does not enable.
    pub fn decode(header: &[u8; HEADER]) -> Option<Self> {
        let field = |at: usize| usize::from(u16::from_le_bytes([header[at], header[at + 1]]));
        let is_tunnel = header[GSO_TYPE] & GSO_UDP_TUNNEL_IPV4 != 0;
        let needs_checksum = header[FLAGS] & F_NEEDS_CSUM != 0;
        match (header[GSO_TYPE] & !GSO_UDP_TUNNEL_IPV4, needs_checksum) {
            (GSO_NONE, false) => Some(Self::None),
            (GSO_NONE, true) => Some(Self::Checksum {
                start: field(CSUM_START),
                offset: field(CSUM_OFFSET),
            }),
            (kind @ (GSO_TCPV4 | GSO_TCPV6), true) => Some(Self::Segments(Gso {
                ip: if is_tunnel { field(INNER_NH_OFFSET) } else { 0 },
                is_ipv6: kind == GSO_TCPV6,
                tcp: field(CSUM_START),
                size: field(GSO_SIZE),
            })),
            _ => None,
        }
    }

    /// Builds the header.
    pub fn encode(self) -> [u8; HEADER] {
        let mut header = [0; HEADER];
        let mut set = |at: usize, value: usize| {
            header[at..at + 2].copy_from_slice(&(value as u16).to_le_bytes());
        };
        let kind = match self {
            Self::None => return header,
            Self::Checksum { start, offset } => {
                set(CSUM_START, start);
                set(CSUM_OFFSET, offset);
                GSO_NONE
            }
            Self::Datagrams { size } => {
                set(HDR_LEN, VXLAN);
                set(GSO_SIZE, size);
                set(CSUM_START, UDP);
                set(CSUM_OFFSET, UDP_CHECKSUM);
                GSO_UDP_L4
            }
            Self::Segments(gso) => {
                set(HDR_LEN, gso.tcp + TCP_HEADER);
                set(GSO_SIZE, gso.size);
                set(CSUM_START, gso.tcp);
                set(CSUM_OFFSET, TCP_CHECKSUM);
                let kind = if gso.is_ipv6 { GSO_TCPV6 } else { GSO_TCPV4 };
                if gso.ip == 0 {
                    kind
                } else {
                    set(OUTER_TH_OFFSET, UDP);
                    set(INNER_NH_OFFSET, gso.ip);
                    kind | GSO_UDP_TUNNEL_IPV4
                }
            }
        };
        (header[FLAGS], header[GSO_TYPE]) = (F_NEEDS_CSUM, kind);
        header
    }
}
