//! Builds images from their descriptions and stores them in the lab's registry.
//!
//! Writes the registry's files directly, because builders and registries reject or repair the
//! unusual images that these tests need.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::archive;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const DOCKER: &str = "application/vnd.docker.distribution.manifest.v2+json";

/// An image as described under `[[image]]`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Image {
    /// Unique repository name.
    pub name: String,
    /// Base image: an image described earlier, or one of the lab's images.
    pub from: Option<String>,
    /// An image archive: the file name of a sample (`archives/samples.toml`), or an absolute path.
    pub archive: Option<String>,
    /// Which image of an archive that has several.
    pub tag: Option<String>,
    /// The layers of the archive are decompressed.
    #[serde(default)]
    decompress: bool,
    /// Commands of a shell that make `image.tar`, an archive, with `buildah` or `umoci`. `$ARCHIVES` is the
    /// directory of the sample archives.
    pub build: Option<String>,
    #[serde(default)]
    layers: Vec<Vec<Entry>>,
    /// Prebuilt layer files in `tests/cases/archives`, appended last and unchanged.
    #[serde(default)]
    files: Vec<String>,
    /// Number of times to repeat `layers`; `{n}` in paths and texts is the iteration number.
    #[serde(default = "once")]
    times: usize,
    /// How layers are compressed: "gzip", "zstd" or "none".
    #[serde(default)]
    compression: Compression,
    /// Fields of the configuration's `config`.
    #[serde(default)]
    config: BTreeMap<String, Value>,
    /// Top-level fields of the configuration.
    #[serde(default)]
    top: BTreeMap<String, Value>,
    /// Fields to remove from the configuration and its `config`.
    #[serde(default)]
    without: Vec<String>,
    /// Fields of the configuration's `config` that are null.
    #[serde(default)]
    nulls: Vec<String>,
    /// Whether the manifest uses Docker's schema 2.
    #[serde(default)]
    docker: bool,
    /// Fields of the manifest, or of the index.
    #[serde(default)]
    manifest: BTreeMap<String, Value>,
    /// If not empty, the result is an index of these images.
    #[serde(default)]
    index: Vec<Listed>,
}

fn once() -> usize {
    1
}

impl Image {
    /// The images that this one is made from.
    pub fn needs(&self) -> impl Iterator<Item = &str> {
        let listed = self.index.iter().map(|listed| listed.image.as_str());
        self.from.as_deref().into_iter().chain(listed)
    }
}

/// An index entry: an image described earlier, with its platform and annotations.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Listed {
    image: String,
    platform: Option<Value>,
    annotations: Option<Value>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Compression {
    #[default]
    Gzip,
    Zstd,
    None,
}

/// A layer entry. Exactly one of the fields `file` to `opaque` is set, to the entry's path.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Entry {
    file: Option<String>,
    dir: Option<String>,
    /// Symbolic link to `to`.
    link: Option<String>,
    /// Hard link to `to`, a path from the root.
    hard: Option<String>,
    /// Character device with the major and minor in `number`.
    char: Option<String>,
    block: Option<String>,
    pipe: Option<String>,
    /// Whiteout: deletes this path from lower layers.
    gone: Option<String>,
    /// Opaque whiteout: hides this directory's contents in lower layers.
    opaque: Option<String>,
    to: String,
    text: String,
    /// Repeats the text up to this many bytes.
    size: Option<u64>,
    number: [u32; 2],
    mode: Option<u32>,
    own: [u64; 2],
    time: Option<u64>,
    /// Extended attributes.
    xattr: BTreeMap<String, String>,
    /// Records of a PAX header.
    pax: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct File {
    #[serde(default)]
    image: Vec<Image>,
    #[serde(default, rename = "case")]
    _case: Vec<toml::Value>,
}

/// The images that are described in a directory.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn read(dir: &Path) -> Result<Vec<Image>> {
    let mut images = Vec::new();
    for path in case_files(dir)? {
        let file: File = toml::from_str(&fs::read_to_string(&path)?)
            .with_context(|| path.display().to_string())?;
        images.extend(file.image);
    }
    Ok(images)
}

/// The files of a registry (Docker's "distribution", version 2 of its layout).
pub struct Storage {
    root: PathBuf,
    layers: PathBuf,
    archives: PathBuf,
}

