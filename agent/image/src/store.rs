//! The on-disk image store: blobs, unpacked layers, and the map from references to images.
//!
//! ```text
//! blobs/sha256/HEX      manifests and configurations, as the registry sent them
//! content/HEX           layer blobs and indexes, as they were received; apart from `blobs`,
//!                       because older releases delete what they do not know there
//! layers/ID/            one unpacked layer: `fs` (its files), `diff-id` (its full digest),
//!                       `borrowed` (its implicit entries, if any); or a supplement layer
//! images/HEX.json       one per reference: an `ImageRecord`; its mtime is the last pull or use
//! reserved.json         the references of the images that the node keeps for its cluster
//! downloads/HEX.part    a partial layer download; resumed or garbage-collected
//! tmp/                  temporary files; emptied at start-up
//! ```
//!
//! Everything is created under `tmp`, synced and renamed, so anything with its final name is
//! complete. Layers are identified by the digest of their contents rather than by chain ID, because
//! overlayfs layers do not depend on the layers below. Entries that do depend on lower layers
//! (implicit entries) are corrected by an extra top layer, the supplement (`implicit.rs`). Only
//! root may enter the store, because layers contain setuid programs and device files. All functions
//! block, and none uses the network. Errors include the path.

mod content;
mod sweep;
pub(crate) mod sync;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use swarm_image_format::MAX_JSON;
use swarm_space::spare;
use swarm_sys::tree;
use swarm_sys::tree::remove_tree;

use crate::access::ImageAccess;
use crate::config::ImageConfig;
use crate::digest::{digest_of, parse_digest};
use crate::error::ImageError;
use crate::implicit::{self, ImplicitEntries, Layer};

/// Maximum number of lower directories in an overlayfs mount.
pub(crate) const MAX_LAYERS: usize = 500;
/// Length of a layer's directory name, which is a prefix of its digest. The full digest is stored
/// in the directory and checked on lookup.
const LAYER_NAME: usize = 26;
/// Maximum total size of the [`IMPLICIT_FILE`] files of one image's layers, in bytes.
const IMPLICIT_MAX: u64 = 128 << 20;
/// Name of the file that lists the entries of a layer that depend on lower layers.
const IMPLICIT_FILE: &str = "borrowed";
const RESERVED_FILE: &str = "reserved.json";

/// The image that a reference resolves to on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// The fully qualified reference: registry, repository, tag and digest.
    pub reference: String,
    /// The digests of the image's manifest and of the index that listed it.
    pub digests: Vec<String>,
    /// Digest of the image's manifest.
    pub manifest: String,
    /// Digest of the index that listed the manifest; empty if there was none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub index: String,
    /// Digests of the other documents that came with the index: nested indexes, and the manifests
    /// of other platforms and of attestations.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attached: Vec<String>,
    /// Digest of the image's configuration.
    pub config: String,
    /// Digests of the unpacked layers, lowest first, without duplicates. May end with a generated
    /// layer that corrects directory ownership and cross-layer hard links (see `implicit.rs`).
    pub layers: Vec<String>,
    /// Whether a user has pulled, loaded or tagged the image, which exempts it from garbage
    /// collection.
    #[serde(default)]
    pub kept: bool,
    /// Who is known to have access to the image at its registry.
    #[serde(default, skip_serializing_if = "ImageAccess::is_unknown")]
    pub access: ImageAccess,
    /// When a user last gave the image a tag, under this reference or another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_tagged: Option<SystemTime>,
}

/// The directories that hold a node's images.
#[derive(Clone, Debug)]
pub struct ImageStore {
    root: PathBuf,
}

/// The temporary directory of a layer that is being written.
pub(crate) struct NewLayer {
    pub dir: PathBuf,
    /// Opened before the first write. `syncfs` reports an error that another sync has already
    /// reported only through a descriptor that is older than the error.
    handle: File,
}

impl ImageStore {
    /// Creates the directories and starts deleting temporary files left by an earlier process.
    pub(crate) fn open(root: &Path) -> io::Result<Self> {
        let store = Self {
            root: root.to_owned(),
        };
        let leftovers = fs::read_dir(root.join("tmp"))
            .into_iter()
            .flatten()
            .flatten();
        swarm_sys::deletion::start(leftovers.map(|entry| entry.path()).collect());
        for dir in [
            "blobs/sha256",
            "content",
            "layers",
            "images",
            "downloads",
            "tmp",
        ] {
            let dir = root.join(dir);
            fs::create_dir_all(&dir).map_err(|err| at(&dir, err))?;
        }
        // Restrict the store to root, because a host user may have the same UID as the owner of an
        // image's files. Containers are unaffected: they access the layers through a mount.
        set_mode(root, 0o700)?;
        Ok(store)
    }

