//! The `VolumeBackups` gRPC service. Serves requests for this node, and forwards the others.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use swarm_agent::backups::{LocalVolumes, export, import};
use swarm_backup::terms::Terms;
use swarm_backup_schedule::remote;
use swarm_node_client::Nodes;
use swarm_proto::v1::volume_backups_server::{VolumeBackups, VolumeBackupsServer};
use swarm_proto::v1::{
    BackupVolumeRequest, RestoreVolumeRequest, RestoredVolume, VolumeArchiveChunk,
};
use swarm_store::Consensus as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::local_service::finish;
use crate::node::Node;

/// The implementation of `VolumeBackups`.
pub struct Service {
    node: Arc<Node>,
    nodes: Arc<dyn Nodes>,
    local: LocalVolumes,
}

/// Creates the service. `nodes` connects to the other nodes.
#[must_use]
pub fn server(
    node: Arc<Node>,
    nodes: Arc<dyn Nodes>,
    local: LocalVolumes,
) -> VolumeBackupsServer<Service> {
    VolumeBackupsServer::new(Service { node, nodes, local })
}

impl VolumeBackups for Service {
    type BackupVolumeStream = BoxStream<'static, Result<VolumeArchiveChunk, Status>>;

    async fn backup_volume(
        &self,
        request: Request<BackupVolumeRequest>,
    ) -> Result<Response<Self::BackupVolumeStream>, Status> {
        let terms = Terms::read(request.metadata())?;
        let mut request = request.into_inner();
        let node_id = std::mem::take(&mut request.node_id);
        let completed = self.node.query_manager(|manager| {
            let (state, own) = (manager.raft().store().state(), manager.node_id());
            let holder: &str = if node_id.is_empty() { &own } else { &node_id };
            remote::complete(&mut request, &terms, &state, holder);
        });
        // A worker has nothing to add.
        let _ = completed.await;
        if node_id.is_empty() {
            let messages = export::start(&self.local, request, terms);
            return Ok(Response::new(ReceiverStream::new(messages).boxed()));
        }
        let mut holder = remote::connect(&*self.nodes, &node_id).await?;
        let messages = holder.backup_volume(terms.request(request)?).await;
        let messages = messages?.into_inner();
        Ok(Response::new(messages.boxed()))
    }

    async fn restore_volume(
        &self,
        request: Request<Streaming<RestoreVolumeRequest>>,
    ) -> Result<Response<RestoredVolume>, Status> {
        let mut rest = request.into_inner();
        let mut first = rest.message().await?.unwrap_or_default();
        let node_id = std::mem::take(&mut first.node_id);
        let is_rehearsal = self
            .node
            .query_manager(|it| it.raft().store().state().is_rehearsal());
        first.rehearsal |= is_rehearsal.await.unwrap_or_default();
        if node_id.is_empty() {
            let local = self.local.clone();
            return finish(async move { import::restore(&local, first, rest).await }).await;
        }
        // An error ends the forwarded stream, which the node then finds incomplete.
        let rest = tokio_stream::StreamExt::map_while(rest, Result::ok);
        let mut target = remote::connect(&*self.nodes, &node_id).await?;
        let messages = stream::iter([first]).chain(rest);
        let restored = target.restore_volume(messages).await;
        Ok(Response::new(restored?.into_inner()))
    }
}
