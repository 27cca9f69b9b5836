//! Downloads one layer to a file. Resumes an interrupted download and enforces a minimum rate.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::{TryFutureExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::manifest::Descriptor;
use super::part::Part;
use super::peers::BlobError;
use super::remote::{Pull, Remote};
use super::{Puller, truncated};
use crate::error::ImageError;
use crate::reference::short;
use crate::registry::RegistryError;

/// Maximum number of locations tried for a foreign layer.
const URLS_MAX: usize = 8;

/// Maximum number of transfers of one layer from other nodes.
const PEER_ATTEMPTS: u32 = 3;
/// Minimum download rate in bytes per second, averaged over
/// [`crate::ImageLimits::registry_timeout`]. Only a few layers download at once, so a registry that
/// trickles data would otherwise block other pulls.
const RATE_MIN: u64 = 16 << 10;

/// Why the other nodes have not delivered a layer.
#[derive(Debug, thiserror::Error)]
enum PeerError {
    #[error(transparent)]
    Unavailable(#[from] BlobError),
    #[error("the transfer of layer {digest} was interrupted: {source}")]
    Interrupted {
        digest: String,
        source: RegistryError,
    },
    #[error("digest mismatch in layer {digest}")]
    DigestMismatch { digest: String },
}

/// Returns the error for a download that cannot be written to `path`.
pub(super) fn write_error(path: &Path, error: &io::Error) -> ImageError {
    if let Some(shortage) = swarm_space::Shortage::of(error) {
        return ImageError::NoSpace(shortage);
    }
    ImageError::Failed {
        step: "cannot write the layer",
        reason: format!("{}: {error}", path.display()),
    }
}

impl Puller {
    /// Downloads the rest of the layer into `part`, and verifies it.
    pub(super) async fn download(
        &self,
        remote: &Remote<'_>,
        layer: &Descriptor,
        mut part: Part,
    ) -> Result<(), ImageError> {
        let path = part.path.clone();
        let failed = |err| write_error(&path, &err);
        let copied = self.copy_from_peers(remote, layer, &mut part).await;
        if let Err(error) = copied.map_err(failed)?
            && remote.pull.peers.are_only_source
        {
            part.flush().await.map_err(failed)?;
            return Err(remote.fail(truncated(error.to_string())));
        }
        let mut retries = remote.repository.retries();
        // The guard spans the attempts that follow each other without a pause, so that a registry
        // cannot keep the download alive with a few bytes per connection.
        let mut rate = None;
        let mut furthest = part.size;
        while part.size < layer.size {
            let attempt = self.attempt(remote, layer, &mut part, &mut rate).await;
            let Err(error) = attempt.map_err(failed)? else {
                break;
            };
            let gained = part.size.saturating_sub(furthest);
            furthest += gained;
            if gained > 0 && matches!(error, RegistryError::Busy { .. }) {
                retries.reset();
                continue;
            }
            // A download that stalls now and then may do so any number of times.
            if gained >= RateGuard::wanted(self.limits.registry_timeout) {
                retries.reset();
            }
            let Some(pause) = retries.after(&error) else {
                part.flush().await.map_err(failed)?;
                return Err(if error.is_outage() {
                    remote.fail(truncated(format!(
                        "the download of layer {} was interrupted after {} of {} bytes: {error}",
                        layer.digest, part.size, layer.size
                    )))
                } else {
                    remote.error(error)
                });
            };
            tracing::info!(layer = layer.digest, %error, ?pause, "a download failed; retrying");
            let status = format!("Retrying in {} seconds", pause.as_secs());
            remote
                .pull
                .progress
                .status(short(&layer.digest), &status)
                .await;
            tokio::time::sleep(pause).await;
            rate = None;
        }
        let verified = part.verify(layer.size, &layer.digest).await;
        if !verified.map_err(failed)? {
            return Err(remote.fail(format!(
                "digest mismatch in the download of layer {}",
                layer.digest
            )));
        }
        Ok(())
    }

    /// Gets the rest of the layer from other nodes, and discards it if it is wrong. The outer error is
    /// a failed write.
    async fn copy_from_peers(
        &self,
        remote: &Remote<'_>,
        layer: &Descriptor,
        part: &mut Part,
    ) -> io::Result<Result<(), PeerError>> {
        let (Pull { image, peers, .. }, digest) = (remote.pull, &layer.digest);
        let mut interruption = None;
        for _ in 0..PEER_ATTEMPTS {
            let mut chunks = match peers.open(image, digest, part.size).await {
                Ok(chunks) => chunks,
                Err(error) => return Ok(Err(error.into())),
            };
            let mut rate = RateGuard::new(self.limits.registry_timeout);
            interruption = None;
            while part.size <= layer.size {
                let chunk = chunks
                    .try_next()
                    .map_err(|error| RegistryError::Unusable(error.to_string()));
                match rate.next(chunk).await {
                    Ok(Some(chunk)) => part.append(&chunk).await?,
                    Ok(None) => break,
                    Err(error) => {
                        interruption = Some(error);
                        break;
                    }
                }
                // A source that forwards the layer reads the rest from disk when its stream ends.
                if part.size == layer.size {
                    part.flush().await?;
                }
            }
            if part.matches(layer.size, digest) {
                return Ok(Ok(()));
            } else if part.size >= layer.size {
                part.clear().await?;
            }
        }
        // The registry must not continue data that nothing has verified.
        if !peers.are_only_source {
            part.clear().await?;
        }
        let digest = digest.clone();
        Ok(Err(match interruption {
            Some(source) => PeerError::Interrupted { digest, source },
            None => PeerError::DigestMismatch { digest },
        }))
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
            let chunk = blob.response.chunk();
            let chunk = chunk.map_err(|err| RegistryError::interrupted(&err));
            match rate.next(chunk).await {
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
            remote
                .pull
                .progress
                .bytes(id, "Downloading", done, layer.size);
        }
        Ok(Ok(()))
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

    async fn next(
        &mut self,
        chunk: impl Future<Output = Result<Option<Bytes>, RegistryError>>,
    ) -> Result<Option<Bytes>, RegistryError> {
        let chunk = match tokio::time::timeout_at(self.until, chunk).await {
            Ok(chunk) => chunk?,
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
