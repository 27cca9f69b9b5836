//! Connects the Docker API to this node: its gRPC backend and access to other nodes.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use swarm_docker::{EngineInfo, TaskAudit};
use swarm_docker_http::{Services, on_behalf_of};
use swarm_identity::{AuthorizeLayer, Principal};
use swarm_node_client::{Io, Nodes};
use swarm_proto::NodeId;
use swarm_proto::v1::{Author, Task};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tonic::Status;
use tower::Layer as _;
use tower::util::BoxCloneSyncService;

use crate::Node;
use crate::router::{LocalRouter, ManagerSlot};
use crate::timing::LOCAL_CONNECT_TIMEOUT;

/// Buffer size of an in-process connection, in bytes per direction.
const BUFFER: usize = 64 << 10;
/// Accept backlog for in-process connections.
const BACKLOG: usize = 64;

/// Returns the version and data directory that the Docker API reports.
#[must_use]
pub fn about(data_dir: &Path) -> EngineInfo {
    EngineInfo {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        data_dir: data_dir.to_owned(),
        ..EngineInfo::default()
    }
}

/// Wraps the local socket's gRPC services for in-process callers, applying the same authorization
/// as on the socket.
#[must_use]
pub fn services(router: LocalRouter) -> Services {
    let authorized = AuthorizeLayer::new().layer(router);
    on_behalf_of(
        Arc::new(Principal::admin("swarmd")),
        BoxCloneSyncService::new(authorized),
    )
}

#[tonic::async_trait]
impl TaskAudit for Node {
    async fn record(&self, user: Author, task: &Task, command: &[String], terminal: bool) {
        if let Some(audit) = self.audit().await {
            audit.record(user, task, command, terminal).await;
        }
    }
}

/// Connects to the Docker API of any node in the cluster. Works only on a manager.
pub struct NodeConnector {
    node: Weak<Node>,
    slot: ManagerSlot,
    own: mpsc::Sender<DuplexStream>,
}

impl NodeConnector {
    /// Creates the connector. Also returns a receiver for the connections that it opens to this
    /// node itself; pass that receiver to [`swarm_docker::listen::unix::incoming`].
    #[must_use]
    pub fn new(node: &Arc<Node>, slot: ManagerSlot) -> (Arc<Self>, mpsc::Receiver<DuplexStream>) {
        let (own, connections) = mpsc::channel(BACKLOG);
        let node = Arc::downgrade(node);
        (Arc::new(Self { node, slot, own }), connections)
    }

    /// Opens an in-memory connection to this node.
    async fn connect_local(&self) -> Result<Box<dyn Io>, Status> {
        let (near, far) = tokio::io::duplex(BUFFER);
        let sent = self.own.send_timeout(far, LOCAL_CONNECT_TIMEOUT).await;
        sent.map_err(|_| Status::unavailable("cannot connect to the local Docker API: this node is overloaded or stopping; try again"))?;
        Ok(Box::new(near))
    }
}

impl Nodes for NodeConnector {
    fn connect(&self, node_id: &str) -> BoxFuture<'_, Result<Box<dyn Io>, Status>> {
        let node_id = NodeId::from(node_id);
        Box::pin(async move {
            let refused = || Status::unavailable(self.slot.unavailable_reason());
            let node = self.node.upgrade().ok_or_else(refused)?;
            let manager =
                node.query_manager(|manager| (manager.node_id(), manager.relay().clone()));
            let (own, relay) = manager.await.ok_or_else(refused)?;
            if own == node_id {
                return self.connect_local().await;
            }
            Nodes::connect(&relay, &node_id).await
        })
    }

    fn allowance(&self) -> Duration {
        self.node
            .upgrade()
            .map_or(Duration::ZERO, |node| node.allowance())
    }
}