    /// Returns the directory that holds the unpacked layers.
    pub fn layers_dir(&self) -> PathBuf {
        self.root.join("layers")
    }

    /// Returns the layer's directory name under [`Self::layers_dir`].
    pub fn layer_name(diff_id: &str) -> &str {
        let hex = diff_id.strip_prefix("sha256:").unwrap_or(diff_id);
        &hex[..hex.len().min(LAYER_NAME)]
    }

    pub(crate) fn has_layer(&self, diff_id: &str) -> bool {
        let dir = self.layers_dir().join(Self::layer_name(diff_id));
        fs::read_to_string(dir.join("diff-id")).is_ok_and(|full| full == diff_id)
    }

    /// Creates an empty temporary directory for a layer. [`Self::commit_layer`] gives it its final
    /// name.
    pub(crate) fn new_layer(&self) -> io::Result<NewLayer> {
        let dir = self.temporary();
        let files = dir.join("fs");
        fs::create_dir_all(&files).map_err(|err| at(&files, err))?;
        set_mode(&files, 0o755)?;
        let handle = sync::open(&dir).map_err(|err| at(&dir, err))?;
        Ok(NewLayer { dir, handle })
    }

    /// Syncs a finished layer and renames it to its final name.
    pub(crate) fn commit_layer(
        &self,
        NewLayer { dir, handle }: &NewLayer,
        diff_id: &str,
        implicit: &ImplicitEntries,
    ) -> io::Result<()> {
        if !implicit.is_empty() {
            let path = dir.join(IMPLICIT_FILE);
            fs::write(&path, implicit.to_bytes()?).map_err(|err| at(&path, err))?;
        }
        let target = self.layers_dir().join(Self::layer_name(diff_id));
        let keep = || {
            fs::write(dir.join("diff-id"), diff_id)?;
            sync::tree(dir, handle)?;
            if target.exists() {
                // The directory was left by an interrupted removal or, very improbably, belongs to
                // another layer with the same digest prefix.
                remove_tree(&target)?;
            }
            fs::rename(dir, &target)?;
            sync_dir(&self.layers_dir())
        };
        keep().map_err(|err| at(&target, err))
    }

    /// Opens the root directories of `layers`.
    pub fn open_layers(&self, layers: &[String]) -> io::Result<Vec<Layer>> {
        let open = |id: &String| {
            let files = self.layers_dir().join(Self::layer_name(id)).join("fs");
            let opened = File::open(&files).map_err(|err| at(&files, err))?;
            Ok(Layer {
                files: opened.into(),
                implicit: ImplicitEntries::default(),
            })
        };
        layers.iter().map(open).collect()
    }

    /// Returns the unpacked size of a layer in bytes. The result is cached on disk.
    pub fn layer_size(&self, id: &str) -> io::Result<u64> {
        let dir = self.layers_dir().join(Self::layer_name(id));
        let path = dir.join("size");
        let known = fs::read_to_string(&path).ok();
        if let Some(size) = known.and_then(|text| text.trim().parse().ok()) {
            return Ok(size);
        }
        let size = tree::size(&dir.join("fs"))?;
        self.put(&path, size.to_string().as_bytes())?;
        Ok(size)
    }

    /// Returns the layers to mount for `layers` (lowest first). If necessary, appends a supplement:
    /// a top layer, created on first use, that corrects directory ownership and cross-layer hard
    /// links.
    pub(crate) fn stack(&self, mut layers: Vec<String>) -> io::Result<Vec<String>> {
        layers.extend(self.supplement(&layers)?);
        Ok(layers)
    }

    fn supplement(&self, layers: &[String]) -> io::Result<Option<String>> {
        let mut stack = Vec::new();
        let mut needed = false;
        let mut bytes = 0;
        for id in layers {
            let dir = self.layers_dir().join(Self::layer_name(id));
            bytes += fs::metadata(dir.join(IMPLICIT_FILE)).map_or(0, |meta| meta.len());
            if bytes > IMPLICIT_MAX {
                let text = "the image has too many directories without a tar entry or hard links to other layers";
                return Err(io::Error::other(text));
            }
            let implicit = match fs::read(dir.join(IMPLICIT_FILE)) {
                Ok(bytes) => ImplicitEntries::from_bytes(&bytes),
                Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(ImplicitEntries::default()),
                Err(err) => Err(err),
            };
            let implicit = implicit.map_err(|err| at(&dir.join(IMPLICIT_FILE), err))?;
            needed |= !implicit.is_empty();
            let files = dir.join("fs");
            let files = File::open(&files).map_err(|err| at(&files, err))?;
            stack.push(Layer {
                files: files.into(),
                implicit,
            });
        }
        if !needed {
            return Ok(None);
        }
        let id = digest_of(format!("supplement of {}", layers.join(" ")).as_bytes());
        if self.has_layer(&id) {
            return Ok(Some(id));
        }
        let new = self.new_layer()?;
        let made = implicit::supplement(&stack, &new.dir.join("fs")).and_then(|needed| {
            if needed && layers.len() == MAX_LAYERS {
                let text =
                    format!("the image needs an extra layer to correct directory ownership and hard links, but already has the maximum of {MAX_LAYERS} layers");
                return Err(io::Error::other(text));
            }
            if needed {
                self.commit_layer(&new, &id, &ImplicitEntries::default())?;
            }
            Ok(needed.then_some(id))
        });
        remove_tree(&new.dir)?;
        made
    }

