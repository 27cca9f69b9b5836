//! Gets blobs from other nodes instead of a registry. Nothing that they send is trusted.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use tokio::sync::{Mutex, Semaphore};

use super::PARALLEL_LAYERS;
use crate::digest::digest_of;
use crate::registry::MANIFEST_MAX;

/// Why a [`BlobSource`] does not deliver a blob. A string in a variant is the blob's digest.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// The pull has no source, or has given up on it.
    #[error("this node is not connected to a cluster")]
    NoCluster,
    /// The node has no session through which to ask.
    #[error("this node is not connected to a manager")]
    NoSession,
    /// Only this node can be asked, and it does not have the blob.
    #[error("this node lacks {0}")]
    Missing(String),
    /// The manager or the other node has refused, or the connection has failed.
    #[error("{}", .0.message())]
    Rpc(#[from] tonic::Status),
    /// The client that pushes the image has gone.
    #[error("the client has broken off the upload")]
    UploadBrokenOff,
    /// The client has sent invalid compressed data.
    #[error("cannot decompress a chunk: {0}")]
    Decompress(io::Error),
    /// The sender cannot read its stored blob.
    #[error("cannot read {0}: {1}")]
    Read(String, io::Error),
    /// The sender has found its stored blob damaged, and has discarded it.
    #[error("the other node's copy of {0} is damaged")]
    Damaged(String),
    /// The sender cannot read the download that it forwards.
    #[error("cannot read the download: {0}")]
    ReadDownload(io::Error),
    /// The download that the sender forwards has begun again, so the bytes so far are invalid.
    #[error("the other node's download has started over")]
    DownloadRestarted,
    /// The download that the sender forwards has failed.
    #[error("the other node's download did not complete")]
    DownloadIncomplete,
    /// The received bytes have another digest.
    #[error("digest mismatch in {0}")]
    DigestMismatch(String),
    /// The transfer has taken too long.
    #[error("the transfer of {0} timed out")]
    TimedOut(String),
}

/// The bytes of a blob. An error says why the transfer broke off.
pub type BlobStream = Pin<Box<dyn Stream<Item = Result<Bytes, BlobError>> + Send>>;

/// A provider of blobs other than a registry.
#[async_trait::async_trait]
pub trait BlobSource: Send + Sync {
    /// Streams the blob `digest` of `image`, starting at `offset`.
    ///
    /// # Errors
    /// Fails with the reason why the blob is not available.
    async fn open(&self, image: &str, digest: &str, offset: u64) -> Result<BlobStream, BlobError>;

    /// Returns a source that replaces this one for one pull, to reuse connections during it.
    fn for_pull(&self) -> Option<Arc<dyn BlobSource>> {
        None
    }
}

/// The [`BlobSource`] of one pull. The default value has no blobs.
#[derive(Default)]
pub(super) struct Peers {
    source: Option<Arc<dyn BlobSource>>,
    /// Whether the image has no registry.
    pub are_only_source: bool,
    /// The download slots of a pull without a registry. A slow push thus delays only the pulls
    /// that need its layers.
    pub slots: Option<Semaphore>,
    /// Held while a download is prepared, so that all nodes request an image's layers in the same
    /// order. A manager can then forward a push as it arrives.
    pub order: Mutex<()>,
    /// Set once the pull has turned to the registry, so that it waits for other nodes only once.
    has_failed: AtomicBool,
}

impl Peers {
    pub fn new(source: Option<Arc<dyn BlobSource>>, are_only_source: bool) -> Self {
        Self {
            source: source.map(|source| source.for_pull().unwrap_or(source)),
            are_only_source,
            slots: are_only_source.then(|| Semaphore::new(PARALLEL_LAYERS)),
            order: Mutex::default(),
            has_failed: AtomicBool::new(false),
        }
    }

    pub async fn open(
        &self,
        image: &str,
        digest: &str,
        offset: u64,
    ) -> Result<BlobStream, BlobError> {
        let is_skipped = !self.are_only_source && self.has_failed.load(Ordering::Relaxed);
        let source = self.source.as_ref().filter(|_| !is_skipped);
        let source = source.ok_or(BlobError::NoCluster)?;
        let opened = source.open(image, digest, offset).await;
        opened.inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))
    }

    /// Fetches and verifies a manifest, an index or a configuration. `timeout` limits the transfer.
    pub async fn document(
        &self,
        image: &str,
        digest: &str,
        timeout: Duration,
    ) -> Result<Vec<u8>, BlobError> {
        let mut chunks = self.open(image, digest, 0).await?;
        let read = async {
            let mut bytes = Vec::new();
            while bytes.len() <= MANIFEST_MAX
                && let Some(chunk) = chunks.try_next().await?
            {
                bytes.extend_from_slice(&chunk);
            }
            if digest_of(&bytes) == digest {
                Ok(bytes)
            } else {
                Err(BlobError::DigestMismatch(digest.to_owned()))
            }
        };
        let read = tokio::time::timeout(timeout, read).await;
        read.map_err(|_| BlobError::TimedOut(digest.to_owned()))?
    }
}
