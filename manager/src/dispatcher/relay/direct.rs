//! Connections for bulk data, which spare the link of the manager that holds the node's session.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use swarm_identity::Tunnel;
use swarm_node_client::{Io, Nodes};
use swarm_proto::NodeId;
use swarm_proto::v1::InviteRequest;
use swarm_proto::v1::relay_client::RelayClient;
use tokio::time::timeout;
use tonic::Status;

use super::Relay;
use crate::timing::RELAY_INVITATION_MAX;

/// A [`Relay`] that invites a node to connect to this manager, wherever the node's session is. If the
/// node does not connect in time, the manager with its session forwards the bytes.
pub struct DirectRelay(pub Relay);

impl Nodes for DirectRelay {
    fn connect(&self, node_id: &str) -> BoxFuture<'_, Result<Box<dyn Io>, Status>> {
        let node_id = NodeId::from(node_id);
        Box::pin(async move {
            let limit = RELAY_INVITATION_MAX + self.allowance();
            let tunnel = match timeout(limit, self.invite(&node_id)).await {
                Ok(Some(tunnel)) => tunnel,
                Ok(None) | Err(_) => self.0.connect(&node_id).await?,
            };
            Ok(Box::new(tunnel) as Box<dyn Io>)
        })
    }

    fn allowance(&self) -> Duration {
        self.0.allowance()
    }
}

impl DirectRelay {
    /// Returns the connection that the node has opened, or `None` if it needs no invitation, cannot
    /// be sent one, or has refused it.
    async fn invite(&self, node_id: &NodeId) -> Option<Tunnel> {
        let relay = &self.0;
        let state = relay.0.consensus.store().state();
        if state.node(node_id)?.is_too_old() || relay.session(node_id).is_some() {
            return None;
        }
        let (waiting, opening) = relay.await_connection(node_id);
        let request = InviteRequest {
            node_id: node_id.to_string(),
            connection: waiting.connection,
        };
        let mut invitations: FuturesUnordered<_> = relay
            .other_managers()
            .into_iter()
            .map(|(_, channel)| async { RelayClient::new(channel).invite(request.clone()).await })
            .collect();
        while let Some(invited) = invitations.next().await {
            if invited.is_ok() {
                return opening.await.ok()?.ok();
            }
        }
        None
    }
}
