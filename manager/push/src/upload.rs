//! Supplies the blobs of a pushed image: from another node that has them, or else from the client.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use swarm_image::{BlobSource, BlobStream};
use swarm_image_format::CHUNK_MAX;
use swarm_manager::Relay;
use swarm_manager::images::blob_relay;
use swarm_manager::images::sources::Source;
use swarm_proto::v1::{PushRequest, PushResponse, WantedBlob, push_request, push_response};
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};
use tonic::{Status, Streaming};

const BROKEN_OFF: &str = "the client has broken off the upload";

pub(super) type Responses = mpsc::Sender<Result<PushResponse, Status>>;

pub(super) struct Upload {
    /// The manifest, and its digest.
    pub manifest: (Bytes, String),
    /// A node that has the blob, for each one that has not been tried there.
    pub elsewhere: parking_lot::Mutex<BTreeMap<String, Source>>,
    pub relay: Relay,
    /// The client sends one blob at a time.
    pub client: Arc<Mutex<Client>>,
}

pub(super) struct Client {
    pub requests: Streaming<PushRequest>,
    pub responses: Responses,
    /// Whether chunks of a blob are still to come.
    pub is_sending: bool,
}

#[async_trait::async_trait]
impl BlobSource for Upload {
    async fn open(&self, _: &str, digest: &str, offset: u64) -> Result<BlobStream, String> {
        if digest == self.manifest.1 {
            return Ok(Box::pin(stream::iter([Ok(self.manifest.0.clone())])));
        }
        let source = self.elsewhere.lock().remove(digest);
        if let Some(source) = source
            && let Ok(chunks) = blob_relay::read(&self.relay, &source, digest, offset).await
        {
            let chunks = chunks.map_err(|status| status.message().to_owned());
            return Ok(Box::pin(chunks.map_ok(|chunk| chunk.data)));
        }
        let mut client = Arc::clone(&self.client).lock_owned().await;
        let digest = digest.to_owned();
        let message = Some(push_response::Message::Wanted(WantedBlob {
            digest,
            offset,
        }));
        if client.is_sending
            || client
                .responses
                .send(Ok(PushResponse { message }))
                .await
                .is_err()
        {
            return Err(BROKEN_OFF.to_owned());
        }
        client.is_sending = true;
        Ok(Box::pin(stream::try_unfold(client, next_chunk)))
    }
}

async fn next_chunk(
    mut client: OwnedMutexGuard<Client>,
) -> Result<Option<(Bytes, OwnedMutexGuard<Client>)>, String> {
    if !client.is_sending {
        return Ok(None);
    }
    let request = client.requests.message().await.ok().flatten();
    let Some(push_request::Message::Chunk(chunk)) = request.and_then(|it| it.message) else {
        return Err(BROKEN_OFF.to_owned());
    };
    client.is_sending = !chunk.last;
    let data = match chunk.compressed {
        true => (zstd::bulk::decompress(&chunk.data, CHUNK_MAX).map(Bytes::from))
            .map_err(|error| format!("cannot decompress a chunk: {error}"))?,
        false => chunk.data,
    };
    Ok(Some((data, client)))
}
