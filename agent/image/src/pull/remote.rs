//! Fetches and verifies the manifests and configuration of one image, and maps registry errors to
//! image errors.

use std::collections::BTreeSet;

use swarm_proto::image::ImageRef;

use super::manifest::{Descriptor, FetchedImage, Manifest, parse_manifest};
use super::truncated;
use crate::error::ImageError;
use crate::platform::Platforms;
use crate::progress::ProgressSender;
use crate::registry::{MANIFEST_MAX, RegistryError, Repository};
use crate::store::{digest_of, parse_digest};

/// The connection to a registry or mirror for pulling one image.
pub(super) struct Remote<'a> {
    /// The image reference as the user wrote it.
    pub image: &'a str,
    pub reference: &'a ImageRef,
    pub repository: Repository<'a>,
    /// The credential helper's error message; empty if there was no error.
    pub helper_error: &'a str,
    /// The destination of progress messages.
    pub progress: &'a ProgressSender,
    /// The platforms to pull for.
    pub machine: &'a Platforms,
}

impl Remote<'_> {
    /// Fetches the manifest with the given digest or, if `digest` is `None`, the manifest that the
    /// image reference names. Returns the manifest and its verified digest.
    pub(super) async fn manifest(
        &self,
        digest: Option<&str>,
    ) -> Result<(Vec<u8>, String), RegistryError> {
        let wanted = digest.or(self.reference.digest());
        let which = wanted.or(self.reference.tag()).unwrap_or("latest");
        let body = self.repository.manifest(which).await?;
        let digest = digest_of(&body);
        if let Some(wanted) = wanted
            && wanted != digest
        {
            return Err(RegistryError::Unusable(format!(
                "digest mismatch: the manifest has digest {digest}, expected {wanted}"
            )));
        }
        Ok((body, digest))
    }

    pub(super) fn parse(&self, body: &[u8]) -> Result<Manifest, ImageError> {
        parse_manifest(body).map_err(|reason| self.fail(reason))
    }

    pub(super) async fn small_blob(&self, blob: &Descriptor) -> Result<Vec<u8>, ImageError> {
        if parse_digest(&blob.digest).is_none() || blob.size > MANIFEST_MAX as u64 {
            return Err(self.fail(format!(
                "image configuration {} is too large or has an unsupported digest",
                blob.digest
            )));
        }
        let bytes = self.repository.small_blob(&blob.digest).await;
        let bytes = bytes.map_err(|err| self.error(err))?;
        if digest_of(&bytes) != blob.digest {
            return Err(self.fail(format!(
                "digest mismatch in image configuration {}",
                blob.digest
            )));
        }
        Ok(bytes)
    }

    /// Fetches the image configuration for `manifest`. The outer error is a failed fetch; the inner
    /// error explains why the manifest does not describe a valid image.
    pub(super) async fn image(
        &self,
        manifest: Manifest,
        bytes: Vec<u8>,
        digest: String,
    ) -> Result<Result<FetchedImage, String>, ImageError> {
        let (Some(config), Some(layers)) = (manifest.config, manifest.layers) else {
            return Ok(Err("the manifest does not describe an image".to_owned()));
        };
        let config_bytes = self.small_blob(&config).await?;
        Ok(match serde_json::from_slice(&config_bytes) {
            Ok(image) => Ok(FetchedImage {
                digest,
                bytes,
                layers,
                config: config.digest,
                config_bytes,
                image,
            }),
            Err(err) => Err(format!("damaged image configuration: {err}")),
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
            self.image,
            machine.architecture()
        )))
    }

    pub(super) fn fail(&self, reason: String) -> ImageError {
        ImageError::Pull {
            image: self.image.to_owned(),
            reason,
        }
    }

    pub(super) fn error(&self, err: RegistryError) -> ImageError {
        let reason = match err {
            RegistryError::Missing => {
                let image = self.image.to_owned();
                return ImageError::NoSuchImage { image };
            }
            RegistryError::Denied if !self.helper_error.is_empty() => format!(
                "registry {} refuses access: {}",
                self.reference.registry(),
                self.helper_error
            ),
            RegistryError::Denied => format!(
                "registry {} refuses access: log in, or use --with-registry-auth",
                self.reference.registry()
            ),
            RegistryError::Unreachable(reason) | RegistryError::Unusable(reason) => reason,
        };
        self.fail(truncated(reason))
    }
}
