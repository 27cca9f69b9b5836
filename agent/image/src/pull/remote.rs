//! Fetches and verifies the manifests and configuration of one image, and maps registry errors to
//! image errors.
//!
//! Docker Hub counts each GET of a manifest against a limit, but no HEAD. So a reference is resolved
//! with HEAD, and a document that the node has is not fetched again.

use std::collections::BTreeSet;

use swarm_proto::image::ImageRef;
use swarm_proto::v1::Cause;

use super::arrivals::{Content, Listing};
use super::local::Reusable;
use super::manifest::{Descriptor, FetchedImage, Manifest, ManifestError, parse_manifest};
use super::peers::Peers;
use super::{Puller, truncated};
use crate::credential_helper::Credentials;
use crate::digest::{digest_of, parse_digest};
use crate::error::{ImageError, blocking};
use crate::platform::Platforms;
use crate::progress::ProgressSender;
use crate::reference::repository_of;
use crate::registry::{MANIFEST_MAX, Patience, RegistryError, Repository};

/// The parameters of one pull.
#[derive(Clone, Copy)]
pub(super) struct Pull<'a> {
    /// The image reference as the user wrote it.
    pub image: &'a str,
    pub reference: &'a ImageRef,
    pub credentials: &'a Credentials,
    /// The destination of progress messages.
    pub progress: &'a ProgressSender,
    /// The platforms to pull for.
    pub machine: &'a Platforms,
    pub patience: Patience,
    pub peers: &'a Peers,
    pub reusable: &'a Reusable,
}

/// A pull at one registry or mirror.
pub(super) struct Remote<'a> {
    puller: &'a Puller,
    pub pull: Pull<'a>,
    pub repository: Repository<'a>,
    /// The blobs that other nodes can read meanwhile.
    pub listing: Listing<'a>,
}

impl<'a> Remote<'a> {
    pub(super) fn new(puller: &'a Puller, pull: Pull<'a>, repository: Repository<'a>) -> Self {
        Self {
            puller,
            pull,
            repository,
            listing: puller.arrivals.of(pull.image),
        }
    }

    /// Returns the manifest or index that the reference names, and its verified digest. Always asks
    /// the registry if there is one, so success shows that the credentials give access to the image.
    pub(super) async fn root(&self) -> Result<(Vec<u8>, String), RegistryError> {
        let pin = self.pull.reference.digest();
        let which = pin.or(self.pull.reference.tag()).unwrap_or("latest");
        let looked_up = if self.pull.peers.are_only_source {
            Ok(Some(which.to_owned()))
        } else {
            self.repository.manifest_digest(which).await
        };
        let announced = match looked_up {
            Ok(announced) => pin.map(str::to_owned).or(announced),
            Err(error) if error.is_outage() => return Err(error),
            Err(error @ RegistryError::RedirectLoop) => return Err(error),
            // Some registries reject HEAD, with any status. A failed GET also has the reason.
            Err(_) => None,
        };
        let fetch = self.repository.manifest(which);
        let body = match announced {
            Some(digest) => self.document(&digest, fetch).await?,
            None => self.remember(fetch.await?),
        };
        let digest = verified(&body, pin)?;
        self.share(&digest, &body);
        Ok((body, digest))
    }

    /// Returns the manifest with this digest, which an index lists.
    pub(super) async fn manifest(&self, digest: &str) -> Result<Vec<u8>, RegistryError> {
        let fetch = self.repository.manifest(digest);
        let body = self.document(digest, fetch).await?;
        verified(&body, Some(digest))?;
        self.share(digest, &body);
        Ok(body)
    }

    pub(super) async fn config(&self, blob: &Descriptor) -> Result<Vec<u8>, ImageError> {
        if parse_digest(&blob.digest).is_none() || blob.size > MANIFEST_MAX as u64 {
            return Err(self.fail(format!(
                "image configuration {} is too large or has an unsupported digest",
                blob.digest
            )));
        }
        let fetch = self.repository.small_blob(&blob.digest);
        let bytes = self.document(&blob.digest, fetch).await;
        let bytes = bytes.map_err(|err| self.error(err))?;
        if digest_of(&bytes) != blob.digest {
            return Err(self.fail(format!(
                "digest mismatch in image configuration {}",
                blob.digest
            )));
        }
        self.share(&blob.digest, &bytes);
        Ok(bytes)
    }

    /// Lets the nodes that wait for this pull read a verified document, so that they can begin with its layers.
    fn share(&self, digest: &str, document: &[u8]) {
        self.listing
            .add(digest, Content::Document(document.to_vec().into()));
    }