    /// Returns a unique path in `tmp`.
    pub fn temporary(&self) -> PathBuf {
        self.root
            .join("tmp")
            .join(format!("{:032x}", rand::random::<u128>()))
    }

    /// Returns the download path for a layer. The path includes both `digest` and `diff_id`, so
    /// that images that declare different contents for the same blob do not share a file.
    pub(crate) fn download(&self, digest: &str, diff_id: &str) -> PathBuf {
        let hex = |digest: &str| digest.strip_prefix("sha256:").unwrap_or(digest).to_owned();
        let contents = hex(diff_id);
        self.root
            .join("downloads")
            .join(format!("{}-{}.part", hex(digest), &contents[..16]))
    }

    /// Reads and verifies a manifest, an index or a configuration.
    pub(crate) fn blob(&self, digest: &str) -> Option<Vec<u8>> {
        let paths = [self.blob_path(digest)?, self.content_path(digest)?];
        paths.iter().find_map(|path| {
            let mut bytes = Vec::new();
            let mut file = File::open(path).ok()?.take(MAX_JSON);
            file.read_to_end(&mut bytes).ok()?;
            (digest_of(&bytes) == digest).then_some(bytes)
        })
    }

    pub(crate) fn put_blob(&self, digest: &str, bytes: &[u8]) -> io::Result<()> {
        let path = self.blob_path(digest).ok_or(io::ErrorKind::InvalidInput)?;
        self.put(&path, bytes)
    }

    fn blob_path(&self, digest: &str) -> Option<PathBuf> {
        let hex = parse_digest(digest)?;
        Some(self.root.join("blobs/sha256").join(hex))
    }

    fn put(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let temporary = self.temporary();
        // Removing a tag also writes a record.
        let put = || {
            // On a full disk, each repeated pull would otherwise cost spare space.
            if fs::read(path).is_ok_and(|stored| stored == bytes) {
                File::open(path)?.set_modified(std::time::SystemTime::now())?;
                return sync_dir(path.parent().unwrap_or(path));
            }
            let file = spare::retry(|| File::create(&temporary))?;
            spare::retry(|| file.write_all_at(bytes, 0))?;
            file.sync_all()?;
            spare::retry(|| fs::rename(&temporary, path))?;
            sync_dir(path.parent().unwrap_or(path))
        };
        put().map_err(|err| {
            let _ = fs::remove_file(&temporary);
            at(path, err)
        })
    }

    /// Stores `record` under its reference. If this takes the last name from another image that a
    /// user pulled, loaded or tagged, that image stays in the store as an untagged image.
    pub(crate) fn put_record(&self, record: &ImageRecord) -> io::Result<()> {
        let mut record = record.clone();
        let before = read_record(&self.record_path(&record.reference));
        if let Some(before) = before.as_ref().filter(|it| it.config == record.config) {
            record.last_tagged = record.last_tagged.max(before.last_tagged);
        }
        // A pull fetches one platform. Keep the others that a load has brought.
        if let Some(before) = &before
            && before.index == record.index
            && before.manifest == record.manifest
        {
            record.attached.retain(|it| !before.attached.contains(it));
            record.attached.extend_from_slice(&before.attached);
        }
        if let Some(before) = before
            && before.kept
        {
            record.kept = true;
            let others = self.records()?;
            let mut others = others.filter(|other| other.reference != record.reference);
            if before.config != record.config && !others.any(|other| other.config == before.config)
            {
                self.write_record(&ImageRecord {
                    reference: before.config.clone(),
                    ..before
                })?;
            }
        }
        self.write_record(&record)
    }

    /// Applies `change` to a stored record, unless it has been removed or replaced since it was
    /// read.
    pub(crate) fn update_record(
        &self,
        before: &ImageRecord,
        change: impl FnOnce(&mut ImageRecord),
    ) -> io::Result<()> {
        let mut record = before.clone();
        change(&mut record);
        let stored = read_record(&self.record_path(&before.reference));
        if stored.as_ref() == Some(before) && record != *before {
            self.write_record(&record)
        } else {
            Ok(())
        }
    }

