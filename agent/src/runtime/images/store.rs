//! Images on disk: blobs, unpacked layers, and which reference means which image.
//!
//! ```text
//! blobs/sha256/HEX      manifests and configurations, as the registry sent them
//! layers/ID/            one unpacked layer: `fs` (its files), `diff-id` (its full digest), `borrowed` (what it
//!                       takes from layers below, if anything); or the supplement of an image's layers
//! images/HEX.json       one per reference: a [`ImageRecord`]; its time is when it was pulled or last used
//! downloads/HEX.part    what has arrived of a layer; resumed, or dropped by garbage collection
//! tmp/                  things being made; emptied at start
//! ```
//!
//! Whatever has its final name is complete: it is made under `tmp`, synced and
//! renamed. Layers are known by the digest of their contents, not of the chain
//! below them: overlayfs does not care what lies below a layer, and for what it should care about there are
//! supplements (`borrowed.rs`). Only root may enter: layers have set-user-ID programs and device files.
//! Blocking; never speaks to a network. Errors name the path.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::borrowed::{self, Borrowed, Layer};
use crate::runtime::RuntimeError;
use crate::runtime::spec::bundle::ImageConfig;
use crate::runtime::tree::{self, remove_tree};

/// Lower directories of one mount, as overlayfs limits them.
pub(crate) const MAX_LAYERS: usize = 500;
/// Letters of a layer's directory name. The full digest is in the layer and compared.
const LAYER_NAME: usize = 26;
/// Most bytes that all layers of one image say about what they take from those below.
const BORROWED_MAX: u64 = 128 << 20;
/// What a layer takes from those below it.
const BORROWED: &str = "borrowed";

/// What a reference means on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ImageRecord {
    /// Complete: registry, repository, tag and digest.
    pub reference: String,
    /// Digests the image is known by: its own manifest's, and the index it was found in.
    pub digests: Vec<String>,
    /// Of the image's manifest.
    pub manifest: String,
    /// Of the image's configuration.
    pub config: String,
    /// Digests of the unpacked layers, lowest first, each once. A supplement is the last.
    pub layers: Vec<String>,
    /// A person has pulled, loaded or named it: it stays until a person removes it.
    #[serde(default)]
    pub kept: bool,
}

/// The image directories of one runtime.
#[derive(Clone, Debug)]
pub(crate) struct ImageStore {
    root: PathBuf,
}

/// What one garbage collection removed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Swept {
    pub images: usize,
    /// Directories of unpacked layers, for the caller to remove: that takes long.
    pub layers: Vec<PathBuf>,
    pub blobs: usize,
    pub downloads: usize,
    /// When the next unused image is old enough to go.
    pub next: Option<Duration>,
}

impl ImageStore {
    /// Makes the directories and starts deleting what an earlier process left half-made.
    pub fn open(root: &Path) -> io::Result<Self> {
        let store = Self {
            root: root.to_owned(),
        };
        let leftovers = fs::read_dir(root.join("tmp"))
            .into_iter()
            .flatten()
            .flatten();
        crate::runtime::deletion::start(leftovers.map(|entry| entry.path()).collect());
        for dir in [
            "blobs/sha256",
            "layers",
            "images",
            "downloads",
            "tmp",
            "containers",
        ] {
            let dir = root.join(dir);
            fs::create_dir_all(&dir).map_err(|err| at(&dir, err))?;
        }
        // What is inside belongs to users of containers, not to those of the host. Containers are given their
        // root by a mount, so their users need no way through here.
        set_mode(root, 0o700)?;
        Ok(store)
    }

    pub fn layers_dir(&self) -> PathBuf {
        self.root.join("layers")
    }

    /// Name under [`Self::layers_dir`].
    pub fn layer_name(diff_id: &str) -> &str {
        let hex = diff_id.strip_prefix("sha256:").unwrap_or(diff_id);
        &hex[..hex.len().min(LAYER_NAME)]
    }

