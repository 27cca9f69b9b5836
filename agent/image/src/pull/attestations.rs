//! Fetches the attestations that builders list in an index beside the image.
//!
//! An index can be pushed to another repository only with all its entries. So without them, even a
//! single-platform image would get another digest there.

use std::collections::BTreeSet;
use std::fs;

use super::Puller;
use super::download::write_error;
use super::manifest::{Descriptor, FetchedImage};
use super::part::Part;
use super::remote::Remote;
use crate::digest::{digest_of, parse_digest};
use crate::error::{ImageError, blocking};
use crate::reference::short;

/// Maximum number of attestations of one image, and of blobs in each.
const ATTESTATIONS_MAX: usize = 32;

impl Puller {
    /// Stores the blobs of the image's attestations, and returns their manifests. Fetches none if
    /// the index has other platforms too: it would stay incomplete, and each request counts as a
    /// pull.
    pub(super) async fn fetch_attestations(
        &self,
        remote: &Remote<'_>,
        image: &FetchedImage,
    ) -> Result<Vec<Vec<u8>>, ImageError> {
        let mut known: BTreeSet<String> = image.indexes.iter().map(|it| digest_of(it)).collect();
        known.insert(image.digest.clone());
        let mut others = Vec::new();
        for index in &image.indexes {
            others.extend(remote.parse(index)?.manifests.unwrap_or_default());
        }
        others.retain(|entry| known.insert(entry.digest.clone()));
        if others.len() > ATTESTATIONS_MAX || !others.iter().all(Descriptor::is_attestation) {
            return Ok(Vec::new());
        }
        let mut manifests = Vec::new();
        for entry in others {
            self.check(remote, &entry)?;
            let bytes = remote.manifest(&entry.digest).await;
            let bytes = bytes.map_err(|err| remote.error(err))?;
            let manifest = remote.parse(&bytes)?;
            let blobs = manifest.layers.iter().flatten().chain(&manifest.config);
            let blobs: Vec<&Descriptor> = blobs.take(ATTESTATIONS_MAX).collect();
            for blob in blobs {
                self.fetch_blob(remote, blob).await?;
            }
            manifests.push(bytes);
        }
        Ok(manifests)
    }

    fn check(&self, remote: &Remote<'_>, content: &Descriptor) -> Result<(), ImageError> {
        if parse_digest(&content.digest).is_some() && content.size <= self.limits.layer_bytes {
            Ok(())
        } else {
            Err(remote.fail(format!(
                "attestation {:?} is too large or has an unsupported digest",
                content.digest
            )))
        }
    }

    async fn fetch_blob(&self, remote: &Remote<'_>, blob: &Descriptor) -> Result<(), ImageError> {
        self.check(remote, blob)?;
        let guard = self.locks.lock(&blob.digest).await;
        if self.store.blob_file(&blob.digest).is_some() {
            return Ok(());
        }
        let part = self.store.download(&blob.digest, &blob.digest);
        let opened = Part::open(&part, blob.size).await;
        let opened = opened.map_err(|err| write_error(&part, &err))?;
        self.download(remote, blob, opened).await?;
        let progress = remote.pull.progress;
        progress
            .status(short(&blob.digest), "Download complete")
            .await;
        let (store, digest) = (self.store.clone(), blob.digest.clone());
        blocking(move || {
            let _guard = guard;
            store.link_content(&digest, &part)?;
            fs::remove_file(part)
        })
        .await
    }
}
