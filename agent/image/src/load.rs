//! Reads images from a `docker save` archive or an OCI layout.
//!
//! The manifest may be the last entry, so the whole archive is extracted to disk first. The archive
//! is untrusted: its paths are used only as lookup keys, and sizes and counts are limited.
//! All functions block.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};

use crate::archive::{Archive, Kind, decompress};
use crate::config::null_is_default;
use crate::platform::Platforms;
use crate::store::parse_digest;

/// Maximum number of files in one archive.
const MAX_FILES: usize = 20_000;
/// Maximum size of a manifest, index or configuration, in bytes.
const MAX_JSON: u64 = 16 << 20;
/// Maximum nesting depth of indexes.
const MAX_DEPTH: u32 = 4;

/// The extracted files of an archive: a map from archive path to path on disk.
#[derive(Debug, Default)]
pub(crate) struct Files(BTreeMap<PathBuf, PathBuf>);

/// An image in an archive.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ArchivedImage {
    pub config: PathBuf,
    /// Archive paths of the layers, lowest first.
    pub layers: Vec<PathBuf>,
    /// The image's names as written in the archive.
    pub names: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    #[serde(default, deserialize_with = "null_is_default")]
    repo_tags: Vec<String>,
    #[serde(default, deserialize_with = "null_is_default")]
    layers: Vec<String>,
}

/// An OCI index or manifest.
#[derive(Deserialize)]
struct OciManifest {
    #[serde(default)]
    manifests: Vec<Descriptor>,
    config: Option<Descriptor>,
    #[serde(default)]
    layers: Vec<Descriptor>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
    #[serde(default, deserialize_with = "null_is_default")]
    annotations: BTreeMap<String, String>,
    platform: Option<OciPlatform>,
}

#[derive(Deserialize)]
struct OciPlatform {
    #[serde(default)]
    architecture: String,
    #[serde(default)]
    os: String,
    #[serde(default)]
    variant: String,
}

/// Normalises `path` to a relative path without `.` and `..`.
fn plain(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(part) => plain.push(part),
            Component::ParentDir => drop(plain.pop()),
            _ => {}
        }
    }
    plain
}

impl Files {
    /// Builds the map from pairs of archive path and path on disk.
    pub fn of(files: impl IntoIterator<Item = (PathBuf, PathBuf)>) -> Self {
        Self(files.into_iter().collect())
    }

    /// Writes all files of an archive, plain or compressed, into the empty directory `dir`.
    pub fn collect(archive: impl Read, dir: &Path, max_bytes: u64) -> io::Result<Self> {
        let mut archive = Archive::new(decompress(archive)?);
        let (mut files, mut links) = (BTreeMap::new(), Vec::new());
        let mut left = max_bytes;
        let mut buffer = vec![0; 128 << 10];
        while let Some(entry) = archive.next_entry()? {
            if files.len() + links.len() >= MAX_FILES {
                return Err(io::Error::other("the archive contains too many files"));
            }
            let path = plain(&entry.path);
            match entry.kind {
                Kind::File { .. } => {
                    let place = dir.join(files.len().to_string());
                    let file = File::create_new(&place)?;
                    while let Some(piece) = archive.read_piece(&mut buffer)? {
                        let rest = left.checked_sub(piece.length as u64);
                        left = rest.ok_or_else(|| io::Error::other("the archive is too large"))?;
                        file.write_all_at(&buffer[..piece.length], piece.offset)?;
                    }
                    files.insert(path, place);
                }
                // `docker save` stores a layer that several images share once, and links to it.
                Kind::Symlink(target) => {
                    let above = path.parent().unwrap_or(Path::new(""));
                    links.push((plain(&above.join(target)), path));
                }
                Kind::Link(target) => links.push((plain(&target), path)),
                _ => {}
            }
        }
        for (target, path) in links {
            if let Some(place) = files.get(&target).cloned() {
                files.insert(path, place);
            }
        }
        Ok(Self(files))
    }