    fn write_record(&self, record: &ImageRecord) -> io::Result<()> {
        let bytes = serde_json::to_vec_pretty(record).map_err(io::Error::other)?;
        self.put(&self.record_path(&record.reference), &bytes)
    }

    fn record_path(&self, reference: &str) -> PathBuf {
        self.root
            .join("images")
            .join(format!("{}.json", hex::encode(Sha256::digest(reference))))
    }

    /// Returns the image for a fully qualified reference, if its configuration and layers are all
    /// present.
    pub(crate) fn find(&self, reference: &str) -> Option<ImageRecord> {
        let record = read_record(&self.record_path(reference))?;
        self.is_complete(&record).then_some(record)
    }

    /// Returns an image with this digest, under any reference, if its configuration and layers are
    /// all present.
    pub(crate) fn find_digest(&self, digest: &str) -> Option<ImageRecord> {
        self.records().ok()?.find(|record| {
            record.digests.iter().any(|known| known == digest) && self.is_complete(record)
        })
    }

    /// Returns whether the image's configuration and all its layers are present.
    pub(crate) fn is_complete(&self, record: &ImageRecord) -> bool {
        record.layers.iter().all(|layer| self.has_layer(layer))
            && self.blob(&record.config).is_some()
    }

    /// Returns the references of the images that this node keeps for its cluster.
    pub(crate) fn reserved(&self) -> io::Result<BTreeSet<String>> {
        let path = self.root.join(RESERVED_FILE);
        match fs::read(&path) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
            read => read
                .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
                .map_err(|err| at(&path, err)),
        }
    }

    pub(crate) fn set_reserved(&self, references: &BTreeSet<String>) -> io::Result<()> {
        match self.reserved() {
            Ok(stored) if stored == *references => Ok(()),
            _ => self.put(
                &self.root.join(RESERVED_FILE),
                &serde_json::to_vec(references)?,
            ),
        }
    }

    /// Removes a reference.
    pub(crate) fn remove_record(&self, reference: &str) -> io::Result<()> {
        remove_tree(&self.record_path(reference))?;
        sync_dir(&self.root.join("images"))
    }

    /// Iterates over all records with their paths, in the order of the paths. Reads one at a time,
    /// because a node may have thousands.
    fn stored_records(&self) -> io::Result<impl Iterator<Item = (PathBuf, ImageRecord)> + use<>> {
        let entries = fs::read_dir(self.root.join("images"))?;
        let paths: io::Result<BTreeSet<PathBuf>> = entries.map(|it| Ok(it?.path())).collect();
        let read = |path: PathBuf| read_record(&path).map(|record| (path, record));
        Ok(paths?.into_iter().filter_map(read))
    }

    /// Iterates over all records, in a stable order.
    pub(crate) fn records(&self) -> io::Result<impl Iterator<Item = ImageRecord> + use<>> {
        Ok(self.stored_records()?.map(|(_, record)| record))
    }

    /// Reads the image's configuration.
    pub fn config(&self, record: &ImageRecord) -> Result<ImageConfig, ImageError> {
        let bytes = self
            .blob(&record.config)
            .ok_or_else(|| ImageError::Failed {
                step: "cannot read image configuration",
                reason: format!("blob {} is missing or damaged", record.config),
            })?;
        serde_json::from_slice(&bytes).map_err(|err| ImageError::Failed {
            step: "cannot read image configuration",
            reason: err.to_string(),
        })
    }

    /// Sets the last-use time of the image with this configuration digest to now. Called when one
    /// of its containers is removed.
    pub fn touch_image(&self, config: &str) -> io::Result<()> {
        for (path, record) in self.stored_records()? {
            if record.config == config {
                File::open(path)?.set_modified(SystemTime::now())?;
            }
        }
        Ok(())
    }
}

/// Prefixes an error with the path that it concerns.
pub(crate) fn at(path: &Path, err: io::Error) -> io::Error {
    io::Error::new(err.kind(), format!("{}: {err}", path.display()))
}

/// Removes duplicates from `layers` (lowest first), keeping the topmost occurrence, which overrides
/// the lower ones. Many builders repeat the same empty layer, and overlayfs rejects duplicates.
pub(crate) fn dedup_layers(layers: &[String]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let mut once: Vec<String> = layers.iter().rev().cloned().collect();
    once.retain(|layer| seen.insert(layer.clone()));
    once.reverse();
    once
}

fn read_record(path: &Path) -> Option<ImageRecord> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

pub(crate) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(|err| at(path, err))
}

#[cfg(test)]
mod tests;
