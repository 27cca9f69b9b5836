//! Reads images from a `docker save` archive or an OCI layout.
//!
//! The manifest may be the last entry, so the whole archive is extracted to disk first. The archive
//! is untrusted: its paths are used only as lookup keys, and sizes and counts are limited.
//! All functions block.

mod in_place;
mod origin;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use swarm_space::{Guard, Guarded};

pub use self::origin::{Origin, Selected};
use crate::MAX_JSON;
use crate::archive::{Archive, Compression, Kind, decompress};
use crate::config::null_is_default;
use crate::digest::{self, Digester, parse_digest};
use crate::document::{Descriptor, Document, MAX_DEPTH};
use crate::error::ArchiveError;
use crate::platform::Platforms;

/// Maximum number of files in one archive.
const MAX_FILES: usize = 20_000;
/// Maximum length of a path or a link's target in bytes. All of them are kept in memory.
const MAX_PATH: usize = 1024;

/// The extracted files of an archive, by their path in the archive.
#[derive(Debug, Default)]
pub struct Files(BTreeMap<PathBuf, Extracted>);

/// An extracted file.
#[derive(Clone, Debug)]
pub struct Extracted {
    /// The path on disk.
    pub place: PathBuf,
    /// Where the contents start in `place`. Zero unless [`crate::Bundle::read_file`] has left the
    /// file in its archive.
    pub start: u64,
    /// The digest of the file's contents. For a file that is left in its archive, it may be only what
    /// a manifest claims.
    pub digest: String,
    /// The size in bytes.
    pub size: u64,
}

impl Extracted {
    /// Returns the contents from `offset` on.
    pub fn open(&self, offset: u64) -> io::Result<io::Take<File>> {
        let (mut file, offset) = (File::open(&self.place)?, offset.min(self.size));
        file.seek(SeekFrom::Start(self.start + offset))?;
        Ok(file.take(self.size - offset))
    }

    /// Reads the contents, and returns their digest.
    pub fn compute_digest(&self) -> io::Result<String> {
        Ok(digest::copy(self.open(0)?, io::sink(), self.size)?.0)
    }
}