    /// Returns the on-disk path of the file at `path` in the archive.
    pub fn place(&self, path: &Path) -> Result<&Path, String> {
        let found = self.0.get(path).map(PathBuf::as_path);
        found.ok_or_else(|| format!("{} is not in the archive", path.display()))
    }

    /// Reads a file of at most [`MAX_JSON`] bytes.
    pub fn read(&self, path: &Path) -> Result<Vec<u8>, String> {
        let place = self.place(path)?;
        let failed = |why: String| format!("{}: {why}", path.display());
        let size = fs::metadata(place)
            .map_err(|err| failed(err.to_string()))?
            .len();
        if size > MAX_JSON {
            return Err(failed(format!(
                "the file size of {size} bytes exceeds the limit of {MAX_JSON} bytes"
            )));
        }
        fs::read(place).map_err(|err| failed(err.to_string()))
    }

    /// Reads a file and parses it as JSON.
    pub fn json<T: DeserializeOwned>(&self, path: &Path) -> Result<T, String> {
        let bytes = self.read(path)?;
        serde_json::from_slice(&bytes).map_err(|err| format!("{}: {err}", path.display()))
    }

    /// Lists the images in the archive. For a multi-platform image, picks the best match for
    /// `machine`.
    pub fn images(&self, machine: &Platforms) -> Result<Vec<ArchivedImage>, String> {
        if self.0.contains_key(Path::new("manifest.json")) {
            let images: Vec<DockerImage> = self.json(Path::new("manifest.json"))?;
            let found = images.into_iter().map(|image| ArchivedImage {
                config: plain(Path::new(&image.config)),
                layers: image
                    .layers
                    .iter()
                    .map(|layer| plain(Path::new(layer)))
                    .collect(),
                names: image.repo_tags,
            });
            return Ok(found.collect());
        }
        if !self.0.contains_key(Path::new("index.json")) {
            return Err("the archive contains neither manifest.json nor index.json".into());
        }
        let index: OciManifest = self.json(Path::new("index.json"))?;
        let mut found: Vec<ArchivedImage> = Vec::new();
        for entry in index.manifests {
            let names = [
                "io.containerd.image.name",
                "org.opencontainers.image.ref.name",
            ];
            let name = names.iter().find_map(|name| entry.annotations.get(*name));
            // Ignore a name that is only a tag, such as "latest", because it lacks a repository.
            let name = name.filter(|name| name.contains([':', '/'])).cloned();
            let Some(mut image) = self.oci_image(&entry.digest, machine, 0)? else {
                continue;
            };
            match found.iter_mut().find(|known| known.config == image.config) {
                Some(known) => known.names.extend(name),
                None => {
                    image.names.extend(name);
                    found.push(image);
                }
            }
        }
        match found.is_empty() {
            true => Err("the archive contains no image for this platform".into()),
            false => Ok(found),
        }
    }

    fn oci_image(
        &self,
        digest: &str,
        machine: &Platforms,
        depth: u32,
    ) -> Result<Option<ArchivedImage>, String> {
        let manifest: OciManifest = self.json(&blob(digest)?)?;
        if let Some(config) = manifest.config {
            let layers = manifest.layers.iter().map(|layer| blob(&layer.digest));
            return Ok(Some(ArchivedImage {
                config: blob(&config.digest)?,
                layers: layers.collect::<Result<_, _>>()?,
                names: Vec::new(),
            }));
        }
        if depth == MAX_DEPTH {
            return Err("image indexes are nested too deeply".into());
        }
        let rank = |entry: &Descriptor| match &entry.platform {
            Some(it) => machine.rank(&it.os, &it.architecture, &it.variant),
            None => Some(usize::MAX),
        };
        let entries = manifest.manifests.iter();
        let entries = entries.filter_map(|entry| Some((rank(entry)?, entry)));
        // Consider only manifests that are present, because an archive may omit some that its index
        // lists.
        let here = entries
            .filter(|(_, entry)| blob(&entry.digest).is_ok_and(|path| self.0.contains_key(&path)));
        match here.min_by_key(|(rank, _)| *rank) {
            Some((_, best)) => self.oci_image(&best.digest, machine, depth + 1),
            None => Ok(None),
        }
    }
}

