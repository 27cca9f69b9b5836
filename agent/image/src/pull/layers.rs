//! Brings the layers of an image into the store, each one once: unpacked for containers, and as a
//! blob for `save` and `push`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use futures::TryFutureExt as _;
use swarm_proto::errors::chain;
use tokio::sync::OwnedMutexGuard;

use super::arrivals::Content;
use super::download::write_error;
use super::manifest::{Descriptor, FetchedImage};
use super::part::Part;
use super::remote::{Pull, Remote};
use super::{Puller, truncated};
use crate::digest::parse_digest;
use crate::error::{ImageError, blocking};
use crate::layer::{self, LayerError};
use crate::reference::short;
use crate::store::{ImageStore, MAX_LAYERS, at, dedup_layers};

/// Maximum number of different layer blobs in one manifest. A layer may be listed in several
/// compressions.
const MAX_BLOBS: usize = 2 * MAX_LAYERS;

/// Why layers cannot be made ready for containers.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnpackError {
    #[error("unsupported digest {0:?}")]
    UnsupportedDigest(String),
    #[error("{}", truncated(chain(.0)))]
    Layer(LayerError),
    #[error("{}", truncated(.0.to_string()))]
    Stack(io::Error),
}

impl Puller {
    /// Downloads and unpacks the layers that are missing from the store, and returns the layers to
    /// mount.
    pub(super) async fn ensure_layers(
        &self,
        remote: &Remote<'_>,
        image: &FetchedImage,
    ) -> Result<Vec<String>, ImageError> {
        let diff_ids = &image.image.rootfs.diff_ids;
        if image.layers.len() != diff_ids.len() {
            return Err(remote.fail(format!(
                "the manifest lists {} layers, but the image configuration lists {}",
                image.layers.len(),
                diff_ids.len()
            )));
        }
        let needed = dedup_layers(diff_ids);
        let pairs = diff_ids.iter().zip(&image.layers);
        let wanted: BTreeMap<_, _> = pairs.map(|(id, it)| ((id, &it.digest), it)).collect();
        if needed.len() > MAX_LAYERS || wanted.len() > MAX_BLOBS {
            return Err(remote.fail(format!(
                "the image has {} different layers, which exceeds the kernel's limit of {MAX_LAYERS}",
                wanted.len()
            )));
        }
        // A task does not wait for the blobs of an image that it can already run.
        let is_reusable = needed.iter().all(|id| remote.pull.reusable.contains(id));
        if remote.pull.progress.has_receiver()
            || remote.pull.peers.are_only_source
            || !is_reusable
            || !self.has_image(&image.config).await?
        {
            let is_new = |(diff_id, digest): &(&String, &String)| !self.has_both(diff_id, digest);
            // Like Docker, report no per-layer progress if all layers are already present.
            if wanted.keys().any(is_new) {
                for key in wanted.keys() {
                    let what = if is_new(key) {
                        "Pulling fs layer"
                    } else {
                        "Already exists"
                    };
                    remote.pull.progress.status(short(key.1), what).await;
                }
            }
            let mut layers = Vec::new();
            let mut fetches = Vec::new();
            // `MAX_BLOBS` limits the number of futures, and `slots` the concurrent downloads.
            for ((diff_id, _), layer) in wanted {
                self.check_layer(remote, layer, diff_id)?;
                layers.push((diff_id, layer));
                fetches.push(self.ensure_layer(remote, layer, diff_id));
            }
            let fetch = futures::future::try_join_all(fetches).map_ok(drop);
            self.if_room_for(&image.config, &layers, fetch).await?;
        }
        let stacked = self.stack(needed).await;
        stacked.map_err(|error| remote.fail(error.to_string()))
    }

    /// Returns whether the image with this ID is unpacked under any name.
    async fn has_image(&self, id: &str) -> Result<bool, ImageError> {
        let (store, id) = (self.store.clone(), id.to_owned());
        blocking(move || {
            let mut records = store.records()?;
            Ok(records.any(|record| record.config == id && store.is_complete(&record)))
        })
        .await
    }

    /// Returns whether the store has both the unpacked layer and its blob.
    fn has_both(&self, diff_id: &str, digest: &str) -> bool {
        self.store.has_layer(diff_id) && self.store.blob_file(digest).is_some()
    }

