//! Supplies the blobs of a pushed image: from another node that has them, or else from the client.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use swarm_image::{BlobError, BlobSource, BlobStream};
use swarm_image_format::CHUNK_MAX;
use swarm_image_format::digest::digest_of;
use swarm_manager::Relay;
use swarm_manager::images::blob_relay;
use swarm_manager::images::sources::Source;
use swarm_proto::v1::{PushRequest, PushResponse, WantedBlob, push_request, push_response};
use tokio::sync::{Mutex, mpsc, oneshot};
use tonic::{Status, Streaming};

pub(super) type Responses = mpsc::Sender<Result<PushResponse, Status>>;

pub(super) struct Upload {
    /// A node that has the blob, for each one that has not been tried there.
    pub elsewhere: parking_lot::Mutex<BTreeMap<String, Source>>,
    pub relay: Relay,
    pub client: Client,
}

/// The client sends whole blobs, in the order in which they were requested. Requests run ahead of
/// the data, so that the link is not idle for a round trip after each blob.
pub(super) struct Client {
    /// The manifest's digest, and the manifest.
    manifest: (String, Bytes),
    responses: Responses,
    /// Yields the client's stream once all blobs that were requested so far have been read.
    last: Mutex<oneshot::Receiver<Streaming<PushRequest>>>,
}

/// The client's stream while it carries one blob. Dropping it fails all later blobs.
struct Turn {
    requests: Streaming<PushRequest>,
    next: oneshot::Sender<Streaming<PushRequest>>,
}

impl Client {
    pub fn new(manifest: Bytes, requests: Streaming<PushRequest>, responses: Responses) -> Self {
        let (first, last) = oneshot::channel();
        let _ = first.send(requests);
        let last = Mutex::new(last);
        Self {
            manifest: (digest_of(&manifest), manifest),
            responses,
            last,
        }
    }

    /// Requests a blob, and waits until it is next. Returns `None` if the upload has broken off.
    async fn request(&self, blob: WantedBlob) -> Option<Turn> {
        let (next, following) = oneshot::channel();
        let previous = {
            let mut last = self.last.lock().await;
            let message = Some(push_response::Message::Wanted(blob));
            let response = PushResponse { message };
            self.responses.send(Ok(response)).await.ok()?;
            std::mem::replace(&mut *last, following)
        };
        let requests = previous.await.ok()?;
        Some(Turn { requests, next })
    }
}

#[async_trait::async_trait]
impl BlobSource for Upload {
    async fn open(&self, image: &str, digest: &str, offset: u64) -> Result<BlobStream, BlobError> {
        let source = self.elsewhere.lock().remove(digest);
        if let Some(source) = source
            && let Ok(chunks) = blob_relay::read(&self.relay, &source, digest, offset).await
        {
            let chunks = chunks.map_err(BlobError::from);
            return Ok(Box::pin(chunks.map_ok(|chunk| chunk.data)));
        }
        self.client.open(image, digest, offset).await
    }
}

#[async_trait::async_trait]
impl BlobSource for Client {
    async fn open(&self, _: &str, digest: &str, offset: u64) -> Result<BlobStream, BlobError> {
        if digest == self.manifest.0 {
            return Ok(Box::pin(stream::iter([Ok(self.manifest.1.clone())])));
        }
        let digest = digest.to_owned();
        let turn = self.request(WantedBlob { digest, offset }).await;
        let turn = turn.ok_or(BlobError::UploadBrokenOff)?;
        Ok(Box::pin(stream::try_unfold(Some(turn), next_chunk)))
    }
}

async fn next_chunk(turn: Option<Turn>) -> Result<Option<(Bytes, Option<Turn>)>, BlobError> {
    let Some(mut turn) = turn else {
        return Ok(None);
    };
    let request = turn.requests.message().await.ok().flatten();
    let Some(push_request::Message::Chunk(chunk)) = request.and_then(|it| it.message) else {
        return Err(BlobError::UploadBrokenOff);
    };
    let turn = if chunk.last {
        let _ = turn.next.send(turn.requests);
        None
    } else {
        Some(turn)
    };
    let data = if chunk.compressed {
        zstd::bulk::decompress(&chunk.data, CHUNK_MAX)
            .map(Bytes::from)
            .map_err(BlobError::Decompress)?
    } else {
        chunk.data
    };
    Ok(Some((data, turn)))
}
