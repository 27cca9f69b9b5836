//! The content of images as it was received: layer blobs, manifests and indexes. `save` and `push`
//! send these bytes, so an image keeps its digests.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::{ImageRecord, ImageStore, at, sync_dir};
use crate::digest::{digest_of, parse_digest};
use crate::document::{Document, walk};

impl ImageRecord {
    /// Returns the digests of the image's manifests and indexes.
    fn documents(&self) -> impl Iterator<Item = &String> {
        let all = [&self.manifest, &self.index].into_iter();
        all.chain(&self.attached).filter(|it| !it.is_empty())
    }

    /// Records that the image has the manifest `manifest`, which is one of `documents`. The last
    /// document leads to all the others.
    pub(crate) fn set_origin(&mut self, manifest: &str, documents: &[Document]) {
        let mut others: Vec<String> = documents.iter().map(|it| it.digest.clone()).collect();
        others.retain(|digest| digest != manifest);
        self.digests = vec![manifest.to_owned()];
        self.digests.extend(others.last().cloned());
        manifest.clone_into(&mut self.manifest);
        self.index = others.pop().unwrap_or_default();
        self.attached = others;
    }

    /// Takes the manifest and index of `other`, which is a record of the same image.
    pub(crate) fn copy_origin(&mut self, other: &Self) {
        self.manifest.clone_from(&other.manifest);
        self.index.clone_from(&other.index);
        self.attached.clone_from(&other.attached);
    }
}

impl ImageStore {
    pub(super) fn content_path(&self, digest: &str) -> Option<PathBuf> {
        Some(self.root.join("content").join(parse_digest(digest)?))
    }

    /// Returns the path of a stored blob of any kind.
    pub(crate) fn blob_file(&self, digest: &str) -> Option<PathBuf> {
        let paths = [self.blob_path(digest)?, self.content_path(digest)?];
        paths.into_iter().find(|path| path.is_file())
    }

    /// Opens the blob `digest`, or else its partial download.
    pub(crate) fn open_arrived(&self, digest: &str) -> Option<File> {
        let hex = parse_digest(digest)?;
        let stored = || File::open(self.blob_file(digest)?).ok();
        let partial = || {
            let mut all = fs::read_dir(self.root.join("downloads")).ok()?.flatten();
            let found = all.find(|it| it.file_name().to_string_lossy().starts_with(hex))?;
            File::open(found.path()).ok()
        };
        // The download may complete in between.
        stored().or_else(partial).or_else(stored)
    }

    /// Adds `file` as the blob `digest`, by a hard link. The file must be inside the store, and the
    /// caller must have verified its digest.
    pub(crate) fn link_content(&self, digest: &str, file: &Path) -> io::Result<()> {
        let path = self.content_path(digest);
        let path = path.ok_or(io::ErrorKind::InvalidInput)?;
        let link = || {
            File::open(file)?.sync_all()?;
            match fs::hard_link(file, &path) {
                Err(err) if err.kind() != io::ErrorKind::AlreadyExists => Err(err),
                _ => sync_dir(&self.root.join("content")),
            }
        };
        link().map_err(|err| at(&path, err))
    }

    /// Stores an index, or a manifest that an index leads to.
    pub(crate) fn put_content(&self, bytes: &[u8]) -> io::Result<()> {
        let path = self.content_path(&digest_of(bytes));
        self.put(&path.ok_or(io::ErrorKind::InvalidInput)?, bytes)
    }

    /// Removes a damaged blob, so that the next pull or load replaces it.
    pub(crate) fn discard_content(&self, digest: &str) {
        if let Some(path) = self.content_path(digest) {
            let _ = fs::remove_file(path);
        }
    }

    /// Reads a manifest or an index.
    pub(crate) fn document(&self, digest: &str) -> Option<Document> {
        Document::parse(self.blob(digest)?).ok()
    }

    /// Returns whether the image's manifest and all its blobs are present. They are not if an older
    /// release stored the image.
    pub(crate) fn has_content(&self, record: &ImageRecord) -> bool {
        let manifest = self.document(&record.manifest);
        manifest.is_some_and(|manifest| self.has_blobs(&manifest))
    }

    /// Returns whether `digest` is one of the image's documents, its configuration or a layer.
    pub(crate) fn is_part(&self, record: &ImageRecord, digest: &str) -> bool {
        let manifest = self.document(&record.manifest).unwrap_or_default();
        let blobs = manifest.blobs().map(|blob| &blob.digest);
        record.documents().chain(blobs).any(|part| part == digest)
    }

    fn has_blobs(&self, document: &Document) -> bool {
        let mut blobs = document.blobs();
        blobs.all(|blob| self.blob_file(&blob.digest).is_some())
    }

    /// Returns the image's manifest, and its index with the other entries whose blobs are present.
    /// An index follows its entries, so the last document identifies the whole image.
    pub(crate) fn documents(&self, record: &ImageRecord) -> Vec<Document> {
        let listed: BTreeSet<&str> = record.documents().map(String::as_str).collect();
        let all = walk(&record.index, |digest| {
            let document = self.document(listed.get(digest)?)?;
            (digest == record.manifest || self.has_blobs(&document)).then_some(document)
        });
        if all.iter().any(|it| it.digest == record.manifest) {
            all
        } else {
            self.document(&record.manifest).into_iter().collect()
        }
    }

    /// Returns the digests of all blobs that belong to the image, whether or not they are present.
    pub(super) fn blobs_of(&self, record: &ImageRecord) -> io::Result<BTreeSet<String>> {
        let mut digests = BTreeSet::from([record.config.clone()]);
        for digest in record.documents() {
            digests.insert(digest.clone());
            let Some(path) = self.blob_file(digest) else {
                continue;
            };
            // Fail on a read error, or garbage collection would delete the manifest's blobs.
            let bytes = fs::read(&path).map_err(|err| at(&path, err))?;
            let document = Document::parse(bytes).unwrap_or_default();
            digests.extend(document.blobs().map(|blob| blob.digest.clone()));
        }
        Ok(digests)
    }

    /// Returns the size in bytes of each file that the image has in `content`, by digest.
    pub(crate) fn content_sizes(&self, record: &ImageRecord) -> io::Result<BTreeMap<String, u64>> {
        let sized = self.blobs_of(record)?.into_iter().filter_map(|digest| {
            let size = fs::metadata(self.content_path(&digest)?).ok()?.len();
            Some((digest, size))
        });
        Ok(sized.collect())
    }
}
