//! Brings the layers of an image into the store, each one once: unpacked for containers, and as a
//! blob for `save` and `push`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};

use swarm_proto::errors::chain;
use tokio::sync::OwnedMutexGuard;

use super::manifest::{Descriptor, FetchedImage};
use super::remote::Remote;
use super::{Puller, truncated};
use crate::error::{ImageError, blocking};
use crate::layer::{self, LayerError};
use crate::reference::short;
use crate::store::{ImageStore, MAX_LAYERS, at, dedup_layers, parse_digest};

/// Maximum number of different layer blobs in one manifest. A layer may be listed in several
/// compressions.
const MAX_BLOBS: usize = 2 * MAX_LAYERS;

impl Puller {
    pub(super) async fn lock(&self, key: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let found = locks.get(key).and_then(Weak::upgrade);
            found.unwrap_or_else(|| {
                let lock = Arc::new(tokio::sync::Mutex::new(()));
                locks.insert(key.to_owned(), Arc::downgrade(&lock));
                lock
            })
        };
        lock.lock_owned().await
    }

    /// Downloads and unpacks what the store lacks of the image's layers, and returns the layers to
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
            || !is_reusable
            || !self.has_image(&image.config).await?
        {
            let is_new = |(diff_id, digest): &(&String, &String)| !self.has_both(diff_id, digest);
            // Like Docker, report no per-layer progress if all layers are already present.
            if wanted.keys().any(is_new) {
                for key in wanted.keys() {
                    let what = match is_new(key) {
                        true => "Pulling fs layer",
                        false => "Already exists",
                    };
                    remote.pull.progress.status(short(key.1), what).await;
                }
            }
            // `MAX_BLOBS` limits the number of futures, and `slots` the concurrent downloads.
            let fetches: Vec<_> = wanted
                .into_iter()
                .map(|((diff_id, _), layer)| self.ensure_layer(remote, layer, diff_id))
                .collect();
            futures::future::try_join_all(fetches).await?;
        }
        let stacked = self.stack(needed).await;
        stacked.map_err(|reason| remote.fail(reason))
    }

    /// Returns whether the image with this ID is unpacked under any name.
    async fn has_image(&self, id: &str) -> Result<bool, ImageError> {
        let (store, id) = (self.store.clone(), id.to_owned());
        blocking(move || {
            let mut records = store.records()?.into_values();
            Ok(records.any(|record| record.config == id && store.is_complete(&record)))
        })
        .await
    }

    /// Returns whether the store has both the unpacked layer and its blob.
    fn has_both(&self, diff_id: &str, digest: &str) -> bool {
        self.store.has_layer(diff_id) && self.store.blob_file(digest).is_some()
    }

    async fn ensure_layer(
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
        let (progress, id) = (remote.pull.progress, short(&layer.digest));
        let guard = self.lock(diff_id).await;
        let is_reusable = remote.pull.reusable.contains(diff_id);
        if is_reusable && self.has_both(diff_id, &layer.digest) {
            return Ok(());
        }
        let _slot = self
            .slots
            .acquire()
            .await
            .expect("the semaphore is never closed");
        let part = self.store.download(&layer.digest, diff_id);
        let stored = self.store.blob_file(&layer.digest).filter(|_| is_reusable);
        if stored.is_none() {
            self.download(remote, layer, &part).await?;
        }
        progress.status(id, "Download complete").await;
        progress.bytes(id, "Extracting", layer.size, layer.size);
        let (store, limit) = (self.store.clone(), self.limits.unpacked_bytes);
        let (digest, diff_id) = (layer.digest.clone(), diff_id.to_owned());
        let unpacked = tokio::task::spawn_blocking(move || {
            // Hold the lock until unpacking finishes, even if the caller is cancelled.
            let _guard = guard;
            if let Some(blob) = stored {
                let unpacked = unpack_or_verify(&store, &blob, &diff_id, limit);
                return unpacked.inspect_err(|_| discard_if_damaged(&store, &blob, &digest));
            }
            let result = unpack_or_verify(&store, &part, &diff_id, limit)
                .and_then(|()| Ok(store.link_content(&digest, &part)?));
            // The download is no longer needed, whether or not unpacking succeeded.
            let _ = fs::remove_file(&part);
            result
        })
        .await
        .expect("unpacking does not panic");
        unpacked.map_err(|err| {
            let reason = format!("cannot unpack layer {}: {}", layer.digest, chain(&err));
            remote.fail(truncated(reason))
        })?;
        progress.status(id, "Pull complete").await;
        Ok(())
    }

    /// Unpacks a layer from `file`, whose contents have the digest `digest`, unless the store
    /// already has the layer.
    ///
    /// # Errors
    /// Fails if the layer is invalid or cannot be written.
    pub async fn unpack(&self, file: &Path, digest: &str, diff_id: &str) -> Result<(), String> {
        if parse_digest(diff_id).is_none() {
            return Err(format!("unsupported digest {diff_id:?}"));
        }
        let guard = self.lock(diff_id).await;
        if digest == diff_id && self.store.has_layer(diff_id) {
            return Ok(());
        }
        let (store, file, diff_id) = (self.store.clone(), file.to_owned(), diff_id.to_owned());
        let limit = self.limits.unpacked_bytes;
        let unpacked = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            unpack_or_verify(&store, &file, &diff_id, limit)
        });
        let unpacked = unpacked.await.expect("unpacking does not panic");
        unpacked.map_err(|err| truncated(chain(&err)))
    }

    /// Returns the layers to mount for `layers`. If necessary, adds a supplement: a top layer that
    /// corrects directory ownership and cross-layer hard links.
    ///
    /// # Errors
    /// Fails if the layers cannot be stacked.
    pub async fn stack(&self, layers: Vec<String>) -> Result<Vec<String>, String> {
        // Serialise the creation of the extra top layer. If two pulls created the same layer, the
        // second would replace it while a running container might be using it.
        let guard = self.lock("supplement").await;
        let store = self.store.clone();
        let made = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            store.stack(layers)
        });
        let made = made.await.expect("stacking layers does not panic");
        made.map_err(|err| truncated(err.to_string()))
    }
}

/// Unpacks `blob` as the layer `diff_id`. If the store has that layer, which containers may be
/// using, only checks that the blob holds the same one.
fn unpack_or_verify(
    store: &ImageStore,
    blob: &Path,
    diff_id: &str,
    max_bytes: u64,
) -> Result<(), LayerError> {
    let file = File::open(blob).map_err(|err| at(blob, err))?;
    if store.has_layer(diff_id) {
        return layer::verify(file, diff_id, max_bytes);
    }
    let dir = store.new_layer()?;
    let result = layer::unpack(file, &dir.join("fs"), diff_id, max_bytes)
        .and_then(|implicit| Ok(store.commit_layer(&dir, diff_id, &implicit)?));
    let _ = swarm_sys::tree::remove_tree(&dir);
    result
}

/// Removes a stored blob that no longer matches its digest, so that the next pull downloads it.
fn discard_if_damaged(store: &ImageStore, blob: &Path, digest: &str) {
    let found = File::open(blob).and_then(|file| crate::digest::copy(file, io::sink(), u64::MAX));
    if found.is_ok_and(|(found, _)| found != digest) {
        store.discard_content(digest);
    }
}
