//! Pulls images from registries into the [`ImageStore`].
//!
//! Everything from a registry is verified by digest: a pinned manifest against the reference, each
//! blob against the manifest, and each unpacked layer against the image configuration. Plain HTTP
//! is used only for configured insecure registries and for loopback addresses. Concurrent pulls
//! download a shared layer only once. This module accesses the network and the image store.

mod download;
mod layers;
pub(crate) mod manifest;
mod remote;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use swarm_proto::image::ImageRef;
use swarm_proto::v1::{Platform, RegistryAuth, ResolveImageResponse};
use tokio::sync::Semaphore;

use self::manifest::{Descriptor, FetchedImage, platforms};
use self::remote::Remote;
use crate::config::{ImageConfig, declared_volumes};
use crate::credential_helper::Credentials;
use crate::error::{ImageError, blocking};
use crate::platform::Platforms;
use crate::progress::ProgressSender;
use crate::reference::parse;
use crate::registry::{Registries, RegistryError};
use crate::settings::{ImageLimits, ImageSettings};
use crate::store::{ImageRecord, ImageStore, parse_digest};

/// Maximum number of manifests examined to find the one for this machine.
const MAX_MANIFESTS: usize = 100;
/// Maximum number of layers downloaded and unpacked at once, across all pulls.
const PARALLEL_LAYERS: usize = 4;

/// When a pull returns a local image with the same tag instead of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fallback {
    Never,
    IfUnreachable,
}

/// The image downloader. Each image service has one.
pub(crate) struct Puller {
    store: ImageStore,
    registries: Registries,
    /// Credential helpers, by registry.
    helpers: BTreeMap<String, String>,
    limits: ImageLimits,
    slots: Arc<Semaphore>,
    /// One mutex per layer. The pull that locks it downloads the layer, and the pulls that wait for
    /// it then find the layer in the store.
    locks: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

impl Puller {
    pub fn new(store: ImageStore, settings: ImageSettings) -> Result<Self, ImageError> {
        let ImageSettings {
            insecure_registries,
            registry_mirrors,
            credential_helpers: helpers,
            limits,
        } = settings;
        let registries = Registries::new(
            insecure_registries,
            registry_mirrors,
            limits.registry_timeout,
        );
        Ok(Self {
            store,
            registries: registries.map_err(|err| ImageError::Failed {
                step: "cannot create the registry client",
                reason: err.to_string(),
            })?,
            helpers,
            limits,
            slots: Arc::new(Semaphore::new(PARALLEL_LAYERS)),
            locks: Mutex::default(),
        })
    }

    /// Pulls the parts of the image that are missing on this node, and returns the stored image
    /// record.
    pub async fn pull(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        fallback: Fallback,
    ) -> Result<ImageRecord, ImageError> {
        self.pull_for(
            image,
            auth,
            fallback,
            Platforms::this(),
            &ProgressSender::default(),
        )
        .await
    }

    /// Pulls the image for the best matching platform in `machine`.
    pub async fn pull_for(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        fallback: Fallback,
        machine: &Platforms,
        progress: &ProgressSender,
    ) -> Result<ImageRecord, ImageError> {
        let reference = parse(image)?;
        if let Some(digest) = reference.digest()
            && let Some(record) = self.local_by_digest(&reference, digest).await?
            && (!progress.has_receiver() || self.store.has_content(&record))
        {
            return Ok(record);
        }
        let credentials = self.credentials(&reference, auth).await;
        let reached = self.fetch_manifest(image, &reference, &credentials, machine, progress);
        let (remote, found) = reached.await;
        let (body, digest) = match found {
            Ok(found) => found,
            Err(err @ RegistryError::Unreachable(_)) if fallback == Fallback::IfUnreachable => {
                let name = reference.whole();
                let store = self.store.clone();
                return match blocking(move || Ok(store.find(&name))).await? {
                    Some(record) if reference.digest().is_none() => {
                        tracing::warn!(image, error = %err, "the registry is unreachable; using the local copy of the image");
                        Ok(record)
                    }
                    _ => Err(remote.error(err)),
                };
            }
            Err(err) => return Err(remote.error(err)),
        };
        let (repository, tag) = (reference.repository(), reference.tag().unwrap_or(""));
        progress
            .status(tag, &format!("Pulling from {repository}"))
            .await;
        let found = self.select_image(&remote, body.clone(), &digest).await?;
        let layers = self.ensure_layers(&remote, &found).await?;
        let mut digests = vec![found.digest.clone()];
        let index = (digest != found.digest).then_some(digest);
        digests.extend(index.clone());
        let record = ImageRecord {
            reference: reference.whole(),
            digests,
            manifest: found.digest,
            config: found.config,
            index: index.unwrap_or_default(),
            layers,
            ..ImageRecord::default()
        };
        let (store, stored) = (self.store.clone(), record.clone());
        blocking(move || {
            if !stored.index.is_empty() {
                store.put_content(&body)?;
            }
            store.put_blob(&stored.manifest, &found.bytes)?;
            store.put_blob(&stored.config, &found.config_bytes)?;
            store.put_record(&stored)
        })
        .await?;
        Ok(record)
    }

