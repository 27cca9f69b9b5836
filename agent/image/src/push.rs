//! Pushes an image to its registry, streaming the blobs from the store.

use std::collections::BTreeSet;

use crate::digest::parse_digest;
use crate::document::{Descriptor, Document};
use crate::error::{ImageError, blocking};
use crate::exportable::Exportable;
use crate::progress::ProgressSender;
use crate::reference::short;
use crate::registry::{RegistryError, Repository};
use crate::store::{ImageRecord, ImageStore};

/// Why a push has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PushError {
    /// Has Docker's exact wording, because client programs check for it.
    #[error("denied: requested access to the resource is denied")]
    Denied,
    #[error(transparent)]
    Registry(RegistryError),
    #[error(transparent)]
    Store(#[from] ImageError),
    #[error("the image's manifest is missing")]
    MissingManifest,
    #[error("blob {0} is missing")]
    MissingBlob(String),
}

impl From<RegistryError> for PushError {
    fn from(error: RegistryError) -> Self {
        match error {
            RegistryError::Denied => Self::Denied,
            error => Self::Registry(error),
        }
    }
}

/// The upload of one image to one repository.
pub(crate) struct Push<'a> {
    pub repository: &'a Repository<'a>,
    pub progress: &'a ProgressSender,
}

impl Push<'_> {
    /// Returns the image with the blobs to push. Rebuilds them if one is neither in the store nor
    /// in the registry.
    pub async fn prepare(
        &self,
        store: &ImageStore,
        record: ImageRecord,
    ) -> Result<Exportable, PushError> {
        if let Some(manifest) = store.document(&record.manifest)
            && self.can_complete(store, &manifest).await?
        {
            return Ok(Exportable::stored(store, record));
        }
        let store = store.clone();
        Ok(blocking(move || Exportable::new(&store, record)).await?)
    }

    async fn can_complete(
        &self,
        store: &ImageStore,
        manifest: &Document,
    ) -> Result<bool, PushError> {
        for blob in manifest.blobs() {
            if store.blob_file(&blob.digest).is_none() && !self.has_blob(blob).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Pushes the image as `tag`, and returns the descriptor that the tag then has.
    ///
    /// Like Docker with the containerd store, pushes the image's index if each of its entries is in
    /// the store or in the registry, and otherwise only the image's own manifest.
    pub async fn run(&self, image: &Exportable, tag: &str) -> Result<Descriptor, PushError> {
        let mut documents = image.store.documents(&image.record);
        let index = documents.last().map(|root| root.digest.clone());
        let is_whole = self.has_other_entries(&documents).await?;
        if !is_whole {
            documents.retain(|document| document.digest == image.record.manifest);
        }
        let root = documents.last().ok_or(PushError::MissingManifest)?;
        self.put_blobs(&image.store, &documents).await?;
        for document in &documents {
            let name = if document.digest == root.digest {
                tag
            } else {
                &document.digest
            };
            let media_type = document.descriptor().media_type;
            self.repository
                .put_manifest(name, &media_type, &document.bytes)
                .await?;
        }
        if let Some(index) = index.filter(|_| !is_whole) {
            let note = format!(
                "Not all platforms of {index} are on this node or in the registry, so only this node's platform was pushed"
            );
            self.progress.status("", &note).await;
        }
        Ok(root.descriptor())
    }

    /// Returns whether the registry has every index entry that is not among `documents`.
    async fn has_other_entries(&self, documents: &[Document]) -> Result<bool, PushError> {
        let entries = documents.iter().flat_map(|index| &index.manifests);
        let mut others: BTreeSet<&String> = entries.map(|entry| &entry.digest).collect();
        for document in documents {
            others.remove(&document.digest);
        }
        for digest in others {
            if parse_digest(digest).is_none() {
                return Ok(false);
            }
            match self.repository.manifest(digest).await {
                Ok(_) => {}
                Err(RegistryError::Missing) => return Ok(false),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(true)
    }

    /// Uploads each blob of `documents` once.
    async fn put_blobs(&self, store: &ImageStore, documents: &[Document]) -> Result<(), PushError> {
        let mut seen = BTreeSet::new();
        let mut layers: Vec<&Descriptor> = documents.iter().flat_map(|it| &it.layers).collect();
        layers.retain(|layer| seen.insert(layer.digest.clone()));
        for layer in &layers {
            let id = short(&layer.digest);
            self.progress.status(id, "Preparing").await;
        }
        for layer in layers {
            let id = short(&layer.digest);
            if self.has_blob(layer).await? {
                self.progress.status(id, "Layer already exists").await;
                continue;
            }
            self.progress.bytes(id, "Pushing", 0, layer.size);
            self.put_blob(store, layer).await?;
            self.progress.status(id, "Pushed").await;
        }
        for document in documents {
            if let Some(config) = &document.config
                && !self.has_blob(config).await?
            {
                self.put_blob(store, config).await?;
            }
        }
        Ok(())
    }

    async fn has_blob(&self, blob: &Descriptor) -> Result<bool, PushError> {
        if parse_digest(&blob.digest).is_none() {
            return Ok(false);
        }
        Ok(self.repository.has(&blob.digest).await?)
    }

    async fn put_blob(&self, store: &ImageStore, blob: &Descriptor) -> Result<(), PushError> {
        let file = store.blob_file(&blob.digest);
        let file = file.ok_or_else(|| PushError::MissingBlob(blob.digest.clone()))?;
        Ok(self.repository.put_blob(&blob.digest, &file).await?)
    }
}
