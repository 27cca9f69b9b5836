//! Forwards an image to the node of its second copy while it is still arriving.
//!
//! This only saves time. The node verifies every blob, and pulls whatever it lacks once the image is
//! recorded. Layers are read from the manager's disk, so a slow node does not slow down the client.

use std::task::Poll;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use swarm_image::{BlobError, BlobSource, BlobStream, SharedImages};
use swarm_image_format::document::Document;
use swarm_image_format::{CHUNK_MAX, MAX_JSON};
use swarm_manager::Relay;
use swarm_manager::images::reconciler;
use swarm_proto::v1::image_transfer_client::ImageTransferClient;
use swarm_proto::v1::push_request::Message;
use swarm_proto::v1::{BlobChunk, ClusterImage, PushHead, PushRequest, WantedBlob, push_response};
use swarm_store::State;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Size in bytes from which forwarding an image is worth its connection.
const SIZE_MIN: u64 = 4 << 20;
/// Number of chunks that may wait for the network.
const QUEUE: usize = 16;

/// A source that reports its progress to a [`Forwarder`].
pub(super) struct Watched<S> {
    source: S,
    /// The digest of the image's configuration.
    config: String,
    arrived: watch::Sender<Vec<u8>>,
}

#[async_trait::async_trait]
impl<S: BlobSource> BlobSource for Watched<S> {
    async fn open(&self, image: &str, digest: &str, offset: u64) -> Result<BlobStream, BlobError> {
        let (arrived, is_config) = (self.arrived.clone(), digest == self.config);
        let chunks = self.source.open(image, digest, offset).await?;
        // A chunk is announced before it is written, so the last one needs another notification.
        let written = self.arrived.clone();
        let end = stream::poll_fn(move |_| {
            written.send_modify(|_| {});
            Poll::Ready(None::<Result<Bytes, BlobError>>)
        });
        Ok(Box::pin(chunks.chain(end).inspect_ok(move |chunk| {
            arrived.send_modify(|config| {
                if is_config && config.len() as u64 <= MAX_JSON {
                    config.extend_from_slice(chunk);
                }
            });
        })))
    }
}

/// The transfer of one image to one node.
pub(super) struct Forwarder {
    pub node_id: String,
    head: PushHead,
    /// The digest and size of each layer, and then of the configuration.
    blobs: Vec<(String, u64)>,
}

impl Forwarder {
    /// Returns the transfer to the node that will keep `image` beside `own`, if one is worthwhile.
    pub fn plan(
        state: &State,
        own: &str,
        mut image: ClusterImage,
        head: &PushHead,
    ) -> Option<Self> {
        let manifest = Document::parse(head.manifest.to_vec()).ok()?;
        let blobs = Vec::from_iter(manifest.blobs().map(|it| (it.digest.clone(), it.size)));
        let size = blobs.iter().map(|it| it.1).fold(0, u64::saturating_add);
        image.blobs = blobs.iter().map(|it| it.0.clone()).collect();
        image.copies.entry(own.to_owned()).or_default();
        reconciler::place(state, &mut image);
        let node_id = image.copies.into_keys().find(|id| id != own)?;
        (size >= SIZE_MIN).then(|| Self {
            node_id,
            head: head.clone(),
            blobs,
        })
    }

    /// Returns `source`, from which the caller stores the image, and the transfer that follows it.
    pub fn follow<S>(
        self,
        source: S,
        images: &dyn SharedImages,
        relay: Relay,
    ) -> (Watched<S>, impl Future<Output = ()>) {
        let config = self.blobs.last().map(|it| it.0.clone()).unwrap_or_default();
        let (arrived, progress) = watch::channel(Vec::new());
        let reader = Reader {
            images,
            config: config.clone(),
            progress,
        };
        let transfer = async move {
            if let Err(status) = self.run(&relay, reader).await {
                tracing::info!(
                    node = self.node_id,
                    error = status.message(),
                    "cannot forward a pushed image; the node pulls it later"
                );
            }
        };
        (
            Watched {
                source,
                config,
                arrived,
            },
            transfer,
        )
    }

    async fn run(&self, relay: &Relay, mut reader: Reader<'_>) -> Result<(), Status> {
        let (requests, queue) = mpsc::channel(QUEUE);
        let send = |message| {
            requests.send(PushRequest {
                message: Some(message),
            })
        };
        let _ = send(Message::Head(self.head.clone())).await;
        let mut node =
            ImageTransferClient::new(swarm_node_client::channel(relay, &self.node_id).await?);
        let mut responses = node.receive(ReceiverStream::new(queue)).await?.into_inner();
        while let Some(response) = responses.message().await? {
            let Some(push_response::Message::Wanted(mut wanted)) = response.message else {
                continue;
            };
            let blob = self.blobs.iter().find(|it| it.0 == wanted.digest);
            let (_, size) = blob.ok_or_else(|| Status::not_found("the image lacks the blob"))?;
            let mut last = false;
            while !last {
                let data = if wanted.offset < *size {
                    reader.read(&wanted).await?
                } else {
                    Bytes::new()
                };
                wanted.offset += data.len() as u64;
                last = wanted.offset >= *size;
                let chunk = BlobChunk {
                    data,
                    compressed: false,
                    last,
                };
                // If the node has stopped reading, its response says why.
                last |= send(Message::Chunk(chunk)).await.is_err();
            }
        }
        Ok(())
    }
}

/// Reads the blobs of a [`Watched`] source as they arrive.
struct Reader<'a> {
    images: &'a dyn SharedImages,
    config: String,
    /// Notifies of each chunk, and holds the configuration, which is stored last.
    progress: watch::Receiver<Vec<u8>>,
}

impl Reader<'_> {
    /// Waits for the next chunk of a blob.
    async fn read(&mut self, wanted: &WantedBlob) -> Result<Bytes, Status> {
        let mut is_over = false;
        loop {
            self.progress.mark_unchanged();
            let mut chunk = self
                .images
                .read_arrived(&wanted.digest, wanted.offset)
                .await?;
            if chunk.is_empty() && wanted.digest == self.config {
                chunk.extend(
                    self.progress
                        .borrow()
                        .iter()
                        .skip(wanted.offset as usize)
                        .take(CHUNK_MAX),
                );
            }
            if !chunk.is_empty() {
                return Ok(chunk.into());
            } else if is_over {
                return Err(Status::aborted("the upload has ended early"));
            }
            is_over = self.progress.changed().await.is_err();
        }
    }
}