    /// Returns the image reference pinned to its current digest, its platforms and its volumes.
    pub async fn resolve(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<ResolveImageResponse, ImageError> {
        let reference = parse(image)?;
        let (machine, progress) = (Platforms::this(), ProgressSender::default());
        let credentials = self.credentials(&reference, auth).await;
        let reached = self.fetch_manifest(image, &reference, &credentials, machine, &progress);
        let (remote, found) = reached.await;
        let (body, digest) = found.map_err(|err| remote.error(err))?;
        let manifest = remote.parse(&body)?;
        let (platforms, config) = if let Some(platforms) = platforms(&manifest) {
            let config = self.config_in_index(&remote, body, &digest).await;
            (platforms, config.unwrap_or_default())
        } else if let Some(config) = manifest.config {
            let bytes = remote.small_blob(&config).await?;
            let config: ImageConfig = serde_json::from_slice(&bytes)
                .map_err(|err| remote.fail(format!("damaged image configuration: {err}")))?;
            let platform = Platform {
                architecture: config.architecture,
                os: config.os,
            };
            (vec![platform], bytes)
        } else {
            return Err(remote.fail("the manifest does not describe an image".into()));
        };
        Ok(ResolveImageResponse {
            image: reference.pinned(&digest).to_string(),
            platforms,
            volumes: declared_volumes(&config),
        })
    }

    /// Returns the configuration of an index's image for this machine, from the store if possible.
    /// Returns `None` if there is no such image or it cannot be fetched.
    async fn config_in_index(
        &self,
        remote: &Remote<'_>,
        index: Vec<u8>,
        digest: &str,
    ) -> Option<Vec<u8>> {
        let (store, wanted) = (self.store.clone(), digest.to_owned());
        let stored = blocking(move || {
            let record = store.find_digest(&wanted);
            Ok(record.and_then(|record| store.blob(&record.config)))
        });
        if let Ok(Some(config)) = stored.await {
            return Some(config);
        }
        let fetched = self.select_image(remote, index, digest).await;
        fetched.ok().map(|found| found.config_bytes)
    }

    async fn local_by_digest(
        &self,
        reference: &ImageRef,
        digest: &str,
    ) -> Result<Option<ImageRecord>, ImageError> {
        let (store, digest, whole) = (self.store.clone(), digest.to_owned(), reference.whole());
        blocking(move || {
            let Some(mut record) = store.find_digest(&digest) else {
                return Ok(None);
            };
            if record.reference != whole && store.find(&whole).is_none() {
                // The image is stored under another reference. Store it under this one too, because
                // garbage collection looks up the images to keep by reference.
                record.reference = whole;
                store.put_record(&record)?;
            }
            Ok(Some(record))
        })
        .await
    }

    /// Returns the shared registry client.
    pub(crate) fn registries(&self) -> &Registries {
        &self.registries
    }

    async fn credentials(&self, image: &ImageRef, given: Option<&RegistryAuth>) -> Credentials {
        Credentials::find(&self.helpers, image.registry(), given).await
    }

    /// Fetches the manifest from the first mirror that has the image, or else from the image's own
    /// registry.
    async fn fetch_manifest<'a>(
        &self,
        image: &'a str,
        reference: &'a ImageRef,
        credentials: &'a Credentials,
        machine: &'a Platforms,
        progress: &'a ProgressSender,
    ) -> (Remote<'a>, Result<(Vec<u8>, String), RegistryError>) {
        let remote = |repository| Remote {
            image,
            reference,
            repository,
            helper_error: &credentials.helper_error,
            progress,
            machine,
        };
        for mirror in self.registries.mirrored(reference) {
            let remote = remote(mirror);
            match remote.manifest(None).await {
                Ok(found) => return (remote, Ok(found)),
                Err(error) => {
                    tracing::debug!(image, %error, "cannot fetch the manifest from a mirror")
                }
            }
        }
        let remote = remote(
            self.registries
                .repository(reference, credentials.auth.as_ref()),
        );
        let found = remote.manifest(None).await;
        (remote, found)
    }