/// Digest and size of a blob.
#[derive(Clone, Debug)]
struct Blob {
    digest: String,
    size: u64,
}

impl Storage {
    /// The storage below `registry`, with the directory of the sample archives.
    #[must_use]
    pub fn new(registry: &Path, archives: &Path) -> Self {
        Self {
            root: registry.join("docker/registry/v2"),
            layers: Path::new(env!("CARGO_MANIFEST_DIR")).join("cases/archives"),
            archives: archives.to_owned(),
        }
    }

    /// The lowest layer of an image in the registry.
    ///
    /// # Errors
    /// Fails if there is no such image.
    pub fn base_layer(&self, name: &str) -> Result<Vec<u8>> {
        let (_, layers) = self.parts_of(name)?;
        let digest = layers.first().and_then(|layer| layer["digest"].as_str());
        Ok(fs::read(self.data(digest.context("no layer")?)?)?)
    }

    /// Makes an image and tags it "latest".
    ///
    /// # Errors
    /// Fails if the description is invalid or a file cannot be written.
    pub fn make(&self, image: &Image) -> Result<()> {
        let (text, parts) = if !image.index.is_empty() {
            self.index(image)?
        } else {
            self.image(image)?
        };
        self.tag(&image.name, &text, &parts)
    }

    fn index(&self, image: &Image) -> Result<(Vec<u8>, Vec<String>)> {
        let mut entries = Vec::new();
        let mut parts = Vec::new();
        for listed in &image.index {
            let (digest, text) = self.tagged(&listed.image)?;
            let manifest: Value = serde_json::from_slice(&text)?;
            let kind =
                manifest["mediaType"]
                    .as_str()
                    .unwrap_or(if manifest["manifests"].is_array() {
                        INDEX
                    } else {
                        MANIFEST
                    });
            let mut entry = json!({"mediaType": kind, "digest": digest, "size": text.len()});
            for (name, value) in [
                ("platform", &listed.platform),
                ("annotations", &listed.annotations),
            ] {
                if let Some(value) = value {
                    entry[name] = value.clone();
                }
            }
            entries.push(entry);
            // The listed images must also be in the index's repository.
            self.copy(&listed.image, &image.name)?;
            parts.push(digest);
        }
        let mut index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries});
        set(&mut index, &image.manifest);
        Ok((serde_json::to_vec(&index)?, parts))
    }

    fn image(&self, image: &Image) -> Result<(Vec<u8>, Vec<String>)> {
        let (mut config, mut layers) = match (&image.from, &image.archive, &image.build) {
            (Some(from), None, None) => self.parts_of(from)?,
            (None, Some(archive), None) => self.import(&self.archives.join(archive), image)?,
            (None, None, Some(commands)) => self.build(commands, image)?,
            (None, None, None) => {
                let empty = json!({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": {"type": "layers", "diff_ids": []}});
                (empty, Vec::new())
            }
            _ => bail!("{}: one of `from`, `archive` and `build`", image.name),
        };
        let kind = match (image.compression, image.docker) {
            (Compression::None, false) => "application/vnd.oci.image.layer.v1.tar",
            (Compression::Gzip, false) => "application/vnd.oci.image.layer.v1.tar+gzip",
            (Compression::Zstd, false) => "application/vnd.oci.image.layer.v1.tar+zstd",
            (Compression::None, true) => "application/vnd.docker.image.rootfs.diff.tar",
            (Compression::Gzip, true) => "application/vnd.docker.image.rootfs.diff.tar.gzip",
            (Compression::Zstd, true) => "application/vnd.docker.image.rootfs.diff.tar.zstd",
        };
        for number in 0..image.times {
            for layer in &image.layers {
                let (blob, plain) = self.layer(layer, number, image.compression)?;
                layers.push(json!({"mediaType": kind, "digest": blob.digest, "size": blob.size}));
                config["rootfs"]["diff_ids"]
                    .as_array_mut()
                    .context("diff_ids")?
                    .push(plain.into());
            }
        }
        for name in &image.files {
            let data = fs::read(self.layers.join(name)).context(name.clone())?;
            let plain = archive::decompress(&data)?;
            let blob = self.blob(&data)?;
            layers.push(json!({"mediaType": kind, "digest": blob.digest, "size": blob.size}));
            config["rootfs"]["diff_ids"]
                .as_array_mut()
                .context("diff_ids")?
                .push(hex(Sha256::new().chain_update(plain)).into());
        }
        if !(image.layers.is_empty() && image.files.is_empty())
            && let Some(fields) = config.as_object_mut()
        {
            // The history would not match the added layers.
            fields.remove("history");
        }
        if !config["config"].is_object() {
            config["config"] = json!({});
        }
        set(&mut config["config"], &image.config);
        for name in &image.nulls {
            config["config"][name] = Value::Null;
        }
        set(&mut config, &image.top);
        for name in &image.without {
            config["config"]
                .as_object_mut()
                .context("config")?
                .remove(name);
            config.as_object_mut().context("config")?.remove(name);
        }
        let config = self.blob(&serde_json::to_vec(&config)?)?;
        let (kind, config_kind) = if image.docker {
            (DOCKER, "application/vnd.docker.container.image.v1+json")
        } else {
            (MANIFEST, "application/vnd.oci.image.config.v1+json")
        };
        let mut manifest = json!({
            "schemaVersion": 2, "mediaType": kind, "layers": layers,
            "config": {"mediaType": config_kind, "digest": config.digest, "size": config.size},
        });
        set(&mut manifest, &image.manifest);
        let mut parts = vec![config.digest];
        parts.extend(
            layers
                .iter()
                .filter_map(|layer| Some(layer["digest"].as_str()?.to_owned())),
        );
        Ok((serde_json::to_vec(&manifest)?, parts))
    }

    /// Returns the configuration and layers of a stored image.
    fn parts_of(&self, name: &str) -> Result<(Value, Vec<Value>)> {
        let (_, text) = self.tagged(name)?;
        let manifest: Value = serde_json::from_slice(&text)?;
        let digest = manifest["config"]["digest"]
            .as_str()
            .with_context(|| format!("{name} is no image"))?;
        let config = serde_json::from_slice(&fs::read(self.data(digest)?)?)?;
        Ok((
            config,
            manifest["layers"].as_array().cloned().unwrap_or_default(),
        ))
    }

    /// Runs builder commands in a temporary directory; returns the image's configuration and
    /// layers.
    fn build(&self, commands: &str, image: &Image) -> Result<(Value, Vec<Value>)> {
        let dir = tempfile::tempdir()?;
        let here = dir.path().display();
        let storage = format!(
            "[storage]\ndriver = \"vfs\"\ngraphroot = \"{here}/storage\"\nrunroot = \"{here}/run\"\n"
        );
        fs::write(dir.path().join("storage.conf"), storage)?;
        let output = Command::new("sh")
            .args(["-euc", commands])
            .current_dir(&dir)
            .env("HOME", dir.path())
            .env("ARCHIVES", fs::canonicalize(&self.archives)?)
            .env("CONTAINERS_STORAGE_CONF", dir.path().join("storage.conf"))
            .env("BUILDAH_ISOLATION", "chroot")
            .stdin(Stdio::null())
            .output()?;
        let text = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "the builder failed: {text}");
        self.import(&dir.path().join("image.tar"), image)
    }

    /// Configuration and layers of an archive: what `docker save` writes, or an OCI layout.
    fn import(&self, path: &Path, image: &Image) -> Result<(Value, Vec<Value>)> {
        let tag = image.tag.as_ref();
        let saved = archive::read(path)?
            .into_iter()
            .find(|saved| tag.is_none_or(|tag| saved.tags.contains(tag)))
            .context("no such tag")?;
        let mut layers = Vec::new();
        for mut layer in saved.layers {
            if image.decompress {
                layer.data = archive::decompress(&layer.data)?;
                "application/vnd.oci.image.layer.v1.tar".clone_into(&mut layer.media_type);
            }
            let Blob { digest, size } = self.blob(&layer.data)?;
            layers.push(json!({"mediaType": layer.media_type, "digest": digest, "size": size}));
        }
        Ok((serde_json::from_slice(&saved.config)?, layers))
    }

    /// Writes a layer; returns its blob and its uncompressed digest.
    fn layer(
        &self,
        entries: &[Entry],
        number: usize,
        compression: Compression,
    ) -> Result<(Blob, String)> {
        fs::create_dir_all(&self.root)?;
        let mut file = tempfile::NamedTempFile::new_in(&self.root)?;
        let (blob, plain) = write_layer(file.as_file_mut(), entries, number, compression)?;
        let path = self.data(&blob.digest)?;
        fs::create_dir_all(path.parent().context("a blob has a directory")?)?;
        file.persist(path)?;
        Ok((blob, plain))
    }

    fn blob(&self, data: &[u8]) -> Result<Blob> {
        let digest = hex(Sha256::new().chain_update(data));
        let path = self.data(&digest)?;
        if !path.exists() {
            fs::create_dir_all(path.parent().context("a blob has a directory")?)?;
            let mut file = tempfile::NamedTempFile::new_in(&self.root)?;
            file.write_all(data)?;
            file.persist(path)?;
        }
        Ok(Blob {
            digest,
            size: data.len() as u64,
        })
    }

    fn data(&self, digest: &str) -> Result<PathBuf> {
        let hex = digest
            .strip_prefix("sha256:")
            .with_context(|| format!("not a digest: {digest}"))?;
        ensure!(hex.len() == 64, "not a digest: {digest}");
        Ok(self
            .root
            .join("blobs/sha256")
            .join(&hex[..2])
            .join(hex)
            .join("data"))
    }

    fn tag(&self, name: &str, manifest: &[u8], parts: &[String]) -> Result<()> {
        let digest = self.blob(manifest)?.digest;
        for part in parts {
            self.link(name, "_layers", part)?;
        }
        self.link(name, "_manifests/revisions", &digest)?;
        self.link(name, "_manifests/tags/latest/index", &digest)?;
        let current = self.repository(name).join("_manifests/tags/latest/current");
        fs::create_dir_all(&current)?;
        Ok(fs::write(current.join("link"), digest)?)
    }

    fn link(&self, name: &str, place: &str, digest: &str) -> Result<()> {
        let dir = self
            .repository(name)
            .join(place)
            .join(digest.replace(':', "/"));
        fs::create_dir_all(&dir)?;
        Ok(fs::write(dir.join("link"), digest)?)
    }

    fn repository(&self, name: &str) -> PathBuf {
        self.root.join("repositories").join(name)
    }

    /// Digest and text of the manifest that is tagged "latest".
    fn tagged(&self, name: &str) -> Result<(String, Vec<u8>)> {
        let link = self
            .repository(name)
            .join("_manifests/tags/latest/current/link");
        let digest =
            fs::read_to_string(link).with_context(|| format!("there is no image {name}"))?;
        let text = fs::read(self.data(&digest)?)?;
        Ok((digest, text))
    }

    /// Makes everything of one repository readable in another.
    fn copy(&self, from: &str, to: &str) -> Result<()> {
        for place in ["_layers/sha256", "_manifests/revisions/sha256"] {
            for entry in fs::read_dir(self.repository(from).join(place))
                .into_iter()
                .flatten()
                .flatten()
            {
                let digest = format!("sha256:{}", entry.file_name().to_string_lossy());
                self.link(to, place.trim_end_matches("/sha256"), &digest)?;
            }
        }
        Ok(())
    }
}

