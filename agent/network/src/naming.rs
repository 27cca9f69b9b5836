//! Derives MAC addresses, labels and namespace file names. A restarted process finds its kernel
//! objects by these names, so they must not change between releases.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};
use swarm_proto::NetworkId;
use swarm_sys::owner::Owner;

use crate::host::route::Mac;

/// The prefix of the namespace file names and DNS server IDs of standalone containers.
pub const STANDALONE_PREFIX: &str = "own-";

/// The file name prefix of overlay namespaces.
pub const NETWORK_PREFIX: &str = "net-";

/// The directory with the namespace files of sandboxes and overlays.
#[derive(Clone, Debug)]
pub struct NetnsDir(PathBuf);

impl NetnsDir {
    pub fn new(run_dir: &Path) -> Self {
        Self(run_dir.join("netns"))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the namespace file of an overlay.
    pub fn network(&self, network: &NetworkId) -> PathBuf {
        self.0.join(format!("{NETWORK_PREFIX}{}", short(network)))
    }

    /// Returns the namespace file of a sandbox.
    pub fn sandbox(&self, owner: &Owner) -> PathBuf {
        self.0.join(label(owner))
    }

    /// Whether a task has a namespace file. A directory that cannot be read has none.
    pub fn has_tasks(&self) -> bool {
        let mut files = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        files.any(|file| {
            let name = file.file_name();
            let name = name.to_string_lossy();
            !name.starts_with(STANDALONE_PREFIX) && !name.starts_with(NETWORK_PREFIX)
        })
    }
}

/// Whether the owner is a standalone container.
pub fn is_standalone(owner: &Owner) -> bool {
    matches!(owner, Owner::Container(_))
}

/// Returns a sandbox's label: the name of its namespace file and its ID in the DNS server.
pub fn label(owner: &Owner) -> String {
    match owner {
        Owner::Container(id) => format!("{STANDALONE_PREFIX}{id}"),
        _ => owner.to_string(),
    }
}

/// Returns the first 12 characters of an ID, for interface and file names.
#[must_use]
pub fn short(id: &str) -> &str {
    id.get(..12).unwrap_or(id)
}

/// Derives an endpoint's MAC address from its IP address.
///
/// For IPv4 it is `02:42:` and the four address bytes. For IPv6 it is `06:` and the last five bytes
/// XORed with a hash of the first eleven. The hash distinguishes addresses that have the same host
/// part in different subnets.
#[must_use]
pub fn mac_of(addr: IpAddr) -> Mac {
    match addr {
        IpAddr::V4(addr) => {
            let [a, b, c, d] = addr.octets();
            [0x02, 0x42, a, b, c, d]
        }
        IpAddr::V6(addr) => {
            let octets = addr.octets();
            let subnet = Sha256::digest(&octets[..11]);
            std::array::from_fn(|at| {
                if at == 0 {
                    0x06
                } else {
                    octets[10 + at] ^ subnet[at]
                }
            })
        }
    }
}

/// Formats a MAC address as "02:42:0a:00:01:02".
pub fn mac_text(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mac_is_derived_from_the_ip_address() {
        let mac = |addr: &str| mac_of(addr.parse().unwrap());
        assert_eq!(mac("10.0.1.255"), [0x02, 0x42, 10, 0, 1, 255]);
        assert_ne!(mac("fd00::2"), mac("fd01::2"));
        assert_ne!(mac("fd00::2"), mac("fd00::3"));
    }
}
