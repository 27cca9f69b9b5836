//! Cluster diagnosis: the logic behind `swarm why`, `status`, `whatif`, `events` and `net check`.
//!
//! This crate never changes the cluster, and writes only its [`journal`]. [`report`] is the health
//! model; it, [`why`], [`metrics`] and [`forecast`] are pure.
//! [`InsightService`] implements the `Insight` API, and queries managers and nodes through
//! [`ClusterAccess`].

mod display;
mod facts;
pub mod forecast;
mod gather;
pub mod journal;
pub mod metrics;
mod paths;
mod replica;
pub mod report;
mod route_logs;
mod routes;
mod service;
mod service_health;
#[cfg(test)]
mod testing;
mod traffic;
mod view;
pub mod why;

use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use swarm_proto::v1::{
    CheckNodeResponse, GetRouteTrafficResponse, InfoResponse, RouteLogsRequest, RouteLogsResponse,
    Trial,
};
use swarm_store::Consensus;
use tonic::Status;

pub use crate::gather::{Observation, observe};
use crate::journal::Journal;
pub use crate::service::InsightService;

/// A stream of lines of access logs.
pub type RouteLogs = BoxStream<'static, Result<RouteLogsResponse, Status>>;

/// Handles to the local manager's Raft state and event journal, for serving one request.
pub struct QueryContext {
    /// The manager's Raft group.
    pub consensus: Arc<dyn Consensus>,
    /// The manager's event journal, if it has one.
    pub journal: Option<Journal>,
}

/// Access to the local manager and to the cluster's nodes.
#[async_trait::async_trait]
pub trait ClusterAccess: Send + Sync + 'static {
    /// Returns the Raft group and journal of this node's manager.
    ///
    /// # Errors
    /// Fails if this node is not a running manager; the status tells the user what to do.
    async fn context(&self) -> Result<QueryContext, Status>;

    /// Extends the timeout of a request to a node for the cluster's distances.
    fn node_timeout(&self, on_a_lan: Duration) -> Duration {
        on_a_lan
    }

    /// Fetches a node's `Info`.
    ///
    /// # Errors
    /// Fails with a readable message if the node does not respond.
    async fn info(&self, node_id: &str) -> Result<InfoResponse, String>;

    /// Runs a node's network checks, including the test connections in `trials`.
    ///
    /// # Errors
    /// Fails with a readable message if the node does not respond.
    async fn check(&self, node_id: &str, trials: Vec<Trial>) -> Result<CheckNodeResponse, String>;

    /// Fetches the last `count` log lines of a running or ended task.
    ///
    /// # Errors
    /// Fails with a readable message if the log is unavailable.
    async fn last_lines(
        &self,
        node_id: &str,
        task_id: &str,
        count: u64,
    ) -> Result<Vec<String>, String>;

    /// Fetches what a node's HTTPS proxy has seen of each route.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    async fn route_traffic(&self, node_id: &str) -> Result<GetRouteTrafficResponse, Status>;

    /// Opens a node's access log.
    ///
    /// # Errors
    /// Fails like [`Self::route_traffic`].
    async fn route_logs(
        &self,
        node_id: &str,
        request: RouteLogsRequest,
    ) -> Result<RouteLogs, Status>;

    /// Returns whether `addr` (host:port) accepts TCP connections.
    async fn is_reachable(&self, addr: &str) -> bool;
}
