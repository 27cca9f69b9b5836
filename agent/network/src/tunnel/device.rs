//! The state and configuration of a WireGuard device, shared by the kernel and userspace backends.

use std::net::{Ipv4Addr, SocketAddr};

use boringtun::x25519::{PublicKey, StaticSecret};
use serde::{Deserialize, Serialize};

/// The WireGuard interface name. Older kernels reject it if a host interface has the same name.
pub const LINK: &str = "swarm-tunnel";

/// The interface for peers that are reached through a relay, and its UDP port inside the tunnel
/// namespace. NAT keeps a port below 1024 in that range, apart from VXLAN and forwarded ports.
pub const DETOUR_LINK: &str = "swarm-detour";
pub const DETOUR_PORT: u16 = 791;

/// A Curve25519 key.
pub type Key = [u8; 32];

/// Derives the public key from a private key.
pub fn public(private: Key) -> Key {
    PublicKey::from(&StaticSecret::from(private)).to_bytes()
}

/// A WireGuard peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remote {
    pub key: Key,
    /// The peer's address inside the tunnel, which is its only WireGuard allowed IP.
    pub addr: Ipv4Addr,
    /// The configured endpoint, or the source of the peer's last authenticated packet.
    pub endpoint: Option<SocketAddr>,
    /// Whether a handshake has completed with the current keys.
    #[serde(rename = "heard")]
    pub handshake_done: bool,
}

/// The current state of a device.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct State {
    pub public: Key,
    pub port: u16,
    pub remotes: Vec<Remote>,
    /// The version of the userspace helper. It is 0 for the kernel, and for helpers that send none.
    #[serde(default)]
    pub helper_version: u32,
}

/// A configuration change, applied in field order.
#[derive(Default, Serialize, Deserialize)]
pub struct Change {
    /// The device's new private key and UDP port.
    pub own: Option<(Key, u16)>,
    pub remove: Vec<Key>,
    /// Peers to add. A handshake with each starts immediately.
    pub add: Vec<Remote>,
}

impl Change {
    /// Adapts a change for a device with the peers `old` to an empty device that replaces it.
    pub fn carry_over(&mut self, old: &[Remote]) {
        let removed = std::mem::take(&mut self.remove);
        let kept = old.iter().filter(|remote| !removed.contains(&remote.key));
        self.add.extend(kept);
    }
}
