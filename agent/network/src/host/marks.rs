//! The packet marks that select our routing tables on the host.

use super::route::Mark;

/// Marks the packets of the routing mesh. It avoids the values that other programs commonly use.
pub const INGRESS: Mark = Mark::exactly(0x5357_0001);

/// Matches every mark that [`reply_path`] returns.
pub const ANY_REPLY_PATH: Mark = Mark {
    value: 0x8000_0000,
    mask: 0xc000_0000,
};

/// Marks a packet of a published port whose connection has no recorded path.
pub const UNRECORDED: Mark = reply_path(62);

/// Marks a request from the host itself to a host port. [`UNRECORDED`] matches it.
pub const LOCAL_REQUEST: Mark = Mark::exactly(UNRECORDED.value);

/// Marks the sockets of the IPv6 proxy. Their packets are routed again by their connection's path.
pub const PROXY: Mark = reply_path(61);

/// Clears the bits that [`reply_path`] sets.
pub const NO_REPLY_PATH: Mark = Mark {
    value: 0,
    mask: 0xff00_0000,
};

/// Returns the mark of the reply path in `slot`. It leaves the host's lower 24 bits as they are.
pub const fn reply_path(slot: u8) -> Mark {
    Mark {
        value: ANY_REPLY_PATH.value | ((slot as u32 + 1) << 24),
        mask: NO_REPLY_PATH.mask,
    }
}