    /// Selects the image for this machine from a manifest or a possibly nested index. Prefers the
    /// best variant that the CPU supports. For an entry without a platform, reads the platform from
    /// its configuration.
    async fn select_image(
        &self,
        remote: &Remote<'_>,
        body: Vec<u8>,
        digest: &str,
    ) -> Result<FetchedImage, ImageError> {
        let machine = remote.machine;
        let mut manifest = remote.parse(&body)?;
        let (mut body, mut digest) = (body, digest.to_owned());
        // The index entries still to examine, sorted so that the best platform match is last.
        let mut waiting: Vec<Descriptor> = Vec::new();
        let mut others = BTreeSet::new();
        let mut missing = None;
        // Whether the current manifest needs no platform check, because the user referenced it
        // directly or its index entry matched this machine.
        let mut known = true;
        for _ in 0..MAX_MANIFESTS {
            if let Some(entries) = manifest.manifests.take() {
                let mut fitting = Vec::new();
                for entry in entries {
                    match entry.rank(machine) {
                        Some(rank) => fitting.push((rank, entry)),
                        None => others.extend(entry.platform.map(|platform| platform.to_string())),
                    }
                }
                fitting.sort_by_key(|(rank, _)| *rank);
                waiting.extend(fitting.into_iter().rev().map(|(_, entry)| entry));
            } else {
                match remote.image(manifest, body, digest).await? {
                    Ok(found) if known || found.runs_on(machine) => return Ok(found),
                    Ok(found) => drop(others.insert(found.platform().to_string())),
                    // Skip an entry that is not an image, because indexes also list signatures and
                    // the like.
                    Err(_) if !known => {}
                    Err(reason) => return Err(remote.fail(reason)),
                }
            }
            (manifest, body, digest) = loop {
                let Some(entry) = waiting.pop() else {
                    if let Some(err) = missing {
                        return Err(remote.error(err));
                    }
                    others.remove("unknown/unknown");
                    return Err(remote.platform_mismatch(machine, others));
                };
                if parse_digest(&entry.digest).is_none() {
                    return Err(remote.fail(format!("unsupported digest {:?}", entry.digest)));
                }
                known = entry.platform.is_some();
                match remote.manifest(Some(&entry.digest)).await {
                    Ok((body, digest)) => break (remote.parse(&body)?, body, digest),
                    // Try the next index entry. An index copied from another registry often lists
                    // images that were not copied with it.
                    Err(err @ RegistryError::Missing) => missing = Some(err),
                    Err(err) => return Err(remote.error(err)),
                }
            };
        }
        Err(remote.fail(format!(
            "the index has more than {MAX_MANIFESTS} candidate manifests for this platform"
        )))
    }
}

/// Truncates an error message to 500 bytes, because it may be stored in a task's status.
fn truncated(mut reason: String) -> String {
    if reason.len() > 500 {
        let end = (0..=500)
            .rev()
            .find(|at| reason.is_char_boundary(*at))
            .unwrap_or(0);
        reason.truncate(end);
        reason.push('…');
    }
    reason
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_reasons_are_cut_between_characters() {
        let cut = truncated("ä".repeat(1000));
        assert!(cut.len() < 510 && cut.ends_with('…'));
    }
}
