//! Where people's questions about the cluster are asked: this node, its manager, and the others as that reaches them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use swarm_docker::nodes::{Nodes, local};
use swarm_insight::{Ground, Place};
use swarm_proto::v1::{
    CheckNodeRequest, CheckNodeResponse, InfoRequest, InfoResponse, LogsRequest, Trial,
};
use tokio::net::TcpStream;
use tonic::Status;

use crate::node::Node;
use crate::switch::ManagerSlot;

/// For a connection to another manager.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);

/// See [`Place`].
#[derive(Clone)]
pub struct Here {
    node: Weak<Node>,
    slot: ManagerSlot,
    nodes: Arc<dyn Nodes>,
}

impl Here {
    /// This node, and the others by `nodes`.
    #[must_use]
    pub fn new(node: &Arc<Node>, slot: ManagerSlot, nodes: Arc<dyn Nodes>) -> Self {
        Self {
            node: Arc::downgrade(node),
            slot,
            nodes,
        }
    }
}

#[tonic::async_trait]
impl Place for Here {
    async fn ground(&self) -> Result<Ground, Status> {
        let refused = || Status::unavailable(self.slot.refusal());
        let node = self.node.upgrade().ok_or_else(refused)?;
        let ground = node.ask_manager(|manager| Ground {
            consensus: manager.raft().clone(),
            journal: manager.journal().cloned(),
        });
        ground.await.ok_or_else(refused)
    }

    async fn info(&self, node_id: &str) -> Result<InfoResponse, String> {
        let mut node = local(&*self.nodes, node_id)
            .await
            .map_err(|refusal| refusal.message)?;
        let told = node.info(InfoRequest {}).await;
        told.map(tonic::Response::into_inner)
            .map_err(|status| status.message().to_owned())
    }

    async fn check(&self, node_id: &str, trials: Vec<Trial>) -> Result<CheckNodeResponse, String> {
        let mut node = local(&*self.nodes, node_id)
            .await
            .map_err(|refusal| refusal.message)?;
        match node.check_node(CheckNodeRequest { trials }).await {
            Ok(told) => Ok(told.into_inner()),
            Err(status) => Err(status.message().to_owned()),
        }
    }

    async fn last_lines(
        &self,
        node_id: &str,
        task_id: &str,
        count: u64,
    ) -> Result<Vec<String>, String> {
        let mut node = local(&*self.nodes, node_id)
            .await
            .map_err(|refusal| refusal.message)?;
        let request = LogsRequest {
            task: task_id.to_owned(),
            tail: Some(count),
            ..LogsRequest::default()
        };
        let text = |status: Status| status.message().to_owned();
        let mut pieces = node.logs(request).await.map_err(text)?.into_inner();
        let mut lines = Vec::new();
        while let Some(piece) = pieces.message().await.map_err(text)? {
            let told = piece
                .lines
                .iter()
                .map(|line| String::from_utf8_lossy(&line.data).into_owned());
            lines.extend(told);
        }
        Ok(lines)
    }

    async fn answers(&self, addr: &str) -> bool {
        let connected = tokio::time::timeout(ANSWERS_WITHIN, TcpStream::connect(addr)).await;
        matches!(connected, Ok(Ok(_)))
    }
}
