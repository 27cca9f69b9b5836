//! Writes images to an archive that is both a `docker save` archive and an OCI layout.
//!
//! Blobs, manifests and indexes are written as they were received, so all digests stay the same.
//! All functions block.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};

use serde::Serialize;
use serde_json::json;
use swarm_proto::image::ImageRef;
use swarm_sys::pack::Packer;

use crate::archive::{Compression, decompress};
use crate::digest;
use crate::document::{Descriptor, NAME_ANNOTATION, OCI_INDEX, TAG_ANNOTATION, layout_path};
use crate::exportable::Exportable;
use crate::reference::familiar;
use crate::store::ImageStore;

/// An entry of `manifest.json`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    repo_tags: Vec<String>,
    layers: Vec<String>,
}

/// An archive that is being written.
pub(crate) struct ArchiveWriter<W> {
    archive: Packer<W>,
    /// The digests of the blobs in the archive.
    written: BTreeSet<String>,
    docker: Vec<DockerImage>,
    /// The entries of `index.json`.
    oci: Vec<Descriptor>,
}

impl<W: Write> ArchiveWriter<W> {
    pub fn new(archive: Packer<W>) -> Self {
        Self {
            archive,
            written: BTreeSet::new(),
            docker: Vec::new(),
            oci: Vec::new(),
        }
    }

    /// Adds an image under `names`, which may be empty.
    pub fn add(&mut self, image: &Exportable, names: &[ImageRef]) -> io::Result<()> {
        let (store, record) = (&image.store, &image.record);
        let documents = store.documents(record);
        let manifest = documents.iter().find(|it| it.digest == record.manifest);
        let (manifest, root) = manifest
            .zip(documents.last())
            .ok_or(io::ErrorKind::NotFound)?;
        for document in &documents {
            for blob in document.blobs() {
                self.add_blob(store, &blob.digest)?;
            }
            self.add_blob(store, &document.digest)?;
        }
        let entries = names.iter().map(|name| named(root.descriptor(), name));
        let untagged = names.is_empty().then(|| root.descriptor());
        for entry in entries.chain(untagged) {
            if !self.oci.contains(&entry) {
                self.oci.push(entry);
            }
        }

        let config = layout_path(&record.config);
        let known = self.docker.iter().position(|it| it.config == config);
        let position = known.unwrap_or(self.docker.len());
        if known.is_none() {
            let layers = manifest.layers.iter();
            let layers = layers.map(|layer| self.docker_layer(store, &layer.digest));
            let layers = layers.collect::<io::Result<_>>()?;
            self.docker.push(DockerImage {
                config,
                repo_tags: Vec::new(),
                layers,
            });
        }
        let tags = &mut self.docker[position].repo_tags;
        // Docker rejects a digest in `RepoTags`.
        for name in names.iter().filter(|name| name.digest().is_none()) {
            let tag = familiar(&name.whole()).to_owned();
            if !tags.contains(&tag) {
                tags.push(tag);
            }
        }
        Ok(())
    }

    /// Writes the lists of images and ends the archive.
    pub fn finish(mut self) -> io::Result<()> {
        let index = json!({ "schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": self.oci });
        let archive = &mut self.archive;
        archive.file("index.json", index.to_string().as_bytes())?;
        archive.file("manifest.json", &serde_json::to_vec(&self.docker)?)?;
        archive.file("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
        self.archive.finish()?.flush()
    }

    /// Copies a blob into the archive, unless it is there already, and verifies it on the way.
    fn add_blob(&mut self, store: &ImageStore, digest: &str) -> io::Result<()> {
        if !self.written.insert(digest.to_owned()) {
            return Ok(());
        }
        let file = open(store, digest)?;
        let size = file.metadata()?.len();
        self.archive.stream(&layout_path(digest), size, |to| {
            if digest::copy(file, to, size)?.0 == digest {
                return Ok(());
            }
            store.discard_content(digest);
            Err(io::Error::other(format!(
                "the stored blob {digest} is damaged: pull or load the image again"
            )))
        })
    }

    /// Returns the path of a layer for `manifest.json`. Docker before 23 cannot read zstd, so this
    /// adds an uncompressed copy of such a layer.
    fn docker_layer(&mut self, store: &ImageStore, digest: &str) -> io::Result<String> {
        if Compression::of_file(open(store, digest)?)? != Compression::Zstd {
            return Ok(layout_path(digest));
        }
        // Decompress twice, because the tar header needs the digest and the size.
        let plain = || decompress(open(store, digest)?);
        let (diff_id, size) = digest::copy(plain()?, io::sink(), u64::MAX)?;
        let path = layout_path(&diff_id);
        if self.written.insert(diff_id) {
            let write = |to: &mut W| digest::copy(plain()?, to, size).map(drop);
            self.archive.stream(&path, size, write)?;
        }
        Ok(path)
    }
}

fn open(store: &ImageStore, digest: &str) -> io::Result<File> {
    let path = store.blob_file(digest);
    File::open(path.ok_or_else(|| io::Error::other(format!("blob {digest} is missing")))?)
}

/// Annotates an entry of `index.json` with the image's name.
fn named(mut entry: Descriptor, name: &ImageRef) -> Descriptor {
    let annotations = &mut entry.annotations;
    annotations.insert(NAME_ANNOTATION.to_owned(), name.whole());
    if let Some(tag) = name.tag() {
        annotations.insert(TAG_ANNOTATION.to_owned(), tag.to_owned());
    }
    entry
}
