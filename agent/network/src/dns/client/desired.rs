//! The desired DNS state, which the client writes and the supervisor sends to the server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::dns::wire::{NetworkRecords, Request, SandboxDns};

/// The part of the state that a job sends. It is read at send time, so it is always the newest.
#[derive(Clone, Debug)]
pub enum Subject {
    /// A liveness check.
    Ping,
    Everything,
    Sandbox(String),
    Network(String),
    End,
}

/// A request to the supervisor loop, with a channel for the result.
pub struct Job {
    pub subject: Subject,
    pub done: oneshot::Sender<Result<Duration, String>>,
}

/// The sandboxes and records that the DNS server must have.
#[derive(Debug, Default)]
pub struct Desired {
    pub sandboxes: BTreeMap<String, Option<SandboxDns>>,
    /// Records by network ID. `None` means the server keeps the records that a previous agent sent.
    pub networks: BTreeMap<String, Option<NetworkRecords>>,
    /// Whether all task sandboxes are listed here, so that the server may drop unlisted entries.
    pub complete: bool,
    /// Sandboxes that a previous agent registered with the server.
    pub adopted: BTreeSet<String>,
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
