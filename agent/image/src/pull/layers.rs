//! Downloads layers and unpacks them into the store. Resumes interrupted downloads and enforces a
//! minimum download rate.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use sha2::{Digest, Sha256};
use swarm_proto::errors::chain;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::manifest::Descriptor;
use super::remote::Remote;
use super::{Puller, truncated};
use crate::error::ImageError;
use crate::layer;
use crate::reference::short;
use crate::registry::{Blob, RegistryError};
use crate::store::{at, parse_digest};

/// Maximum download attempts per layer. Each attempt resumes where the previous one stopped.
const ATTEMPTS: usize = 4;

/// Minimum download rate in bytes per second, averaged over
/// [`crate::ImageLimits::registry_timeout`]. Only a few layers download at once, so a registry that
/// trickles data would otherwise block other pulls.
const RATE_MIN: u64 = 16 << 10;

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

    /// Downloads the layer into the file at `part`, resuming after any data already in it.
    async fn download(
        &self,
        remote: &Remote<'_>,
        layer: &Descriptor,
        part: &Path,
    ) -> Result<(), ImageError> {
        let failed = |err: std::io::Error| ImageError::Failed {
            step: "cannot write the layer",
            reason: format!("{}: {err}", part.display()),
        };
        let mut file = tokio::fs::OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(part)
            .await
            .map_err(failed)?;
        let mut hash = Sha256::new();
        let mut have = 0;
        let mut buffer = vec![0; 128 << 10];
        loop {
            match file.read(&mut buffer).await.map_err(failed)? {
                0 => break,
                n => {
                    hash.update(&buffer[..n]);
                    have += n as u64;
                }
            }
        }
        let mut last = None;
        for _ in 0..ATTEMPTS {
            if have > layer.size {
                (have, hash) = (0, Sha256::new());
                file.set_len(0).await.map_err(failed)?;
                file.rewind().await.map_err(failed)?;
            }
            if have == layer.size {
                break;
            }
            let mut blob = match remote.repository.blob(&layer.digest, have).await {
                Ok(blob) => blob,
                Err(err @ RegistryError::Unreachable(_)) => {
                    last = Some(err);
                    continue;
                }
                Err(err) => return Err(remote.error(err)),
            };
            if !blob.resumed {
                // The registry does not support range requests, so restart from the beginning.
                (have, hash) = (0, Sha256::new());
                file.set_len(0).await.map_err(failed)?;
                file.rewind().await.map_err(failed)?;
            }
            let mut rate = RateGuard::new(self.limits.registry_timeout);
            last = None;
            loop {
                let chunk = match rate.next(&mut blob).await {
                    Ok(Some(chunk)) => chunk,
                    Ok(None) => break,
                    Err(err) => {
                        last = Some(err);
                        break;
                    }
                };
                have += chunk.len() as u64;
                if have > layer.size {
                    break;
                }
                hash.update(&chunk);
                file.write_all(&chunk).await.map_err(failed)?;
                let id = short(&layer.digest);
                remote.progress.bytes(id, "Downloading", have, layer.size);
            }
            if have > layer.size {
                break;
            }
        }
        file.flush().await.map_err(failed)?;
        if have < layer.size {
            let reason = last.map_or_else(String::new, |err| format!(": {err}"));
            return Err(remote.fail(truncated(format!(
                "the download of layer {} was interrupted after {have} of {} bytes{reason}",
                layer.digest, layer.size
            ))));
        }
        let found = format!("sha256:{}", hex::encode(hash.finalize()));
        if have > layer.size || found != layer.digest {
            let _ = tokio::fs::remove_file(part).await;
            return Err(remote.fail(format!(
                "digest mismatch in the download of layer {}",
                layer.digest
            )));
        }
        Ok(())
    }
}

/// A guard that enforces the minimum download rate of a blob.
struct RateGuard {
    window: Duration,
    /// The end of the current measurement window; `wanted` more bytes must arrive by then.
    until: Instant,
    wanted: u64,
}

impl RateGuard {
    fn new(window: Duration) -> Self {
        Self {
            window,
            until: Instant::now() + window,
            wanted: Self::wanted(window),
        }
    }

    fn wanted(window: Duration) -> u64 {
        (RATE_MIN as f64 * window.as_secs_f64()) as u64
    }

    async fn next(&mut self, blob: &mut Blob) -> Result<Option<bytes::Bytes>, RegistryError> {
        let chunk = tokio::time::timeout_at(self.until, blob.response.chunk()).await;
        let chunk = match chunk {
            Ok(Ok(chunk)) => chunk,
            Ok(Err(err)) => return Err(RegistryError::Unreachable(chain(&err))),
            Err(_) => {
                return Err(RegistryError::Unreachable(format!(
                    "download too slow: fewer than {} bytes received within {:?}",
                    Self::wanted(self.window),
                    self.window
                )));
            }
        };
        let came = chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        self.wanted = self.wanted.saturating_sub(came);
        if self.wanted == 0 {
            *self = Self::new(self.window);
        }
        Ok(chunk)
    }
}