    /// Returns this or another node's copy of a document, or else the unverified result of `fetch`.
    async fn document(
        &self,
        digest: &str,
        fetch: impl Future<Output = Result<Vec<u8>, RegistryError>>,
    ) -> Result<Vec<u8>, RegistryError> {
        let key = self.key(digest);
        // A pull that is in a hurry does not queue behind one that may pause for long.
        let queue = format!("{key} {:?}", self.repository.patience());
        let _fetching = self.puller.locks.lock(&queue).await;
        let Pull { image, peers, .. } = self.pull;
        if let Some(bytes) = self
            .puller
            .documents
            .get(&key)
            .filter(|_| !peers.are_only_source)
        {
            return Ok(bytes);
        }
        if self.pull.reusable.contains(digest) {
            let (store, digest) = (self.puller.store.clone(), digest.to_owned());
            if let Ok(Some(bytes)) = blocking(move || Ok(store.blob(&digest))).await {
                return Ok(bytes);
            }
        }
        let timeout = self.puller.limits.registry_timeout;
        match peers.document(image, digest, timeout).await {
            Ok(bytes) => Ok(bytes),
            Err(error) if peers.are_only_source => Err(RegistryError::Unusable(error.to_string())),
            Err(_) => Ok(self.remember(fetch.await?)),
        }
    }

    fn remember(&self, bytes: Vec<u8>) -> Vec<u8> {
        let key = self.key(&digest_of(&bytes));
        self.puller.documents.insert(key, &bytes);
        bytes
    }

    fn key(&self, digest: &str) -> String {
        format!("{}@{digest}", repository_of(&self.pull.reference.whole()))
    }

    pub(super) fn parse(&self, body: &[u8]) -> Result<Manifest, ImageError> {
        parse_manifest(body).map_err(|error| self.fail(error.to_string()))
    }

    /// Fetches the image configuration for `manifest`. The outer error is a failed fetch; the inner
    /// error explains why the manifest does not describe a valid image.
    pub(super) async fn image(
        &self,
        manifest: Manifest,
        bytes: Vec<u8>,
        digest: String,
    ) -> Result<Result<FetchedImage, ManifestError>, ImageError> {
        let (Some(config), Some(layers)) = (manifest.config, manifest.layers) else {
            return Ok(Err(ManifestError::NotAnImage));
        };
        let config_bytes = self.config(&config).await?;
        Ok(match serde_json::from_slice(&config_bytes) {
            Ok(image) => Ok(FetchedImage {
                digest,
                bytes,
                layers,
                config: config.digest,
                config_bytes,
                image,
                indexes: Vec::new(),
            }),
            Err(err) => Err(ManifestError::DamagedConfig(err)),
        })
    }

    pub(super) fn platform_mismatch(
        &self,
        machine: &Platforms,
        others: BTreeSet<String>,
    ) -> ImageError {
        let others: Vec<String> = others.into_iter().collect();
        let others = match others.as_slice() {
            [] => String::new(),
            some => format!(", only for {}", some.join(", ")),
        };
        ImageError::Invalid(truncated(format!(
            "image {} is not available for linux/{}{others}",
            self.pull.image,
            machine.architecture()
        )))
    }

    pub(super) fn fail(&self, reason: String) -> ImageError {
        if self.pull.peers.are_only_source {
            self.fail_with(Cause::PushedImageUnavailable, reason)
        } else {
            self.fail_with(Cause::Other, reason)
        }
    }

    fn fail_with(&self, cause: Cause, reason: String) -> ImageError {
        let image = self.pull.image.to_owned();
        ImageError::Pull {
            image,
            reason,
            cause,
        }
    }

    pub(super) fn error(&self, err: RegistryError) -> ImageError {
        match err {
            RegistryError::Missing => ImageError::NoSuchImage {
                image: self.pull.image.to_owned(),
            },
            RegistryError::Denied => {
                let remedy = match self.pull.credentials.helper_error.as_str() {
                    "" => "log in, or use --with-registry-auth",
                    error => error,
                };
                let registry = self.pull.reference.registry();
                let reason = format!("registry {registry} refuses access: {remedy}");
                self.fail_with(Cause::RegistryDenied, truncated(reason))
            }
            other => self.fail(truncated(other.to_string())),
        }
    }
}

/// Returns the digest of a manifest, which must equal `expected` if that is given.
fn verified(body: &[u8], expected: Option<&str>) -> Result<String, RegistryError> {
    let digest = digest_of(body);
    match expected {
        Some(expected) if expected != digest => Err(RegistryError::Unusable(format!(
            "digest mismatch: the manifest has digest {digest}, expected {expected}"
        ))),
        _ => Ok(digest),
    }
}
