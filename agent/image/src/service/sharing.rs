//! Exchanges images with the other nodes of a cluster, and keeps those that exist only there.

use std::collections::BTreeSet;
use std::io::SeekFrom;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::BytesMut;
use parking_lot::Mutex;
use swarm_image_format::CHUNK_MAX;
use swarm_image_format::digest::Hasher;
use swarm_proto::v1::Platform;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::sync::{Notify, RwLockReadGuard, watch};
use tokio::time::timeout;

use super::ImageService;
use crate::config::declared_volumes;
use crate::error::{ImageError, blocking, failed};
use crate::pull::{BlobError, BlobSource, BlobStream};
use crate::reference::parse;
use crate::store::ImageStore;
use crate::timing::{PEER_PULL_START, PEER_PULL_TIMEOUT};

/// The state that [`ImageService`] needs for the exchange.
#[derive(Default)]
pub(super) struct Sharing {
    peers: Mutex<Option<Arc<dyn BlobSource>>>,
    /// The image of each pull for a task that is in progress.
    pulling: watch::Sender<Vec<String>>,
    /// Notified when a damaged blob has been discarded.
    damaged: Arc<Notify>,
}

/// Lists a pull as in progress until it is dropped.
pub(super) struct Pulling<'a>(&'a Sharing, &'a str);

impl Sharing {
    pub fn peers(&self) -> Option<Arc<dyn BlobSource>> {
        self.peers.lock().clone()
    }

    pub fn announce<'a>(&'a self, image: &'a str) -> Pulling<'a> {
        self.pulling.send_modify(|all| all.push(image.to_owned()));
        Pulling(self, image)
    }
}

impl Drop for Pulling<'_> {
    fn drop(&mut self) {
        self.0.pulling.send_modify(|all| {
            if let Some(index) = all.iter().position(|image| image == self.1) {
                all.swap_remove(index);
            }
        });
    }
}

/// An image that [`SharedImages::receive`] has stored.
#[derive(Clone, Debug)]
pub struct Received {
    /// The platform in its configuration.
    pub platform: Platform,
    /// The paths that it declares with `VOLUME`.
    pub volumes: Vec<String>,
    /// The digests of its layers, lowest first, and then of its configuration.
    pub blobs: Vec<String>,
    /// Their total size in bytes.
    pub size: u64,
}

/// A node's images, as the cluster uses them.
#[async_trait::async_trait]
pub trait SharedImages: Send + Sync {
    /// Prevents garbage collection until the guard is dropped.
    async fn hold(&self) -> RwLockReadGuard<'_, ()>;

    /// Sets where pulls for tasks look for blobs before they ask a registry.
    fn set_peers(&self, peers: Option<Arc<dyn BlobSource>>);

    /// Stores `image`, a name with the digest of a manifest, from `source`. Asks only for the blobs
    /// that the node lacks. With `only_from`, content counts as present only if it belongs to an image
    /// with one of these references. The caller must keep a [`Self::hold`] guard.
    async fn receive(
        &self,
        image: &str,
        source: Arc<dyn BlobSource>,
        only_from: Option<&BTreeSet<String>>,
    ) -> Result<Received, ImageError>;

    /// Sets the full references of the images that this node keeps for the cluster. Nothing removes
    /// these, also after a restart.
    async fn set_reserved(&self, references: BTreeSet<String>) -> Result<(), ImageError>;

    /// Makes sure that the node has all blobs of `image`, and gets missing ones from other nodes.
    async fn replicate(&self, image: &str) -> Result<(), ImageError>;

    /// Returns once [`Self::read_blob`] has discarded a damaged blob, which [`Self::replicate`] can
    /// replace. For one caller.
    async fn lost_blob(&self);

    /// Streams a blob from `offset`, if it belongs to the image that is stored under `image`. With
    /// `wait`, follows this node's own pull of that image, and streams a layer as it arrives.
    async fn read_blob(
        &self,
        image: &str,
        digest: &str,
        offset: u64,
        wait: bool,
    ) -> Result<Option<BlobStream>, ImageError>;

    /// Reads one unverified chunk of a blob that is stored or arriving, whatever image it belongs to.
    /// The chunk is empty if the node has nothing at `offset`.
    async fn read_arrived(&self, digest: &str, offset: u64) -> Result<Vec<u8>, ImageError>;
}