    fn check_layer(
        &self,
        remote: &Remote<'_>,
        layer: &Descriptor,
        diff_id: &str,
    ) -> Result<(), ImageError> {
        if parse_digest(&layer.digest).is_none() || parse_digest(diff_id).is_none() {
            return Err(remote.fail(format!(
                "unsupported digest in layer {:?} (diff ID {diff_id:?}): expected sha256",
                layer.digest
            )));
        }
        if layer.size > self.limits.layer_bytes {
            return Err(remote.fail(format!(
                "layer {} is too large: its size is {} bytes, but the limit is {} bytes",
                layer.digest, layer.size, self.limits.layer_bytes
            )));
        }
        Ok(())
    }

    async fn ensure_layer(
        &self,
        remote: &Remote<'_>,
        layer: &Descriptor,
        diff_id: &str,
    ) -> Result<(), ImageError> {
        let (progress, id) = (remote.pull.progress, short(&layer.digest));
        let guard = self.locks.lock(diff_id).await;
        let Pull {
            reusable, peers, ..
        } = remote.pull;
        let is_reusable = reusable.contains(diff_id) && reusable.contains(&layer.digest);
        if is_reusable && self.has_both(diff_id, &layer.digest) {
            remote.listing.add(&layer.digest, Content::Stored);
            return Ok(());
        }
        let slots = peers.slots.as_ref().unwrap_or(&self.slots);
        let _slot = slots
            .acquire()
            .await
            .expect("the semaphore is never closed");
        let stored = self.store.blob_file(&layer.digest).filter(|_| is_reusable);
        let unpacked = match stored {
            Some(blob) => {
                report_downloaded(remote, layer).await;
                let digest = layer.digest.clone();
                let diff_id = diff_id.to_owned();
                self.spawn_locked(Arc::new(guard), move |store, limit| {
                    let unpacked = unpack_file(store, &blob, &diff_id, limit);
                    unpacked.inspect_err(|_| discard_if_damaged(store, &blob, &digest))
                })
                .await
            }
            None => {
                self.download_and_unpack(remote, layer, diff_id, guard)
                    .await?
            }
        };
        unpacked.map_err(|err| {
            if let LayerError::Write { source, .. } | LayerError::Io(source) = &err
                && let Some(shortage) = swarm_space::Shortage::of(source)
            {
                return ImageError::NoSpace(shortage);
            }
            let reason = format!("cannot unpack layer {}: {}", layer.digest, chain(&err));
            remote.fail(truncated(reason))
        })?;
        remote.listing.add(&layer.digest, Content::Stored);
        progress.status(id, "Pull complete").await;
        Ok(())
    }

    /// Unpacks a layer while it is being downloaded, and keeps its blob. The outer error is that of
    /// the download.
    async fn download_and_unpack(
        &self,
        remote: &Remote<'_>,
        layer: &Descriptor,
        diff_id: &str,
        guard: OwnedMutexGuard<()>,
    ) -> Result<Result<(), LayerError>, ImageError> {
        let path = self.store.download(&layer.digest, diff_id);
        let failed = |err| write_error(&path, &err);
        let turn = remote.pull.peers.order.lock().await;
        let part = Part::open(&path, layer.size).await.map_err(failed)?;
        let follower = part.follow().await.map_err(failed)?;
        drop(turn);
        remote.listing.add(&layer.digest, Content::from(&part));
        let (guard, progress) = (Arc::new(guard), part.progress.subscribe());
        let unpack = |blob: Box<dyn Read + Send>| {
            let (diff_id, digest, path) = (diff_id.to_owned(), layer.digest.clone(), path.clone());
            self.spawn_locked(guard.clone(), move |store, limit| {
                unpack_or_verify(store, blob, &diff_id, limit)?;
                store.link_content(&digest, &path)?;
                let _ = fs::remove_file(&path);
                Ok(())
            })
        };
        // Unpacking succeeds only after the follower has seen the download verified.
        let unpacking = unpack(Box::new(follower));
        let downloaded = self.download(remote, layer, part).await;
        if downloaded.is_ok() {
            report_downloaded(remote, layer).await;
        }
        let mut unpacked = unpacking.await;
        downloaded?;
        if progress.borrow().has_restarted {
            unpacked = unpack(Box::new(File::open(&path).map_err(failed)?)).await;
        }
        if unpacked.is_err() {
            // The download is complete, so there is nothing to resume.
            let _ = tokio::fs::remove_file(&path).await;
        }
        Ok(unpacked)
    }