fn blob(digest: &str) -> Result<PathBuf, String> {
    let hex = parse_digest(digest).ok_or_else(|| format!("unsupported digest {digest:?}"))?;
    Ok(Path::new("blobs/sha256").join(hex))
}

/// Decompresses an archive into the file `to` and returns the digest of the decompressed data.
/// Fails if that data reaches `max_bytes`.
pub(crate) fn decompress_layer(
    archive: impl Read,
    to: &Path,
    max_bytes: u64,
) -> io::Result<String> {
    let mut archive = decompress(archive)?.take(max_bytes);
    let mut file = File::create_new(to)?;
    let mut hash = Sha256::new();
    let mut buffer = vec![0; 128 << 10];
    loop {
        match archive.read(&mut buffer)? {
            0 if archive.limit() == 0 => return Err(io::Error::other("the archive is too large")),
            0 => return Ok(format!("sha256:{}", hex::encode(hash.finalize()))),
            length => {
                hash.update(&buffer[..length]);
                file.write_all(&buffer[..length])?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::digest_of;

    fn files(all: &[(&str, &[u8])]) -> (tempfile::TempDir, io::Result<Files>) {
        let mut archive = tar::Builder::new(Vec::new());
        for (path, bytes) in all {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            archive.append_data(&mut header, path, *bytes).unwrap();
        }
        let dir = tempfile::tempdir().unwrap();
        let bytes = archive.into_inner().unwrap();
        let files = Files::collect(bytes.as_slice(), dir.path(), 10_000);
        (dir, files)
    }

    #[test]
    fn docker_archives_and_oci_layouts_are_read() {
        let docker = br#"[{"Config":"c.json","RepoTags":["a:1"],"Layers":["x/layer.tar"]}]"#;
        let (_dir, all) = files(&[("manifest.json", docker)]);
        let found = all.unwrap().images(Platforms::this()).unwrap();
        let expected = ArchivedImage {
            config: "c.json".into(),
            layers: vec!["x/layer.tar".into()],
            names: vec!["a:1".into()],
        };
        assert_eq!(found, [expected]);

        let config = digest_of(b"config");
        let manifest = format!(r#"{{"config":{{"digest":"{config}"}},"layers":[]}}"#);
        let digest = digest_of(manifest.as_bytes());
        let index = format!(
            r#"{{"manifests":[{{"digest":"{digest}","annotations":{{"io.containerd.image.name":"docker.io/library/b:2"}}}}]}}"#
        );
        let path = format!("blobs/sha256/{}", &digest[7..]);
        let (_dir, all) = files(&[
            ("index.json", index.as_bytes()),
            (&path, manifest.as_bytes()),
        ]);
        let found = all.unwrap().images(Platforms::this()).unwrap();
        assert_eq!(found[0].names, ["docker.io/library/b:2"]);
        assert!(found[0].config.ends_with(&config[7..]));
    }

    #[test]
    fn an_invalid_image_archive_is_refused() {
        let refused = |all: &[(&str, &[u8])]| {
            let (_dir, all) = files(all);
            all.unwrap().images(Platforms::this()).unwrap_err()
        };
        assert!(refused(&[("etc/passwd", b"")]).contains("neither manifest.json"));
        assert!(refused(&[("manifest.json", b"{")]).contains("manifest.json: "));
        assert!(
            refused(&[("index.json", br#"{"manifests":[{"digest":"md5:1"}]}"#)]).contains("md5")
        );
        let (_dir, large) = files(&[("a", &[0; 20_000])]);
        assert!(large.unwrap_err().to_string().contains("too large"));
    }
}
