//! Reads image archives (`docker save` output and OCI layouts) and computes the file system that an image describes.
//!
//! Shares no code with the agent, so tests can check the agent against it. Holds whole archives in memory.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read as _;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tar::EntryType;

/// The environment variable that names a directory of additional image archives.
pub const EXTRA: &str = "SWARM_TEST_ARCHIVES";

const GZIP: &[u8] = &[0x1f, 0x8b];
const ZSTD: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

/// The archives in the directory that [`EXTRA`] names; none if it is not set. Prints their number.
///
/// # Errors
/// Fails if the directory is missing or has no archive.
pub fn extra() -> Result<Vec<PathBuf>> {
    let Some(dir) = std::env::var_os(EXTRA) else {
        println!("0 additional image archives: {EXTRA} is not set");
        return Ok(Vec::new());
    };
    let found = list(Path::new(&dir)).context(EXTRA)?;
    println!(
        "{} additional image archives from {}",
        found.len(),
        dir.display()
    );
    Ok(found)
}

/// The absolute paths of the `*.tar`, `*.tar.gz` and `*.tgz` files in a directory, sorted.
///
/// # Errors
/// Fails if the directory is missing or has none.
pub fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot read {dir:?}"))? {
        let path = entry?.path();
        let name = path.to_string_lossy();
        if [".tar", ".tar.gz", ".tgz"]
            .iter()
            .any(|end| name.ends_with(end))
        {
            found.push(std::path::absolute(&path)?);
        }
    }
    ensure!(!found.is_empty(), "{dir:?} has no *.tar, *.tar.gz or *.tgz");
    found.sort();
    Ok(found)
}

/// An image in an archive.
#[derive(Debug)]
pub struct Saved {
    /// Its names; none in an OCI layout.
    pub tags: Vec<String>,
    /// Its configuration, byte for byte.
    pub config: Vec<u8>,
    /// Layers, lowest first.
    pub layers: Vec<Layer>,
}

/// A layer as the archive stores it.
#[derive(Debug)]
pub struct Layer {
    /// Media type from the manifest, or the type that Docker would push.
    pub media_type: String,
    /// Contents, possibly compressed.
    pub data: Vec<u8>,
}

impl Layer {
    /// Whether it is compressed with zstd.
    #[must_use]
    pub fn is_zstd(&self) -> bool {
        self.data.starts_with(ZSTD)
    }
}

/// Returns the digest of `data` as "sha256:…".
#[must_use]
pub fn digest(data: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(data)))
}

/// Decompresses gzip or zstd; returns other data unchanged.
///
/// # Errors
/// Fails if the data is damaged.
pub fn decompress(data: &[u8]) -> Result<Vec<u8>> {
    if data.starts_with(ZSTD) {
        return Ok(zstd::decode_all(data)?);
    }
    if !data.starts_with(GZIP) {
        return Ok(data.to_vec());
    }
    let mut plain = Vec::new();
    flate2::read::MultiGzDecoder::new(data).read_to_end(&mut plain)?;
    Ok(plain)
}

/// The images in an archive. Of a multi-platform image, the first one that the archive contains.
///
/// # Errors
/// Fails if the file is not an image archive.
pub fn read(path: &Path) -> Result<Vec<Saved>> {
    let read = || -> Result<Vec<Saved>> {
        let files = Files::of(&decompress(&fs::read(path)?)?)?;
        let (list, image): (_, fn(&Files, &Value) -> Result<Saved>) =
            match files.get("manifest.json") {
                Ok(list) => (serde_json::from_slice(list)?, Files::docker_image),
                Err(_) => {
                    let mut index: Value = serde_json::from_slice(files.get("index.json")?)?;
                    (index["manifests"].take(), Files::oci_image)
                }
            };
        let images = items(&list).map(|entry| image(&files, entry));
        let images = images.collect::<Result<Vec<_>>>()?;
        ensure!(!images.is_empty(), "it has no image");
        Ok(images)
    };
    read().with_context(|| format!("reading {}", path.display()))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> Result<&str> {
    value.as_str().context("a manifest lacks a field")
}

/// The path relative to the root, without `.` and `..`.
fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => drop(normal.pop()),
            _ => {}
        }
    }
    normal
}

/// The files of an archive, with links resolved.
struct Files(BTreeMap<PathBuf, Vec<u8>>);

impl Files {
    fn of(archive: &[u8]) -> Result<Self> {
        let (mut files, mut links) = (BTreeMap::new(), Vec::new());
        for entry in tar::Archive::new(archive).entries()? {
            let mut entry = entry?;
            let path = normalize(&entry.path()?);
            if let Some(target) = entry.link_name()? {
                let base = match entry.header().entry_type() {
                    EntryType::Symlink => path.join(".."),
                    _ => PathBuf::new(),
                };
                links.push((path, normalize(&base.join(target))));
                continue;
            }
            let mut data = Vec::new();
            entry.read_to_end(&mut data)?;
            files.insert(path, data);
        }
        for (path, target) in links {
            if let Some(data) = files.get(&target).cloned() {
                files.insert(path, data);
            }
        }
        Ok(Self(files))
    }