    pub fn has_layer(&self, diff_id: &str) -> bool {
        let dir = self.layers_dir().join(Self::layer_name(diff_id));
        fs::read_to_string(dir.join("diff-id")).is_ok_and(|full| full == diff_id)
    }

    /// A new empty directory for a layer; [`Self::keep_layer`] gives it its name.
    pub fn new_layer(&self) -> io::Result<PathBuf> {
        let dir = self.temporary();
        let files = dir.join("fs");
        fs::create_dir_all(&files).map_err(|err| at(&files, err))?;
        set_mode(&files, 0o755)?;
        Ok(dir)
    }

    /// Syncs a finished layer and gives it its name.
    pub fn keep_layer(&self, dir: &Path, diff_id: &str, borrowed: &Borrowed) -> io::Result<()> {
        if !borrowed.is_empty() {
            let path = dir.join(BORROWED);
            fs::write(&path, borrowed.to_bytes()?).map_err(|err| at(&path, err))?;
        }
        let target = self.layers_dir().join(Self::layer_name(diff_id));
        let keep = || {
            fs::write(dir.join("diff-id"), diff_id)?;
            let handle = File::open(dir)?;
            // A layer is thousands of small files: one sync for all of them.
            nix::unistd::syncfs(&handle)?;
            if target.exists() {
                // Of an interrupted removal, or (as likely as a broken SHA-256) of another layer.
                remove_tree(&target)?;
            }
            fs::rename(dir, &target)?;
            sync_dir(&self.layers_dir())
        };
        keep().map_err(|err| at(&target, err))
    }

    /// Layers to look into.
    pub fn open_layers(&self, layers: &[String]) -> io::Result<Vec<Layer>> {
        let open = |id: &String| {
            let files = self.layers_dir().join(Self::layer_name(id)).join("fs");
            let opened = File::open(&files).map_err(|err| at(&files, err))?;
            Ok(Layer {
                files: opened.into(),
                borrowed: Borrowed::default(),
            })
        };
        layers.iter().map(open).collect()
    }

    /// Bytes of a layer, unpacked. Counted once.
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

    /// The layers to mount for an image that has these (lowest first): with a supplement, which is made if it is not
    /// there.
    pub fn stack(&self, mut layers: Vec<String>) -> io::Result<Vec<String>> {
        layers.extend(self.supplement(&layers)?);
        Ok(layers)
    }

    fn supplement(&self, layers: &[String]) -> io::Result<Option<String>> {
        let mut stack = Vec::new();
        let mut needed = false;
        let mut bytes = 0;
        for id in layers {
            let dir = self.layers_dir().join(Self::layer_name(id));
            bytes += fs::metadata(dir.join(BORROWED)).map_or(0, |meta| meta.len());
            if bytes > BORROWED_MAX {
                let text = "its layers name too many files of those below them";
                return Err(io::Error::other(text));
            }
            let borrowed = match fs::read(dir.join(BORROWED)) {
                Ok(bytes) => Borrowed::from_bytes(&bytes),
                Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(Borrowed::default()),
                Err(err) => Err(err),
            };
            let borrowed = borrowed.map_err(|err| at(&dir.join(BORROWED), err))?;
            needed |= !borrowed.is_empty();
            let files = dir.join("fs");
            let files = File::open(&files).map_err(|err| at(&files, err))?;
            stack.push(Layer {
                files: files.into(),
                borrowed,
            });
        }
        if !needed {
            return Ok(None);
        }
        let id = digest_of(format!("supplement of {}", layers.join(" ")).as_bytes());
        if self.has_layer(&id) {
            return Ok(Some(id));
        }
        let dir = self.new_layer()?;
        let made = borrowed::supplement(&stack, &dir.join("fs")).and_then(|needed| {
            if needed && layers.len() == MAX_LAYERS {
                let text =
                    format!("its {MAX_LAYERS} layers leave out directories, and no more fit");
                return Err(io::Error::other(text));
            }
            if needed {
                self.keep_layer(&dir, &id, &Borrowed::default())?;
            }
            Ok(needed.then_some(id))
        });
        remove_tree(&dir)?;
        made
    }

