//! Decides which networks are encrypted, from their options and the cluster's setting.

use crate::defaults::DATA_PATH_PORT;
use crate::network::{Driver, tunnel_port};
use crate::v1::{Cluster, EncryptionStage, Network, NetworkSpec};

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
    /// The setting; `None` in an upgraded cluster, until the leader turns it on.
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

    /// The UDP port of the path that the setting asks for.
    #[must_use]
    pub fn overlay_port(&self) -> u16 {
        let plain = u16::try_from(self.data_path_port)
            .ok()
            .filter(|port| *port > 0)
            .unwrap_or(DATA_PATH_PORT);
        match self.encryption_goal() {
            EncryptionStage::On => tunnel_port(plain),
            _ => plain,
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