fn write_layer(
    file: &mut fs::File,
    entries: &[Entry],
    number: usize,
    compression: Compression,
) -> Result<(Blob, String)> {
    let packed = Hashed::new(io::BufWriter::new(file));
    let (mut packed, plain) = match compression {
        Compression::None => {
            let packed = pack(packed, entries, number)?;
            let plain = packed.hash.clone();
            (packed, plain)
        }
        Compression::Gzip => {
            let encoder = flate2::write::GzEncoder::new(packed, flate2::Compression::fast());
            let plain = pack(Hashed::new(encoder), entries, number)?;
            (plain.inner.finish()?, plain.hash)
        }
        Compression::Zstd => {
            let plain = pack(Hashed::new(zstd::Encoder::new(packed, 1)?), entries, number)?;
            (plain.inner.finish()?, plain.hash)
        }
    };
    packed.flush()?;
    Ok((
        Blob {
            digest: hex(packed.hash),
            size: packed.size,
        },
        hex(plain),
    ))
}

/// Writes the entries as a tar archive.
pub(super) fn pack<W: Write>(to: W, entries: &[Entry], number: usize) -> Result<W> {
    let mut archive = tar::Builder::new(to);
    let counted = |text: &str| text.replace("{n}", &number.to_string());
    for entry in entries {
        let kinds = [
            (&entry.file, tar::EntryType::Regular, 0o644),
            (&entry.dir, tar::EntryType::Directory, 0o755),
            (&entry.link, tar::EntryType::Symlink, 0o777),
            (&entry.hard, tar::EntryType::Link, 0o644),
            (&entry.char, tar::EntryType::Char, 0o666),
            (&entry.block, tar::EntryType::Block, 0o660),
            (&entry.pipe, tar::EntryType::Fifo, 0o644),
            (&entry.gone, tar::EntryType::Regular, 0o644),
            (&entry.opaque, tar::EntryType::Regular, 0o644),
        ];
        let mut given = kinds
            .iter()
            .filter_map(|(path, kind, mode)| Some((path.as_ref()?, *kind, *mode)));
        let (Some((path, kind, mode)), None) = (given.next(), given.next()) else {
            bail!("an entry of a layer is one of file, dir, link, …: {entry:?}");
        };
        let mut path = counted(path);
        if entry.gone.is_some() {
            let (dir, name) = path.rsplit_once('/').unwrap_or((".", &path));
            path = format!("{dir}/.wh.{name}");
        } else if entry.opaque.is_some() {
            path += "/.wh..wh..opq";
        }
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(entry.mode.unwrap_or(mode));
        header.set_uid(entry.own[0]);
        header.set_gid(entry.own[1]);
        header.set_mtime(entry.time.unwrap_or(1_600_000_000));
        let mut records: Vec<(String, String)> = entry.pax.clone().into_iter().collect();
        records.extend(
            entry
                .xattr
                .iter()
                .map(|(name, value)| (format!("SCHILY.xattr.{name}"), value.clone())),
        );
        if !records.is_empty() {
            archive.append_pax_extensions(
                records
                    .iter()
                    .map(|(name, value)| (name.as_str(), value.as_bytes())),
            )?;
        }
        if matches!(kind, tar::EntryType::Symlink | tar::EntryType::Link) {
            header.set_size(0);
            archive.append_link(&mut header, &path, counted(&entry.to))?;
            continue;
        }
        if matches!(kind, tar::EntryType::Char | tar::EntryType::Block) {
            header.set_device_major(entry.number[0])?;
            header.set_device_minor(entry.number[1])?;
        }
        let text = counted(&entry.text);
        let size = entry.size.unwrap_or(text.len() as u64);
        header.set_size(size);
        let text = if text.is_empty() {
            vec![0; 1 << 16]
        } else {
            text.into_bytes()
        };
        archive.append_data(&mut header, &path, Repeated { text, at: 0 }.take(size))?;
    }
    Ok(archive.into_inner()?)
}

/// A reader that repeats a text forever.
struct Repeated {
    text: Vec<u8>,
    at: usize,
}

impl Read for Repeated {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = buffer.len().min(self.text.len() - self.at);
        buffer[..count].copy_from_slice(&self.text[self.at..self.at + count]);
        self.at = (self.at + count) % self.text.len();
        Ok(count)
    }
}

/// A writer that counts and hashes the bytes written.
struct Hashed<W> {
    inner: W,
    hash: Sha256,
    size: u64,
}

impl<W> Hashed<W> {
    fn new(inner: W) -> Self {
        Self {
            inner,
            hash: Sha256::new(),
            size: 0,
        }
    }
}

impl<W: Write> Write for Hashed<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(data)?;
        self.hash.update(&data[..count]);
        self.size += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

fn hex(hash: Sha256) -> String {
    format!("sha256:{}", hex::encode(hash.finalize()))
}

fn set(object: &mut Value, fields: &BTreeMap<String, Value>) {
    for (name, value) in fields {
        object[name] = value.clone();
    }
}

/// The files of cases, sorted.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn case_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(dir).with_context(|| dir.display().to_string())?;
    let mut files: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    files.retain(|path| {
        path.extension()
            .is_some_and(|extension| extension == "toml")
    });
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests;