#[async_trait::async_trait]
impl SharedImages for ImageService {
    async fn hold(&self) -> RwLockReadGuard<'_, ()> {
        Self::hold(self).await
    }

    fn set_peers(&self, peers: Option<Arc<dyn BlobSource>>) {
        *self.sharing.peers.lock() = peers;
    }

    async fn receive(
        &self,
        image: &str,
        source: Arc<dyn BlobSource>,
        only_from: Option<&BTreeSet<String>>,
    ) -> Result<Received, ImageError> {
        let record = self.puller.receive(image, Some(source), only_from).await?;
        if !record.index.is_empty() {
            let message = format!("{image} is an index; send the manifest of one platform");
            return Err(ImageError::Invalid(message));
        }
        let (store, config) = (self.store.clone(), self.store.config(&record)?);
        blocking(move || {
            let manifest = store.document(&record.manifest).unwrap_or_default();
            Ok(Received {
                platform: Platform {
                    architecture: config.architecture,
                    os: config.os,
                },
                volumes: declared_volumes(&store.blob(&record.config).unwrap_or_default()),
                blobs: manifest.blobs().map(|it| it.digest.clone()).collect(),
                size: manifest
                    .blobs()
                    .fold(0, |sum, it| it.size.saturating_add(sum)),
            })
        })
        .await
    }

    async fn set_reserved(&self, references: BTreeSet<String>) -> Result<(), ImageError> {
        let store = self.store.clone();
        blocking(move || store.set_reserved(&references)).await
    }

    async fn replicate(&self, image: &str) -> Result<(), ImageError> {
        let _hold = self.hold().await;
        let (store, whole) = (self.store.clone(), parse(image)?.whole());
        let is_whole = move || Ok(store.find(&whole).is_some_and(|it| store.has_content(&it)));
        if !blocking(is_whole).await? {
            self.puller
                .receive(image, self.sharing.peers(), None)
                .await?;
        }
        Ok(())
    }

    async fn lost_blob(&self) {
        self.sharing.damaged.notified().await;
    }

    async fn read_blob(
        &self,
        image: &str,
        digest: &str,
        offset: u64,
        wait: bool,
    ) -> Result<Option<BlobStream>, ImageError> {
        let mut pulling = self.sharing.pulling.subscribe();
        let is_pulling = |all: &Vec<String>| all.iter().any(|it| it == image);
        let mut path = self.blob_of(image, digest).await?;
        if path.is_none() && wait {
            // This node's assignments may arrive a moment after those of the node that asks.
            let _ = timeout(PEER_PULL_START, pulling.wait_for(is_pulling))
                .await
                .map(drop);
            let ended = async {
                let ended = pulling.wait_for(|it| !is_pulling(it));
                let _ = timeout(PEER_PULL_TIMEOUT, ended).await.map(drop);
            };
            path = tokio::select! {
                () = ended => self.blob_of(image, digest).await?,
                arrived = self.puller.arrivals.follow(image, digest, offset) => match arrived {
                    Some(chunks) => return Ok(Some(chunks)),
                    None => self.store.blob_file(digest),
                },
            };
        }
        let Some(path) = path else { return Ok(None) };
        let unreadable = failed("cannot read a blob");
        let mut file = File::open(path).await.map_err(&unreadable)?;
        file.seek(SeekFrom::Start(offset))
            .await
            .map_err(&unreadable)?;
        let reader = BlobReader {
            store: self.store.clone(),
            damaged: Arc::clone(&self.sharing.damaged),
            digest: digest.to_owned(),
            hash: (offset == 0).then(Hasher::default),
            file,
        };
        Ok(Some(Box::pin(futures::stream::try_unfold(
            reader,
            BlobReader::next,
        ))))
    }

    async fn read_arrived(&self, digest: &str, offset: u64) -> Result<Vec<u8>, ImageError> {
        let (store, digest) = (self.store.clone(), digest.to_owned());
        blocking(move || {
            let mut chunk = vec![0; CHUNK_MAX / 4];
            let file = store.open_arrived(&digest);
            let count = file.map_or(Ok(0), |file| file.read_at(&mut chunk, offset))?;
            chunk.truncate(count);
            Ok(chunk)
        })
        .await
    }
}

impl ImageService {
    async fn blob_of(&self, image: &str, digest: &str) -> Result<Option<PathBuf>, ImageError> {
        let (store, whole, digest) = (self.store.clone(), parse(image)?.whole(), digest.to_owned());
        blocking(move || {
            let record = store.find(&whole).filter(|it| store.is_part(it, &digest));
            Ok(record.and_then(|_| store.blob_file(&digest)))
        })
        .await
    }
}

/// Reads a blob, and discards it if it turns out to be damaged, so that the receiver's next attempt
/// goes to another node.
struct BlobReader {
    store: ImageStore,
    damaged: Arc<Notify>,
    digest: String,
    /// `None` if only a part is read.
    hash: Option<Hasher>,
    file: File,
}

impl BlobReader {
    async fn next(mut self) -> Result<Option<(bytes::Bytes, Self)>, BlobError> {
        let mut chunk = BytesMut::with_capacity(CHUNK_MAX / 4);
        let count = self.file.read_buf(&mut chunk).await;
        if count.map_err(|err| BlobError::Read(self.digest.clone(), err))? > 0 {
            self.hash.iter_mut().for_each(|hash| hash.update(&chunk));
            return Ok(Some((chunk.freeze(), self)));
        }
        let found = self.hash.map(|hash| hash.digest());
        if found.is_some_and(|found| found != self.digest) {
            tracing::warn!(blob = self.digest, "discarding a damaged blob");
            self.store.discard_content(&self.digest);
            self.damaged.notify_one();
            return Err(BlobError::Damaged(self.digest));
        }
        Ok(None)
    }
}
