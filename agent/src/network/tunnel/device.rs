//! What a WireGuard device has and is told, whether it is the kernel's or a process.

use std::net::{Ipv4Addr, SocketAddr};

use boringtun::x25519::{PublicKey, StaticSecret};
use serde::{Deserialize, Serialize};

/// Its link. Older kernels refuse a name that a link of the host has.
pub const LINK: &str = "swarm-tunnel";

/// Of Curve25519.
pub type Key = [u8; 32];

/// The public half.
pub fn public(private: Key) -> Key {
    PublicKey::from(&StaticSecret::from(private)).to_bytes()
}

/// One other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remote {
    pub key: Key,
    /// The one address that is behind it.
    pub addr: Ipv4Addr,
    /// Where it is tried, or where it was last heard from.
    pub endpoint: Option<SocketAddr>,
    /// Both ends have heard each other with these keys.
    pub heard: bool,
}

/// What a device has.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct State {
    pub public: Key,
    pub port: u16,
    pub remotes: Vec<Remote>,
}

/// What it is told, in this order.
#[derive(Default, Serialize, Deserialize)]
pub struct Change {
    /// Its private key and its UDP port.
    pub own: Option<(Key, u16)>,
    pub remove: Vec<Key>,
    /// A handshake with each begins at once.
    pub add: Vec<Remote>,
}
