//! Downloads one layer to a file. Resumes an interrupted download and enforces a minimum rate.

use std::path::Path;
use std::time::Duration;

use sha2::{Digest, Sha256};
use swarm_proto::errors::chain;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::time::Instant;

use super::manifest::Descriptor;
use super::remote::Remote;
use super::{Puller, truncated};
use crate::error::ImageError;
use crate::reference::short;
use crate::registry::{Blob, RegistryError};

/// Maximum download attempts per layer. Each attempt resumes where the previous one stopped.
const ATTEMPTS: usize = 4;

/// Minimum download rate in bytes per second, averaged over
/// [`crate::ImageLimits::registry_timeout`]. Only a few layers download at once, so a registry that
/// trickles data would otherwise block other pulls.
const RATE_MIN: u64 = 16 << 10;

impl Puller {
    /// Downloads the layer into the file at `part`, resuming after any data already in it.
    pub(super) async fn download(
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
