//! The `BlobRelay` gRPC service: a manager passes a blob from one node to another. Nodes thus need no
//! open port, and the manager decides for each blob whether the node may have it.

use std::sync::Arc;

use swarm_identity::Caller;
use swarm_node_client::channel;
use swarm_proto::v1::blob_relay_server::{BlobRelay, BlobRelayServer};
use swarm_proto::v1::image_transfer_client::ImageTransferClient;
use swarm_proto::v1::{BlobChunk, GetBlobRequest, ReadBlobRequest};
use swarm_store::Store;
use tonic::{Request, Response, Status, Streaming};

use super::sources::{self, Source};
use crate::dispatcher::{DirectRelay, Relay};

pub(crate) struct Service {
    store: Arc<Store>,
    relay: Relay,
}

pub(crate) fn service(store: Arc<Store>, relay: Relay) -> BlobRelayServer<Service> {
    BlobRelayServer::new(Service { store, relay })
}

/// Starts to read a blob from a node.
pub async fn read(
    relay: &Relay,
    source: &Source,
    digest: &str,
    offset: u64,
) -> Result<Streaming<BlobChunk>, Status> {
    let channel = channel(&DirectRelay(relay.clone()), &source.node_id).await?;
    let request = ReadBlobRequest {
        blob: Some(GetBlobRequest {
            image: source.image.clone(),
            digest: digest.to_owned(),
            offset,
        }),
        wait: source.wait,
    };
    let chunks = ImageTransferClient::new(channel).read_blob(request).await?;
    Ok(chunks.into_inner())
}

impl BlobRelay for Service {
    type GetBlobStream = Streaming<BlobChunk>;

    async fn get_blob(
        &self,
        request: Request<GetBlobRequest>,
    ) -> Result<Response<Self::GetBlobStream>, Status> {
        let (caller, blob) = (Caller::of(&request), request.get_ref());
        let state = self.store.state();
        let found = caller
            .peer()
            .and_then(|peer| sources::of(&state, &peer.node_id, &blob.image));
        let refusal = || Status::permission_denied("this node was not assigned the image");
        let mut reasons = String::new();
        for source in found.ok_or_else(refusal)? {
            match read(&self.relay, &source, &blob.digest, blob.offset).await {
                Ok(chunks) => return Ok(Response::new(chunks)),
                Err(status) => {
                    let host = state.node(&source.node_id).map_or("", |it| it.hostname());
                    reasons += &format!("; {host}: {}", status.message());
                }
            }
        }
        Err(Status::not_found(format!(
            "no reachable node has the image: bring back a node that keeps it, or push it again{reasons}"
        )))
    }
}
