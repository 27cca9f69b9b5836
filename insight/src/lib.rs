//! Explains a cluster to people: why something is as it is, what needs attention, what would happen, what has happened.
//!
//! Decides nothing and writes nothing but its [`journal`]. The functions in [`why`], [`report`] and [`forecast`] are pure;
//! [`InsightService`] asks the managers and the nodes, and answers the `Insight` API. What it stands on is a [`Place`].

pub mod figures;
pub mod forecast;
pub mod journal;
mod paths;
pub mod report;
mod service;
pub mod why;
mod words;

use std::sync::Arc;

use swarm_proto::v1::{CheckNodeResponse, InfoResponse, Trial};
use swarm_store::Consensus;
use tonic::Status;

use crate::journal::Journal;
pub use crate::service::{InsightService, ask_hosts};

/// The manager that is asked.
pub struct Ground {
    /// Its raft group.
    pub consensus: Arc<dyn Consensus>,
    /// What has happened, as far as it knows.
    pub journal: Option<Journal>,
}

/// Where the service runs, and how it reaches the nodes.
#[async_trait::async_trait]
pub trait Place: Send + Sync + 'static {
    /// The manager of this node.
    ///
    /// # Errors
    /// It is none now; the status says what to do.
    async fn ground(&self) -> Result<Ground, Status>;

    /// What a node says of itself.
    ///
    /// # Errors
    /// It does not answer; a sentence.
    async fn info(&self, node_id: &str) -> Result<InfoResponse, String>;

    /// Has a node check its networks, and try these connections.
    ///
    /// # Errors
    /// It does not answer; a sentence.
    async fn check(&self, node_id: &str, trials: Vec<Trial>) -> Result<CheckNodeResponse, String>;

    /// The last lines that a task has written, also one that has ended.
    ///
    /// # Errors
    /// They are not to be had; a sentence.
    async fn last_lines(
        &self,
        node_id: &str,
        task_id: &str,
        count: u64,
    ) -> Result<Vec<String>, String>;

    /// Whether somebody listens at host:port.
    async fn answers(&self, addr: &str) -> bool;
}