/// An image in an archive.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ArchivedImage {
    /// Archive path of the configuration.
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
    /// Writes `contents` into `dir` as the file `name`, and returns its digest. Fails if it exceeds
    /// `max_bytes`.
    pub fn add(
        &mut self,
        dir: &Path,
        name: &str,
        contents: impl Read,
        max_bytes: u64,
    ) -> io::Result<String> {
        let place = dir.join(name);
        let (digest, size) =
            digest::copy(contents, Guarded::new(File::create_new(&place)?), max_bytes)?;
        let file = Extracted {
            place,
            start: 0,
            digest: digest.clone(),
            size,
        };
        self.0.insert(name.into(), file);
        Ok(digest)
    }

    /// Writes all files of an archive, plain or compressed, into the empty directory `dir`.
    pub fn collect(archive: impl Read, dir: &Path, max_bytes: u64) -> io::Result<Self> {
        Self::collect_except(decompress(archive)?, dir, max_bytes, |_, _, _| Ok(None))
    }

    /// Extracts the files of a plain archive, except those that `locate` finds by path and size.
    fn collect_except<R: Read>(
        archive: R,
        dir: &Path,
        max_bytes: u64,
        locate: impl Fn(&mut Archive<R>, &Path, u64) -> io::Result<Option<Extracted>>,
    ) -> io::Result<Self> {
        let mut archive = Archive::new(archive);
        let (mut files, mut links) = (BTreeMap::new(), Vec::new());
        let mut left = max_bytes;
        let mut count = 0;
        while let Some(entry) = archive.next_entry()? {
            if count + links.len() >= MAX_FILES {
                return Err(io::Error::other("the archive contains too many files"));
            }
            let is_long = |path: &Path| path.as_os_str().len() > MAX_PATH;
            if is_long(&entry.path)
                || matches!(&entry.kind, Kind::Symlink(to) | Kind::Link(to) if is_long(to))
            {
                return Err(io::Error::other(format!(
                    "the archive contains a path of more than {MAX_PATH} bytes: create it with `docker save`"
                )));
            }
            let path = plain(&entry.path);
            match entry.kind {
                Kind::File { size } => {
                    let rest = left.checked_sub(size);
                    left = rest.ok_or_else(|| io::Error::other("the archive is too large"))?;
                    count += 1;
                    let file = match locate(&mut archive, &path, size)? {
                        Some(file) => file,
                        None => extract(&mut archive, dir.join(count.to_string()), size)?,
                    };
                    files.insert(path, file);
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
            if let Some(file) = files.get(&target).cloned() {
                files.insert(path, file);
            }
        }
        Ok(Self(files))
    }

    /// Returns the file at `path` in the archive.
    pub fn file(&self, path: &Path) -> Result<&Extracted, ArchiveError> {
        let found = self.0.get(path);
        found.ok_or_else(|| ArchiveError::MissingFile(path.to_owned()))
    }

    /// Reads a file of at most [`MAX_JSON`] bytes.
    pub fn read(&self, path: &Path) -> Result<Vec<u8>, ArchiveError> {
        let Extracted { place, size, .. } = self.file(path)?;
        let (path, size) = (path.to_owned(), *size);
        if size > MAX_JSON {
            return Err(ArchiveError::TooLarge { path, size });
        }
        fs::read(place).map_err(|source| ArchiveError::Read { path, source })
    }

    /// Reads a file and parses it as JSON.
    pub fn json<T: DeserializeOwned>(&self, path: &Path) -> Result<T, ArchiveError> {
        let bytes = self.read(path)?;
        serde_json::from_slice(&bytes).map_err(|source| ArchiveError::Parse {
            path: path.to_owned(),
            source,
        })
    }

    /// Creates the manifest of an image that has none in the archive.
    pub fn generate_manifest(
        &self,
        image: &ArchivedImage,
        config: &[u8],
    ) -> Result<Document, ArchiveError> {
        let mut layers = Vec::new();
        for layer in &image.layers {
            let file = self.file(layer)?;
            let compression = file.open(0).and_then(Compression::of_file);
            let compression = compression.map_err(|source| ArchiveError::Read {
                path: layer.clone(),
                source,
            })?;
            let media_type = compression.layer_media_type();
            layers.push(Descriptor::new(media_type, &file.digest, file.size));
        }
        Ok(Document::generate(config, &layers))
    }

    fn document(&self, path: &Path) -> Result<Document, ArchiveError> {
        Document::parse(self.read(path)?).map_err(|source| ArchiveError::Parse {
            path: path.to_owned(),
            source,
        })
    }

    /// Lists the images in the archive. For a multi-platform image, picks the best match for
    /// `machine`.
    pub fn images(&self, machine: &Platforms) -> Result<Vec<ArchivedImage>, ArchiveError> {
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
            return Err(ArchiveError::NoIndex);
        }
        let index = self.document(Path::new("index.json"))?;
        let mut found: Vec<ArchivedImage> = Vec::new();
        for entry in self.best_entries(&index, machine) {
            let name = entry.image_name().cloned();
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
        if found.is_empty() {
            Err(ArchiveError::NoImage)
        } else {
            Ok(found)
        }
    }

    /// Returns the entries of `index.json`. Where it lists several platforms under one name, leaves
    /// out those that suit `machine` less than another.
    fn best_entries<'a>(&self, index: &'a Document, machine: &Platforms) -> Vec<&'a Descriptor> {
        let rank = |entry: &Descriptor| {
            let image = self.oci_image(&entry.digest, machine, 0).ok()??;
            match &entry.platform {
                Some(it) => machine.rank(&it.os, &it.architecture, &it.variant),
                None => self.rank(&image.config, machine),
            }
        };
        let (mut ranked, mut best) = (Vec::new(), BTreeMap::new());
        for entry in &index.manifests {
            let rank = rank(entry).unwrap_or(usize::MAX);
            let lowest = best.entry(entry.name_or_tag()).or_insert(rank);
            *lowest = rank.min(*lowest);
            ranked.push((entry, rank));
        }
        ranked.retain(|(entry, rank)| best[&entry.name_or_tag()] == *rank);
        ranked.into_iter().map(|(entry, _)| entry).collect()
    }

    fn oci_image(
        &self,
        digest: &str,
        machine: &Platforms,
        depth: u32,
    ) -> Result<Option<ArchivedImage>, ArchiveError> {
        let manifest = self.document(&blob(digest)?)?;
        if let Some(config) = manifest.config {
            let layers = manifest.layers.iter().map(|layer| blob(&layer.digest));
            return Ok(Some(ArchivedImage {
                config: blob(&config.digest)?,
                layers: layers.collect::<Result<_, _>>()?,
                names: Vec::new(),
            }));
        }
        if depth == MAX_DEPTH {
            return Err(ArchiveError::TooDeep);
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

fn blob(digest: &str) -> Result<PathBuf, ArchiveError> {
    let hex =
        parse_digest(digest).ok_or_else(|| ArchiveError::UnsupportedDigest(digest.to_owned()))?;
    Ok(Path::new("blobs/sha256").join(hex))
}

/// Writes the archive's current file, which has `size` bytes, to `place`.
fn extract(archive: &mut Archive<impl Read>, place: PathBuf, size: u64) -> io::Result<Extracted> {
    let file = File::create_new(&place)?;
    let mut hash = Digester::new(io::sink());
    let mut buffer = vec![0; 128 << 10];
    let (mut end, mut space) = (0, Guard::default());
    loop {
        let piece = archive.read_piece(&mut buffer)?;
        let (offset, length) = piece.map_or((size, 0), |piece| (piece.offset, piece.length));
        if offset < end || offset.saturating_add(length as u64) > size {
            return Err(io::Error::other("a sparse file has an invalid sparse map"));
        }
        // The holes of a sparse file read as zeros.
        io::copy(&mut io::repeat(0).take(offset - end), &mut hash)?;
        if length == 0 {
            break;
        }
        hash.write_all(&buffer[..length])?;
        space.take(&file, length as u64)?;
        file.write_all_at(&buffer[..length], offset)?;
        end = offset + length as u64;
    }
    file.set_len(size)?;
    let (digest, size) = hash.finish();
    Ok(Extracted {
        place,
        start: 0,
        digest,
        size,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::digest::digest_of;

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
            all.unwrap()
                .images(Platforms::this())
                .unwrap_err()
                .to_string()
        };
        assert!(refused(&[("etc/passwd", b"")]).contains("neither manifest.json"));
        assert!(refused(&[("manifest.json", b"{")]).contains("manifest.json: "));
        assert!(
            refused(&[("index.json", br#"{"manifests":[{"digest":"md5:1"}]}"#)]).contains("md5")
        );
        let (_dir, large) = files(&[("a", &[0; 20_000])]);
        assert!(large.unwrap_err().to_string().contains("too large"));
    }

    #[test]
    fn long_paths_are_not_kept_in_memory() {
        let long = "a".repeat(1 << 20);
        for (path, target) in [(&*long, "b"), ("b", &long)] {
            let mut builder = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(tar::EntryType::Symlink);
            header.set_size(0);
            builder.append_link(&mut header, path, target).unwrap();
            let (archive, dir) = (builder.into_inner().unwrap(), tempfile::tempdir().unwrap());
            let error = Files::collect(&*archive, dir.path(), 0).unwrap_err();
            assert!(error.to_string().contains("1024 bytes"), "{error}");
        }
    }
}
