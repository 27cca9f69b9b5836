//! Pushes an image to its registry, streaming the blobs from the store.

use std::collections::BTreeSet;

use crate::digest::parse_digest;
use crate::document::{Descriptor, Document};
use crate::error::blocking;
use crate::progress::ProgressSender;
use crate::reference::short;
use crate::registry::{RegistryError, Repository};
use crate::repack::Exportable;
use crate::store::{ImageRecord, ImageStore};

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
    ) -> Result<Exportable, String> {
        if let Some(manifest) = store.document(&record.manifest)
            && self.can_complete(store, &manifest).await?
        {
            return Ok(Exportable::stored(store, record));
        }
        let store = store.clone();
        let rebuilt = blocking(move || Exportable::new(&store, record)).await;
        rebuilt.map_err(|err| err.to_string())
    }

    async fn can_complete(&self, store: &ImageStore, manifest: &Document) -> Result<bool, String> {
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
    pub async fn run(&self, image: &Exportable, tag: &str) -> Result<Descriptor, String> {
        let mut documents = image.store.documents(&image.record);
        let index = documents.last().map(|root| root.digest.clone());
        let is_whole = self.has_other_entries(&documents).await?;
        if !is_whole {
            documents.retain(|document| document.digest == image.record.manifest);
        }
        let root = documents.last().ok_or("the image's manifest is missing")?;
        self.put_blobs(&image.store, &documents).await?;
        for document in &documents {
            let name = if document.digest == root.digest {
                tag
            } else {
                &document.digest
            };
            let media_type = document.descriptor().media_type;
            let sent = self
                .repository
                .put_manifest(name, &media_type, &document.bytes);
            sent.await.map_err(error_message)?;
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
    async fn has_other_entries(&self, documents: &[Document]) -> Result<bool, String> {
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
                Err(error) => return Err(error_message(error)),
            }
        }
        Ok(true)
    }

    /// Uploads each blob of `documents` once.
    async fn put_blobs(&self, store: &ImageStore, documents: &[Document]) -> Result<(), String> {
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

    async fn has_blob(&self, blob: &Descriptor) -> Result<bool, String> {
        if parse_digest(&blob.digest).is_none() {
            return Ok(false);
        }
        let has = self.repository.has(&blob.digest).await;
        has.map_err(error_message)
    }

    async fn put_blob(&self, store: &ImageStore, blob: &Descriptor) -> Result<(), String> {
        let file = store.blob_file(&blob.digest);
        let file = file.ok_or_else(|| format!("blob {} is missing", blob.digest))?;
        let sent = self.repository.put_blob(&blob.digest, &file).await;
        sent.map_err(error_message)
    }
}

fn error_message(error: RegistryError) -> String {
    match error {
        // Use Docker's exact wording, because client programs check for it.
        RegistryError::Denied => "denied: requested access to the resource is denied".to_owned(),
        error => error.to_string(),
    }
}
