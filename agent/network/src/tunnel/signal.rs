//! The messages with which two nodes find a relay, and test their direct path.
//!
//! They travel only through direct tunnels, so WireGuard authenticates each sender. An offer thus
//! proves that both legs work in both directions, and that the peer is ready for a handshake:
//!
//! ```text
//! node ─Request→ relay ─Invite→ peer
//! node ←─Offer── relay ←Accept─ peer
//! ```

use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

/// A message, sent as JSON. `peer` is the mesh address of the detour's other end, and `seen` is the
/// endpoint from which the relay receives that node's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Signal {
    Request {
        peer: Ipv4Addr,
    },
    Invite {
        peer: Ipv4Addr,
        seen: SocketAddr,
    },
    Accept {
        peer: Ipv4Addr,
    },
    /// The relay forwards its UDP `port` to the peer.
    Offer {
        peer: Ipv4Addr,
        seen: SocketAddr,
        port: u16,
    },
    /// Tests the direct path. The reply to an ICMP ping would take the detour.
    Ping,
    Pong,
}

/// Messages, each with the mesh address of its sender or recipient.
pub type Signals = Vec<(Ipv4Addr, Signal)>;
