//! Downloads one layer to a file. Resumes an interrupted download and enforces a minimum rate.

use std::io;
use std::path::Path;
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::fs::{File, OpenOptions};
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::time::Instant;

use super::manifest::Descriptor;
use super::remote::Remote;
use super::{Puller, truncated};
use crate::error::ImageError;
use crate::reference::short;
use crate::registry::{Blob, RegistryError};

/// Maximum number of locations tried for a foreign layer.
const URLS_MAX: usize = 8;

/// Minimum download rate in bytes per second, averaged over
/// [`crate::ImageLimits::registry_timeout`]. Only a few layers download at once, so a registry that
/// trickles data would otherwise block other pulls.
const RATE_MIN: u64 = 16 << 10;

impl Puller {
    /// Downloads the layer into the file at `path`, resuming after any data already in it.
    pub(super) async fn download(
        &self,
        remote: &Remote<'_>,
        layer: &Descriptor,
        path: &Path,
    ) -> Result<(), ImageError> {
        let failed = |err: io::Error| ImageError::Failed {
            step: "cannot write the layer",
            reason: format!("{}: {err}", path.display()),
        };
        let mut part = Part::open(path, layer.size).await.map_err(failed)?;
        let mut backoff = remote.repository.backoff();
        // The guard spans the attempts that follow each other without a pause, so that a registry
        // cannot keep the download alive with a few bytes per connection.
        let mut rate = None;
        let mut furthest = part.size;
        while part.size < layer.size {
            let attempt = self.attempt(remote, layer, &mut part, &mut rate).await;
            let Err(error) = attempt.map_err(failed)? else {
                break;
            };
            let has_progressed = part.size > furthest;
            furthest = furthest.max(part.size);
            if has_progressed && matches!(error, RegistryError::Busy { .. }) {
                backoff.reset();
                continue;
            }
            let Some(pause) = backoff.after(&error) else {
                part.file.flush().await.map_err(failed)?;
                return Err(match error.is_outage() {
                    true => remote.fail(truncated(format!(
                        "the download of layer {} was interrupted after {} of {} bytes: {error}",
                        layer.digest, part.size, layer.size
                    ))),
                    false => remote.error(error),
                });
            };
            tracing::info!(layer = layer.digest, %error, ?pause, "a download failed; retrying");
            let status = format!("Retrying in {} seconds", pause.as_secs());
            (remote.pull.progress.status(short(&layer.digest), &status)).await;
            tokio::time::sleep(pause).await;
            rate = None;
        }
        part.file.flush().await.map_err(failed)?;
        let found = format!("sha256:{}", hex::encode(part.hash.finalize()));
        if part.size > layer.size || found != layer.digest {
            let _ = tokio::fs::remove_file(path).await;
            return Err(remote.fail(format!(
                "digest mismatch in the download of layer {}",
                layer.digest
            )));
        }
        Ok(())
    }

    /// Appends one response to `part`, until it has at least the layer's size. The outer error is a
    /// failed write; the inner error is a failed transfer.
    async fn attempt(
        &self,
        remote: &Remote<'_>,
        layer: &Descriptor,
        part: &mut Part,
        rate: &mut Option<RateGuard>,
    ) -> io::Result<Result<(), RegistryError>> {
        let urls = &layer.urls[..layer.urls.len().min(URLS_MAX)];
        let mut blob = match remote.repository.blob(&layer.digest, urls, part.size).await {
            Ok(blob) => blob,
            Err(error) => return Ok(Err(error)),
        };
        if !blob.resumed {
            part.clear().await?;
        }
        let rate = rate.get_or_insert_with(|| RateGuard::new(self.limits.registry_timeout));
        while part.size <= layer.size {
            match rate.next(&mut blob).await {
                Ok(Some(chunk)) => part.append(&chunk).await?,
                _ if part.size == layer.size => break,
                Ok(None) => {
                    return Ok(Err(RegistryError::Busy {
                        reason: "the response ended early".to_owned(),
                        retry_after: None,
                    }));
                }
                Err(error) => return Ok(Err(error)),
            }
            let (id, done) = (short(&layer.digest), part.size.min(layer.size));
            (remote.pull.progress).bytes(id, "Downloading", done, layer.size);
        }
        Ok(Ok(()))
    }
}

/// A partial download, with the hash of its contents.
struct Part {
    file: File,
    hash: Sha256,
    size: u64,
}

impl Part {
    /// Opens or creates the file. Discards its contents if they exceed `max_size`.
    async fn open(path: &Path, max_size: u64) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        options.create(true).truncate(false).read(true).write(true);
        let mut part = Self {
            file: options.open(path).await?,
            hash: Sha256::new(),
            size: 0,
        };
        let mut buffer = vec![0; 128 << 10];
        while let count @ 1.. = part.file.read(&mut buffer).await? {
            part.hash.update(&buffer[..count]);
            part.size += count as u64;
        }
        if part.size > max_size {
            part.clear().await?;
        }
        Ok(part)
    }

    async fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hash.update(bytes);
        self.size += bytes.len() as u64;
        self.file.write_all(bytes).await
    }

    async fn clear(&mut self) -> io::Result<()> {
        (self.hash, self.size) = (Sha256::new(), 0);
        self.file.set_len(0).await?;
        self.file.rewind().await.map(drop)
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
            Ok(Err(err)) => return Err(RegistryError::interrupted(&err)),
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
