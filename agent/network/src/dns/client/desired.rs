//! The desired DNS state, which the client writes and the updater sends to the server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::dns::wire::{NetworkRecords, Request, SandboxDns};

/// Selects which part of the desired state to send to the DNS server. The data is read only when it
/// is sent, so it is always the newest.
#[derive(Clone, Debug)]
pub enum Subject {
    /// A liveness check.
    Ping,
    Everything,
    Sandbox(String),
    Network(String),
    End,
}

/// Why the DNS server does not have an update.
#[derive(Debug, thiserror::Error)]
pub enum UpdateError {
    #[error(transparent)]
    Connect(std::io::Error),
    /// Has the server's message.
    #[error("{0}")]
    Refused(String),
    #[error("the DNS client has shut down")]
    ShutDown,
}

/// A request to the update loop, with a channel for the result.
pub struct Job {
    pub subject: Subject,
    pub done: oneshot::Sender<Result<Duration, UpdateError>>,
}

/// The sandboxes and records that the DNS server must have.
#[derive(Debug, Default)]
pub struct Desired {
    pub sandboxes: BTreeMap<String, Option<SandboxDns>>,
    /// Records by network ID. `None` means the server keeps the records that a previous agent sent.
    pub networks: BTreeMap<String, Option<NetworkRecords>>,
    /// Whether `sandboxes` has every task's sandbox, so that the DNS server may drop all others.
    pub complete: bool,
    /// Sandboxes that a previous agent registered with the server.
    pub adopted: BTreeSet<String>,
    /// Whether containers may be sending queries. None starts before its sandbox is served.
    pub is_in_use: bool,
}

impl Desired {
    /// Returns the requests that bring any server up to date.
    pub fn requests(&self) -> Vec<Request> {
        let retain = self.complete.then(|| Request::Retain {
            sandboxes: self.sandboxes.keys().cloned().collect(),
            networks: self.networks.keys().cloned().collect(),
        });
        let networks = self
            .networks
            .values()
            .flatten()
            .cloned()
            .map(Request::Network);
        let sandboxes = self
            .sandboxes
            .values()
            .flatten()
            .cloned()
            .map(Request::Sandbox);
        retain
            .into_iter()
            .chain(networks)
            .chain(sandboxes)
            .collect()
    }
}