    fn get(&self, path: &str) -> Result<&[u8]> {
        let found = self.0.get(&normalize(Path::new(path)));
        Ok(found.with_context(|| format!("it has no {path}"))?)
    }

    fn blob(&self, descriptor: &Value) -> Result<&[u8]> {
        let digest = text(&descriptor["digest"])?;
        self.get(&format!("blobs/{}", digest.replace(':', "/")))
    }

    fn docker_image(&self, entry: &Value) -> Result<Saved> {
        let layer = |path: &Value| -> Result<Layer> {
            let data = self.get(text(path)?)?.to_vec();
            let suffix = match (data.starts_with(GZIP), data.starts_with(ZSTD)) {
                (true, _) => ".gzip",
                (_, true) => ".zstd",
                _ => "",
            };
            let media_type = format!("application/vnd.docker.image.rootfs.diff.tar{suffix}");
            Ok(Layer { media_type, data })
        };
        let tags = items(&entry["RepoTags"]).filter_map(Value::as_str);
        Ok(Saved {
            tags: tags.map(str::to_owned).collect(),
            config: self.get(text(&entry["Config"])?)?.to_vec(),
            layers: items(&entry["Layers"]).map(layer).collect::<Result<_>>()?,
        })
    }

    fn oci_image(&self, descriptor: &Value) -> Result<Saved> {
        let manifest: Value = serde_json::from_slice(self.blob(descriptor)?)?;
        if let Some(inner) = items(&manifest["manifests"]).find(|it| self.blob(it).is_ok()) {
            return self.oci_image(inner);
        }
        let layer = |descriptor: &Value| -> Result<Layer> {
            Ok(Layer {
                media_type: text(&descriptor["mediaType"])?.to_owned(),
                data: self.blob(descriptor)?.to_vec(),
            })
        };
        let layers = items(&manifest["layers"]).map(layer);
        Ok(Saved {
            tags: Vec::new(),
            config: self.blob(&manifest["config"])?.to_vec(),
            layers: layers.collect::<Result<_>>()?,
        })
    }
}

/// A file system entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Node {
    /// A directory.
    Directory,
    /// A regular file.
    File {
        /// Permission bits.
        mode: u32,
        /// UID and GID.
        owner: (u64, u64),
        /// Digest of the contents.
        digest: String,
    },
    /// A symbolic link, with its target.
    Symlink(PathBuf),
}

/// The file system that results from these layers, lowest first, by the rules of the OCI image specification. Devices
/// and FIFOs are left out.
///
/// # Errors
/// Fails if a layer is damaged.
pub fn flatten<'a>(layers: impl IntoIterator<Item = &'a [u8]>) -> Result<BTreeMap<PathBuf, Node>> {
    let mut tree: BTreeMap<PathBuf, Node> = BTreeMap::new();
    for layer in layers {
        let mut upper = BTreeMap::new();
        for entry in tar::Archive::new(&decompress(layer)?[..]).entries()? {
            let mut entry = entry?;
            let path = normalize(&entry.path()?);
            let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
                continue;
            };
            for parent in dir.ancestors().filter(|it| it.parent().is_some()) {
                upper.entry(parent.to_owned()).or_insert(Node::Directory);
            }
            if let Some(hidden) = name.to_string_lossy().strip_prefix(".wh.") {
                let hidden = match hidden {
                    ".wh..opq" => dir.to_owned(),
                    name => dir.join(name),
                };
                tree.retain(|path, _| !path.starts_with(&hidden));
                continue;
            }
            let header = entry.header().clone();
            let target = entry.link_name()?.unwrap_or_default().into_owned();
            let node = match header.entry_type() {
                EntryType::Directory => Node::Directory,
                EntryType::Symlink => Node::Symlink(target),
                EntryType::Link => {
                    let target = normalize(&target);
                    let linked = upper.get(&target).or_else(|| tree.get(&target));
                    linked.context("a hard link has no target")?.clone()
                }
                EntryType::Regular | EntryType::GNUSparse => {
                    let mut data = Vec::new();
                    entry.read_to_end(&mut data)?;
                    Node::File {
                        mode: header.mode()? & 0o7777,
                        // Some builders leave these fields empty.
                        owner: (header.uid().unwrap_or(0), header.gid().unwrap_or(0)),
                        digest: digest(&data),
                    }
                }
                _ => continue,
            };
            upper.insert(path, node);
        }
        for (path, node) in upper {
            if node != Node::Directory && tree.get(&path) == Some(&Node::Directory) {
                tree.retain(|below, _| !below.starts_with(&path));
            }
            tree.insert(path, node);
        }
    }
    Ok(tree)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_of_archives_must_exist_and_have_one() -> Result<()> {
        let dir = tempfile::tempdir()?;
        assert!(list(&dir.path().join("missing")).is_err());
        fs::write(dir.path().join("README.md"), "")?;
        assert!(list(dir.path()).is_err());
        fs::write(dir.path().join("any.tar"), "")?;
        assert_eq!(list(dir.path())?, [dir.path().join("any.tar")]);
        assert!(read(&dir.path().join("any.tar")).is_err());
        Ok(())
    }
}
