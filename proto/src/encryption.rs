//! Decides which networks are encrypted, from their options and the cluster's setting.

use std::net::IpAddr;

use crate::network::Driver;
use crate::v1::{Cluster, EncryptionStage, Network, NetworkSpec};

/// Whether packets to this address may cross the internet. Documentation ranges count as public.
#[must_use]
pub fn is_public(addr: IpAddr) -> bool {
    let addr = addr.to_canonical();
    let is_private = match addr {
        IpAddr::V4(addr) => {
            addr.is_private()
                || addr.is_link_local()
                || matches!(addr.octets(), [100, 64..=127, ..])
        }
        IpAddr::V6(addr) => addr.is_unique_local() || addr.is_unicast_link_local(),
    };
    !(is_private || addr.is_loopback() || addr.is_unspecified())
}

impl EncryptionStage {
    /// Returns the stage that sends on this stage's standby path; `None` if it has no such path.
    #[must_use]
    pub fn flipped(self) -> Option<Self> {
        match self {
            Self::Accepting => Some(Self::Sending),
            Self::Sending => Some(Self::Accepting),
            Self::Off | Self::On => None,
        }
    }
}

impl Cluster {
    /// The setting; `None` if neither a user nor the nodes' addresses have decided it.
    #[must_use]
    pub fn encrypt_overlays(&self) -> Option<bool> {
        self.spec.as_ref()?.encrypt_overlays
    }

    /// The stage that the overlays are in.
    #[must_use]
    pub fn encryption_stage(&self) -> EncryptionStage {
        self.encryption.unwrap_or_default().stage()
    }

    /// The stage that the setting asks for.
    #[must_use]
    pub fn encryption_goal(&self) -> EncryptionStage {
        match self.encrypt_overlays() {
            Some(true) => EncryptionStage::On,
            _ => EncryptionStage::Off,
        }
    }

    /// Whether the overlays have yet to reach the stage that the setting asks for.
    #[must_use]
    pub fn is_switching_encryption(&self) -> bool {
        self.encryption_stage() != self.encryption_goal()
    }

    /// The state of the setting, for users.
    #[must_use]
    pub fn encryption_word(&self) -> &'static str {
        match (self.encryption_goal(), self.is_switching_encryption()) {
            (EncryptionStage::On, false) => "on",
            (EncryptionStage::On, true) => "switching on",
            (_, true) => "switching off",
            (_, false) => "off",
        }
    }
}

impl Network {
    /// Whether the cluster's setting decides this network's encryption.
    #[must_use]
    pub fn follows_cluster_encryption(&self) -> bool {
        self.kind() == Driver::Overlay && !self.is(NetworkSpec::asks_for_encryption)
    }

    /// Copies the cluster's stage, if it applies to this network.
    pub fn inherit_encryption(&mut self, cluster: &Cluster) {
        self.encryption = cluster
            .encryption
            .filter(|_| self.follows_cluster_encryption());
    }

    /// The network's stage, by its own option or by the cluster's setting.
    #[must_use]
    pub fn encryption_stage(&self) -> EncryptionStage {
        if self.is(NetworkSpec::asks_for_encryption) {
            EncryptionStage::On
        } else {
            self.encryption.unwrap_or_default().stage()
        }
    }

    /// Whether nodes send this network's traffic through WireGuard.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.encryption_stage() >= EncryptionStage::Sending
    }

    /// Whether the network uses WireGuard, if only as its standby path.
    #[must_use]
    pub fn has_tunnel(&self) -> bool {
        self.encryption_stage() != EncryptionStage::Off
    }

    /// Whether nodes accept both cleartext and encrypted packets, during a change of the setting.
    #[must_use]
    pub fn has_standby_path(&self) -> bool {
        self.encryption_stage().flipped().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_shared_and_unique_local_addresses_are_not_public() {
        for addr in [
            "10.0.0.1",
            "100.127.0.1",
            "fd00::1",
            "::ffff:192.168.0.1",
            "::1",
        ] {
            assert!(!is_public(addr.parse().unwrap()), "{addr}");
        }
        for addr in ["198.51.100.1", "100.128.0.1", "172.32.0.1", "2001:db8::1"] {
            assert!(is_public(addr.parse().unwrap()), "{addr}");
        }
    }
}
