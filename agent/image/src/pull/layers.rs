//! Brings the layers of an image into the store, each one once.

use std::sync::{Arc, Weak};

use swarm_proto::errors::chain;
use tokio::sync::OwnedMutexGuard;

use super::manifest::Descriptor;
use super::remote::Remote;
use super::{Puller, truncated};
use crate::error::ImageError;
use crate::layer;
use crate::reference::short;
use crate::store::{at, parse_digest};

impl Puller {
    async fn lock(&self, key: &str) -> OwnedMutexGuard<()> {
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

    pub(super) async fn ensure_layer(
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
        let (progress, id) = (remote.progress, short(&layer.digest));
        let guard = self.lock(diff_id).await;
        if self.store.has_layer(diff_id) {
            return Ok(());
        }
        let _slot = self
            .slots
            .acquire()
            .await
            .expect("the semaphore is never closed");
        let part = self.store.download(&layer.digest, diff_id);
        self.download(remote, layer, &part).await?;
        progress.status(id, "Download complete").await;
        progress.bytes(id, "Extracting", layer.size, layer.size);
        let (store, diff_id, limit) = (
            self.store.clone(),
            diff_id.to_owned(),
            self.limits.unpacked_bytes,
        );
        let unpacked = tokio::task::spawn_blocking(move || {
            // Hold the lock until unpacking finishes, even if the caller is cancelled.
            let _guard = guard;
            let dir = store.new_layer()?;
            let result = std::fs::File::open(&part)
                .map_err(|err| at(&part, err).into())
                .and_then(|file| layer::unpack(file, &dir.join("fs"), &diff_id, limit))
                .and_then(|implicit| Ok(store.commit_layer(&dir, &diff_id, &implicit)?));
            // The download is no longer needed, whether or not unpacking succeeded.
            let _ = std::fs::remove_file(&part);
            let _ = swarm_sys::tree::remove_tree(&dir);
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

    /// Unpacks a layer from a file, unless the store already has it.
    ///
    /// # Errors
    /// Fails if the layer is invalid or cannot be written.
    pub async fn unpack(&self, file: std::fs::File, diff_id: &str) -> Result<(), String> {
        if parse_digest(diff_id).is_none() {
            return Err(format!("unsupported digest {diff_id:?}"));
        }
        let guard = self.lock(diff_id).await;
        let (store, diff_id) = (self.store.clone(), diff_id.to_owned());
        let limit = self.limits.unpacked_bytes;
        let unpacked = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            if store.has_layer(&diff_id) {
                return Ok(());
            }
            let dir = store.new_layer()?;
            let result = layer::unpack(file, &dir.join("fs"), &diff_id, limit)
                .and_then(|implicit| Ok(store.commit_layer(&dir, &diff_id, &implicit)?));
            let _ = swarm_sys::tree::remove_tree(&dir);
            result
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