    /// A name in `tmp` that nobody else has.
    pub fn temporary(&self) -> PathBuf {
        self.root
            .join("tmp")
            .join(format!("{:032x}", rand::random::<u128>()))
    }

    /// Where a layer is downloaded to. The two digests tell apart two images that
    /// claim different contents for the same bytes.
    pub fn download(&self, digest: &str, diff_id: &str) -> PathBuf {
        let hex = |digest: &str| digest.strip_prefix("sha256:").unwrap_or(digest).to_owned();
        let contents = hex(diff_id);
        self.root
            .join("downloads")
            .join(format!("{}-{}.part", hex(digest), &contents[..16]))
    }

    pub fn blob(&self, digest: &str) -> Option<Vec<u8>> {
        let bytes = fs::read(self.blob_path(digest)?).ok()?;
        (digest_of(&bytes) == digest).then_some(bytes)
    }

    pub fn put_blob(&self, digest: &str, bytes: &[u8]) -> io::Result<()> {
        let path = self.blob_path(digest).ok_or(io::ErrorKind::InvalidInput)?;
        self.put(&path, bytes)
    }

    fn blob_path(&self, digest: &str) -> Option<PathBuf> {
        let hex = parse_digest(digest)?;
        Some(self.root.join("blobs/sha256").join(hex))
    }

    fn put(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let put = || {
            let temporary = self.temporary();
            let mut file = File::create(&temporary)?;
            file.write_all(bytes)?;
            file.sync_all()?;
            fs::rename(&temporary, path)?;
            sync_dir(path.parent().unwrap_or(path))
        };
        put().map_err(|err| at(path, err))
    }

