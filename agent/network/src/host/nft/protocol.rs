//! Message types and data types of nftables (`linux/netfilter/nf_tables.h`).

use crate::host::family::Family;

const SUBSYSTEM: u16 = 10 << 8;
pub(super) const NEW_TABLE: u16 = SUBSYSTEM;
pub(super) const DEL_TABLE: u16 = SUBSYSTEM | 2;
pub(super) const NEW_CHAIN: u16 = SUBSYSTEM | 3;
pub(super) const DEL_CHAIN: u16 = SUBSYSTEM | 5;
pub(super) const GET_CHAIN: u16 = SUBSYSTEM | 4;
pub(super) const NEW_RULE: u16 = SUBSYSTEM | 6;
pub(super) const GET_RULE: u16 = SUBSYSTEM | 7;
pub(super) const DEL_RULE: u16 = SUBSYSTEM | 8;
pub(super) const NEW_SET: u16 = SUBSYSTEM | 9;
pub(super) const NEW_ELEMENT: u16 = SUBSYSTEM | 12;
pub(super) const GET_ELEMENT: u16 = SUBSYSTEM | 13;
pub(super) const DEL_ELEMENT: u16 = SUBSYSTEM | 14;
pub(super) const BATCH_BEGIN: u16 = 0x10;
pub(super) const BATCH_END: u16 = 0x11;

pub(super) const LIST_ELEMENT: u16 = 1;
pub(super) const UNNAMED_SET: &str = "__set%d";

// Data type numbers of the `nft` program.
pub(super) const TYPE_INTEGER: u32 = 4;
const TYPE_PROTO: u32 = 12;
/// The nftables data type of a port (`inet_service`).
pub const TYPE_PORT: u32 = 13;
/// The nftables data type of an interface name (`ifname`).
pub const TYPE_LINK: u32 = 41;
/// The nftables data type of a protocol and port pair (`inet_proto . inet_service`).
pub const TYPE_PROTO_PORT: u32 = (TYPE_PROTO << 6) | TYPE_PORT;

/// Returns the data type and length of the concatenation `address . port`.
pub fn address_and_port(family: Family) -> (u32, u32) {
    let (kind, length) = family.address();
    ((kind << 6) | TYPE_PORT, length + 4)
}

/// Returns the data type and length of the concatenation `address . protocol . port`.
pub fn address_protocol_and_port(family: Family) -> (u32, u32) {
    let (kind, length) = family.address();
    ((kind << 12) | TYPE_PROTO_PORT, length + 8)
}

/// Returns the data type and length of the concatenation `address . port . address . port`.
pub fn two_addresses_and_ports(family: Family) -> (u32, u32) {
    let (kind, length) = address_and_port(family);
    ((kind << 12) | kind, length * 2)
}

/// Encodes `struct nfgenmsg`, the fixed header of every netfilter message.
pub(super) fn header(family: u8, subsystem: u16) -> [u8; 4] {
    let id = subsystem.to_be_bytes();
    [family, 0, id[0], id[1]]
}

/// Pads an interface name to 16 bytes, as nftables sets and comparisons expect.
pub fn link_name(name: &str) -> [u8; 16] {
    let mut padded = [0; 16];
    for (to, from) in padded[..15].iter_mut().zip(name.bytes()) {
        *to = from;
    }
    padded
}