    /// Starts `work` on a blocking thread, with the store and the size limit of a layer. Holds the
    /// lock until the work has finished, even if the caller is cancelled.
    fn spawn_locked<T, W>(
        &self,
        guard: Arc<OwnedMutexGuard<()>>,
        work: W,
    ) -> impl Future<Output = T> + use<T, W>
    where
        T: Send + 'static,
        W: FnOnce(&ImageStore, u64) -> T + Send + 'static,
    {
        let (store, limit) = (self.store.clone(), self.limits.unpacked_bytes);
        let thread = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            work(&store, limit)
        });
        async { thread.await.expect("work on the store does not panic") }
    }

    /// Unpacks a layer from `file`, whose contents have the digest `digest`, unless the store
    /// already has the layer.
    ///
    /// # Errors
    /// Fails if the layer is invalid or cannot be written.
    pub async fn unpack(
        &self,
        file: &Path,
        digest: &str,
        diff_id: &str,
    ) -> Result<(), UnpackError> {
        if parse_digest(diff_id).is_none() {
            return Err(UnpackError::UnsupportedDigest(diff_id.to_owned()));
        }
        let guard = self.locks.lock(diff_id).await;
        if digest == diff_id && self.store.has_layer(diff_id) {
            return Ok(());
        }
        let (file, diff_id) = (file.to_owned(), diff_id.to_owned());
        let unpack = move |store: &ImageStore, limit| unpack_file(store, &file, &diff_id, limit);
        let unpacked = self.spawn_locked(Arc::new(guard), unpack).await;
        unpacked.map_err(UnpackError::Layer)
    }

    /// Returns the layers to mount for `layers`. If necessary, adds a supplement: a top layer that
    /// corrects directory ownership and cross-layer hard links.
    ///
    /// # Errors
    /// Fails if the layers cannot be stacked.
    pub async fn stack(&self, layers: Vec<String>) -> Result<Vec<String>, UnpackError> {
        // Serialise the creation of the extra top layer. If two pulls created the same layer, the
        // second would replace it while a running container might be using it.
        let guard = self.locks.lock("supplement").await;
        let stack = move |store: &ImageStore, _| store.stack(layers);
        let made = self.spawn_locked(Arc::new(guard), stack).await;
        made.map_err(UnpackError::Stack)
    }
}

async fn report_downloaded(remote: &Remote<'_>, layer: &Descriptor) {
    let (progress, id) = (remote.pull.progress, short(&layer.digest));
    progress.status(id, "Download complete").await;
    progress.bytes(id, "Extracting", layer.size, layer.size);
}

fn unpack_file(
    store: &ImageStore,
    blob: &Path,
    diff_id: &str,
    max_bytes: u64,
) -> Result<(), LayerError> {
    let file = File::open(blob).map_err(|err| at(blob, err))?;
    unpack_or_verify(store, file, diff_id, max_bytes)
}

/// Unpacks `blob` as the layer `diff_id`. If the store has that layer, which containers may be
/// using, only checks that the blob holds the same one.
fn unpack_or_verify(
    store: &ImageStore,
    blob: impl Read + Send,
    diff_id: &str,
    max_bytes: u64,
) -> Result<(), LayerError> {
    if store.has_layer(diff_id) {
        return layer::verify(blob, diff_id, max_bytes);
    }
    let new = store.new_layer()?;
    let result = layer::unpack(blob, &new.dir.join("fs"), diff_id, max_bytes)
        .and_then(|implicit| Ok(store.commit_layer(&new, diff_id, &implicit)?));
    let _ = swarm_sys::tree::remove_tree(&new.dir);
    result
}

/// Removes a stored blob that no longer matches its digest, so that the next pull downloads it.
fn discard_if_damaged(store: &ImageStore, blob: &Path, digest: &str) {
    let found = File::open(blob).and_then(|file| crate::digest::copy(file, io::sink(), u64::MAX));
    if found.is_ok_and(|(found, _)| found != digest) {
        store.discard_content(digest);
    }
}
