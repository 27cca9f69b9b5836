//! Connects a manager to the nodes' APIs.

use futures::future::BoxFuture;
use swarm_docker_http::nodes::{Io, Nodes};
use swarm_manager::Relay;
use swarm_proto::NodeId;
use tonic::Status;

/// Reaches every node, this one included, through the session of its agent.
pub(crate) struct ViaRelay(pub Relay);

impl Nodes for ViaRelay {
    fn connect(&self, node_id: &str) -> BoxFuture<'_, Result<Box<dyn Io>, Status>> {
        let node_id = NodeId::from(node_id);
        Box::pin(async move { Ok(Box::new(self.0.connect(&node_id).await?) as Box<dyn Io>) })
    }
}