    /// Gives the image this name. What had it before goes by its ID from now on, if a person wants it.
    pub fn put_record(&self, record: &ImageRecord) -> io::Result<()> {
        let mut record = record.clone();
        if let Some(before) = read_record(&self.record_path(&record.reference))
            && before.kept
        {
            record.kept = true;
            let others = self.records()?.into_values();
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

    fn write_record(&self, record: &ImageRecord) -> io::Result<()> {
        let bytes = serde_json::to_vec_pretty(record).map_err(io::Error::other)?;
        self.put(&self.record_path(&record.reference), &bytes)
    }

    fn record_path(&self, reference: &str) -> PathBuf {
        self.root
            .join("images")
            .join(format!("{}.json", hex::encode(Sha256::digest(reference))))
    }

    /// The image that a complete reference means here, if all of it is here.
    pub fn find(&self, reference: &str) -> Option<ImageRecord> {
        let record = read_record(&self.record_path(reference))?;
        self.is_complete(&record).then_some(record)
    }

    /// An image known by this digest under whatever name, if all of it is here.
    pub fn find_digest(&self, digest: &str) -> Option<ImageRecord> {
        self.records().ok()?.into_values().find(|record| {
            record.digests.iter().any(|known| known == digest) && self.is_complete(record)
        })
    }

    /// Whether all of it is here.
    pub fn is_complete(&self, record: &ImageRecord) -> bool {
        record.layers.iter().all(|layer| self.has_layer(layer))
            && self.blob(&record.config).is_some()
    }

    /// Takes a name away.
    pub fn remove_record(&self, reference: &str) -> io::Result<()> {
        remove_tree(&self.record_path(reference))?;
        sync_dir(&self.root.join("images"))
    }

    /// All that there are, by their files.
    pub fn records(&self) -> io::Result<BTreeMap<PathBuf, ImageRecord>> {
        let mut records = BTreeMap::new();
        for entry in fs::read_dir(self.root.join("images"))? {
            let path = entry?.path();
            if let Some(record) = read_record(&path) {
                records.insert(path, record);
            }
        }
        Ok(records)
    }

    /// The image's configuration.
    pub fn config(&self, record: &ImageRecord) -> Result<ImageConfig, RuntimeError> {
        let bytes = self
            .blob(&record.config)
            .ok_or_else(|| RuntimeError::Failed {
                step: "read image configuration",
                reason: format!("{} is missing or damaged", record.config),
            })?;
        serde_json::from_slice(&bytes).map_err(|err| RuntimeError::Failed {
            step: "read image configuration",
            reason: err.to_string(),
        })
    }

    /// A container of the image with this configuration has ended being: until now it was in use.
    pub fn used_until_now(&self, config: &str) -> io::Result<()> {
        for (path, record) in self.records()? {
            if record.config == config {
                File::open(path)?.set_modified(SystemTime::now())?;
            }
        }
        Ok(())
    }

    /// Drops every image that neither a reference in `keep` nor one of `used` (digests of
    /// configurations) names and that nobody has used for so long, then all layers and blobs
    /// that no image and no container needs.
    pub fn sweep(
        &self,
        keep: &BTreeSet<String>,
        used_configs: &BTreeSet<String>,
        used_layers: &BTreeSet<String>,
        unused_for: Duration,
    ) -> io::Result<Swept> {
        let mut swept = Swept::default();
        let mut blobs: BTreeSet<String> = used_configs.clone();
        let mut layers: BTreeSet<String> = used_layers
            .iter()
            .map(|layer| Self::layer_name(layer).to_owned())
            .collect();
        for (path, record) in self.records()? {
            let used = record.kept
                || keep.contains(&record.reference)
                || used_configs.contains(&record.config);
            // A time in the future (the clock was set back) counts as now.
            let age = fs::metadata(&path)?.modified()?.elapsed();
            let left = unused_for.saturating_sub(age.unwrap_or_default());
            if !used && !left.is_zero() {
                swept.next = Some(swept.next.map_or(left, |next| next.min(left)));
            }
            if used || !left.is_zero() {
                blobs.extend([record.manifest, record.config]);
                layers.extend(
                    record
                        .layers
                        .iter()
                        .map(|id| Self::layer_name(id).to_owned()),
                );
            } else {
                fs::remove_file(path)?;
                swept.images += 1;
            }
        }
        sync_dir(&self.root.join("images"))?;
        for entry in fs::read_dir(self.layers_dir())? {
            let entry = entry?;
            if !layers.contains(entry.file_name().to_string_lossy().as_ref()) {
                // Renamed first: a half-removed layer must not look like a whole one.
                let doomed = self.temporary();
                fs::rename(entry.path(), &doomed)?;
                swept.layers.push(doomed);
            }
        }
        for entry in fs::read_dir(self.root.join("blobs/sha256"))? {
            let entry = entry?;
            if !blobs.contains(&format!("sha256:{}", entry.file_name().to_string_lossy())) {
                fs::remove_file(entry.path())?;
                swept.blobs += 1;
            }
        }
        for entry in fs::read_dir(self.root.join("downloads"))? {
            fs::remove_file(entry?.path())?;
            swept.downloads += 1;
        }
        Ok(swept)
    }
}

/// An error with the path that it is about.
pub(crate) fn at(path: &Path, err: io::Error) -> io::Error {
    io::Error::new(err.kind(), format!("{}: {err}", path.display()))
}

/// These layers (lowest first) without repetitions. Many builders write the same empty layer again and again, and
/// overlayfs takes none twice. What the topmost does is done, whatever the same did below.
pub(crate) fn topmost_once(layers: &[String]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let mut once: Vec<String> = layers.iter().rev().cloned().collect();
    once.retain(|layer| seen.insert(layer.clone()));
    once.reverse();
    once
}

fn read_record(path: &Path) -> Option<ImageRecord> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// The hexadecimal part of "sha256:…"; `None` for every other text.
pub(crate) fn parse_digest(digest: &str) -> Option<&str> {
    let hex = digest.strip_prefix("sha256:")?;
    let plain = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    (hex.len() == 64 && hex.bytes().all(plain)).then_some(hex)
}

pub(crate) fn digest_of(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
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
