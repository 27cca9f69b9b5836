//! The `ImageTransfer` gRPC service: users push images to the cluster and export them, and managers
//! copy blobs to and from this node.

use std::sync::Arc;

use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use swarm_identity::principal_of;
use swarm_image::SharedImages;
use swarm_proto::v1::image_transfer_server::{ImageTransfer, ImageTransferServer};
use swarm_proto::v1::{BlobChunk, ExportImageRequest, PushRequest, PushResponse, ReadBlobRequest};
use swarm_push::{Export, Push};
use swarm_runtime::Runtime;
use swarm_store::Consensus as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::node::Node;
use crate::router::ManagerSlot;

pub(crate) struct Service {
    node: Arc<Node>,
    slot: ManagerSlot,
}

pub(crate) fn service(node: &Arc<Node>, slot: ManagerSlot) -> ImageTransferServer<Service> {
    let node = Arc::clone(node);
    ImageTransferServer::new(Service { node, slot })
}

fn images_of(runtime: &dyn Runtime) -> Result<&dyn SharedImages, Status> {
    let missing = || Status::unimplemented("this node has no image store");
    runtime.shared_images().ok_or_else(missing)
}

/// Runs `work` until the client leaves, and sends its result as the last response.
fn respond<T: Send + 'static>(
    responses: mpsc::Sender<T>,
    work: impl Future<Output = T> + Send + 'static,
) {
    tokio::spawn(async move {
        tokio::select! {
            () = responses.closed() => {}
            last = work => drop(responses.send(last).await),
        }
    });
}

impl ImageTransfer for Service {
    type PushStream = ReceiverStream<Result<PushResponse, Status>>;

    async fn push(
        &self,
        request: Request<Streaming<PushRequest>>,
    ) -> Result<Response<Self::PushStream>, Status> {
        let (user, (responses, stream)) = (principal_of(&request), mpsc::channel(4));
        let push = self.node.query_manager(|running| {
            let store = Arc::clone(running.raft().store());
            Push::new(
                running.manager(),
                running.node_id(),
                store,
                user,
                responses.clone(),
            )
        });
        let not_a_manager = || Status::unavailable(self.slot.unavailable_reason());
        let (push, runtime) = (push.await.ok_or_else(not_a_manager)?, self.node.runtime());
        respond(responses, async move {
            push.run(images_of(&*runtime)?, request.into_inner()).await
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    type ReceiveStream = Self::PushStream;

    async fn receive(
        &self,
        request: Request<Streaming<PushRequest>>,
    ) -> Result<Response<Self::ReceiveStream>, Status> {
        let (runtime, (responses, stream)) = (self.node.runtime(), mpsc::channel(4));
        respond(responses.clone(), async move {
            swarm_push::receive(images_of(&*runtime)?, request.into_inner(), responses).await
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    type ExportStream = Export;

    async fn export(
        &self,
        request: Request<ExportImageRequest>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        let manager = self.node.query_manager(|running| {
            let relay = running.manager().relay().clone();
            (Arc::clone(running.raft()), relay)
        });
        let not_a_manager = || Status::unavailable(self.slot.unavailable_reason());
        let (raft, relay) = manager.await.ok_or_else(not_a_manager)?;
        // A backup is also written without a quorum.
        let state = raft.read().await.unwrap_or_else(|_| raft.store().state());
        swarm_push::export(&state, &relay, &request.get_ref().id).map(Response::new)
    }

    type ReadBlobStream = BoxStream<'static, Result<BlobChunk, Status>>;

    async fn read_blob(
        &self,
        request: Request<ReadBlobRequest>,
    ) -> Result<Response<Self::ReadBlobStream>, Status> {
        let ReadBlobRequest { blob, wait } = request.into_inner();
        let (blob, runtime) = (blob.unwrap_or_default(), self.node.runtime());
        let found = images_of(&*runtime)?
            .read_blob(&blob.image, &blob.digest, blob.offset, wait)
            .await?;
        let chunks = found.ok_or_else(|| Status::not_found("it does not have the blob"))?;
        let chunks = chunks.map_ok(|data| BlobChunk {
            data,
            ..BlobChunk::default()
        });
        let chunks = chunks.map_err(|error| Status::data_loss(error.to_string()));
        Ok(Response::new(Box::pin(chunks)))
    }
}
