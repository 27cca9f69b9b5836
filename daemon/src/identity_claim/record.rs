//! `machine.json`: where the data directory has run. A copy of the directory takes the file along,
//! which is how it learns that it is on another machine.

use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};
use swarm_proto::id::is_id;
use swarm_proto::v1::NodeMachine;

use crate::settings::{SettingsError, remove, save_json};

/// The file's name in the data directory.
pub(crate) const FILE: &str = "machine.json";

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The latest boots that have used the directory, oldest first.
    pub boots: Vec<String>,
    /// The last boot that the managers accepted as the node.
    pub accepted_boot: String,
    /// The data path address of that boot.
    pub accepted_addr: Option<IpAddr>,
    /// The advertised address of that boot, if it was one of the host's own.
    pub accepted_advertised: Option<IpAddr>,
    /// The address (host:port) that this manager had before the current boot found it gone.
    pub former_addr: Option<String>,
    /// The address of the machine that this one was found to be a copy of.
    pub copy_of: Option<String>,
}

impl Record {
    /// Reads the record. A missing or damaged one counts as empty: the managers check a node anyway.
    pub fn load(data_dir: &Path) -> Self {
        let text = std::fs::read(data_dir.join(FILE)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    pub fn save(&self, data_dir: &Path) -> Result<(), SettingsError> {
        save_json(data_dir, data_dir.join(FILE), self)
    }

    /// Makes `boot_id` the latest boot, and returns the earlier ones.
    pub fn begin_boot(&mut self, boot_id: &str) -> Vec<String> {
        if self.copy_of.is_none() && self.boots.last().is_none_or(|last| last != boot_id) {
            self.former_addr = None;
        }
        self.boots.retain(|boot| boot != boot_id && is_id(boot));
        let excess = self
            .boots
            .len()
            .saturating_sub(NodeMachine::EARLIER_BOOTS_MAX);
        self.boots.drain(..excess);
        let earlier = self.boots.clone();
        self.boots.push(boot_id.to_owned());
        earlier
    }
}

/// Deletes the record, if it exists.
pub(crate) fn forget(data_dir: &Path) -> Result<(), SettingsError> {
    remove(data_dir, data_dir.join(FILE))
}
