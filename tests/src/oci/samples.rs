//! Writes the sample image archives that `tests/cases/archives/samples.toml` describes, in the formats of real builders.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde::Deserialize;
use serde_json::{Value, json};

use super::archive::{decompress, digest};
use super::images::{Entry, pack};

/// One archive.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Sample {
    format: Format,
    #[serde(default)]
    compression: Compression,
    images: Vec<Image>,
}

#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
enum Format {
    /// `docker save` before version 25: a directory for each layer, and symbolic links for repeated ones.
    DockerLegacy,
    /// `docker save` from version 25: an OCI layout with a `manifest.json`.
    DockerV25,
    /// kaniko and crane: files named after their digests, beside a `manifest.json`.
    Kaniko,
    Oci,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Compression {
    #[default]
    None,
    Gzip,
    Zstd,
    Estargz,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Image {
    tag: String,
    /// The lowest layer is a busybox.
    #[serde(default)]
    busybox: bool,
    layers: Vec<Vec<Entry>>,
    /// The configuration's `config`.
    #[serde(default)]
    config: BTreeMap<String, Value>,
    /// The history has a step without a layer before each layer, and one at its end.
    #[serde(default)]
    empty_steps: bool,
}

/// Writes each sample into `dir` as `NAME.tar`. `busybox` is a layer that has a shell.
///
/// # Errors
/// Fails if a description is wrong, or a file cannot be written.
pub fn write(dir: &Path, busybox: &[u8]) -> Result<()> {
    let samples: BTreeMap<String, Sample> =
        toml::from_str(include_str!("../../cases/archives/samples.toml"))?;
    let busybox = decompress(busybox)?;
    for (name, sample) in samples {
        let archive = sample.archive(&busybox).context(name.clone())?;
        fs::write(dir.join(format!("{name}.tar")), archive)?;
    }
    Ok(())
}

impl Sample {
    fn archive(&self, busybox: &[u8]) -> Result<Vec<u8>> {
        let mut out = Writer::new();
        let (mut docker, mut oci) = (Vec::new(), Vec::new());
        for image in &self.images {
            let mut layers = Vec::from_iter(image.busybox.then(|| busybox.to_vec()));
            for entries in &image.layers {
                layers.push(pack(Vec::new(), entries, 0)?);
            }
            let (mut paths, mut descriptors, mut diff_ids) = (Vec::new(), Vec::new(), Vec::new());
            for layer in layers {
                let (suffix, blob) = self.compression.apply(&layer)?;
                diff_ids.push(digest(&decompress(&blob)?));
                descriptors.push(descriptor(&format!("layer.v1.tar{suffix}"), &blob));
                paths.push(match self.format {
                    Format::DockerLegacy => {
                        let id = hex(format!("{}{diff_ids:?}", image.tag).as_bytes());
                        out.legacy_layer(&id, &blob)?
                    }
                    Format::Kaniko => out.file(format!("{}.tar.gz", hex(&blob)), &blob)?,
                    Format::DockerV25 | Format::Oci => out.blob(&blob)?,
                });
            }
            let config = image.configuration(&diff_ids).to_string().into_bytes();
            let path = match self.format {
                Format::DockerLegacy => out.file(format!("{}.json", hex(&config)), &config)?,
                Format::Kaniko => out.file(digest(&config), &config)?,
                Format::DockerV25 | Format::Oci => out.blob(&config)?,
            };
            docker.push(json!({"Config": path, "RepoTags": [image.tag], "Layers": paths}));
            if matches!(self.format, Format::DockerV25 | Format::Oci) {
                let manifest = json!({
                    "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
                    "config": descriptor("config.v1+json", &config), "layers": descriptors,
                });
                let manifest = manifest.to_string().into_bytes();
                out.blob(&manifest)?;
                let mut entry = descriptor("manifest.v1+json", &manifest);
                entry["annotations"] = json!({"io.containerd.image.name": image.tag});
                oci.push(entry);
            }
        }
        if !oci.is_empty() {
            out.json("index.json", &json!({"schemaVersion": 2, "manifests": oci}))?;
            out.json("oci-layout", &json!({"imageLayoutVersion": "1.0.0"}))?;
        }
        if self.format != Format::Oci {
            out.json("manifest.json", &docker.into())?;
        }
        Ok(out.tar.into_inner()?)
    }
}

impl Image {
    fn configuration(&self, diff_ids: &[String]) -> Value {
        let empty = json!({"created_by": "/bin/sh -c #(nop) LABEL a=b", "empty_layer": true});
        let empty = self.empty_steps.then_some(empty);
        let mut history = Vec::new();
        for _ in diff_ids {
            history.extend(empty.clone());
            history.push(json!({"created_by": "/bin/sh -c make"}));
        }
        history.extend(empty);
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        json!({
            "architecture": architecture, "os": "linux", "created": "2020-09-13T12:26:40Z",
            "config": self.config, "history": history,
            "rootfs": {"type": "layers", "diff_ids": diff_ids},
        })
    }
}

fn hex(data: &[u8]) -> String {
    digest(data).replace("sha256:", "")
}

fn descriptor(kind: &str, data: &[u8]) -> Value {
    let media_type = format!("application/vnd.oci.image.{kind}");
    json!({"mediaType": media_type, "digest": digest(data), "size": data.len()})
}

/// A tar archive under construction. Its methods return the path that they wrote.
struct Writer {
    tar: tar::Builder<Vec<u8>>,
    /// The path of each legacy layer, by its digest.
    layers: BTreeMap<String, String>,
}

impl Writer {
    fn new() -> Self {
        Self {
            tar: tar::Builder::new(Vec::new()),
            layers: BTreeMap::new(),
        }
    }

    fn header(kind: tar::EntryType, size: usize) -> tar::Header {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(size as u64);
        header
    }

    fn file(&mut self, path: String, data: &[u8]) -> Result<String> {
        let mut header = Self::header(tar::EntryType::Regular, data.len());
        self.tar.append_data(&mut header, &path, data)?;
        Ok(path)
    }

    fn json(&mut self, path: &str, value: &Value) -> Result<String> {
        self.file(path.to_owned(), value.to_string().as_bytes())
    }

    fn blob(&mut self, data: &[u8]) -> Result<String> {
        self.file(format!("blobs/sha256/{}", hex(data)), data)
    }

    fn legacy_layer(&mut self, id: &str, data: &[u8]) -> Result<String> {
        self.file(format!("{id}/VERSION"), b"1.0")?;
        self.json(&format!("{id}/json"), &json!({"id": id}))?;
        let path = format!("{id}/layer.tar");
        let Some(first) = self.layers.get(&digest(data)) else {
            self.layers.insert(digest(data), path.clone());
            return self.file(path, data);
        };
        let mut header = Self::header(tar::EntryType::Symlink, 0);
        let target = format!("../{first}");
        self.tar.append_link(&mut header, &path, target)?;
        Ok(path)
    }
}

impl Compression {
    /// The suffix of the layer's media type, and its blob.
    fn apply(self, layer: &[u8]) -> Result<(&'static str, Vec<u8>)> {
        Ok(match self {
            Self::None => ("", layer.to_vec()),
            Self::Gzip => ("+gzip", gzip(layer)?),
            Self::Zstd => ("+zstd", zstd::encode_all(layer, 1)?),
            Self::Estargz => ("+gzip", estargz(layer)?),
        })
    }
}

fn gzip(data: &[u8]) -> Result<Vec<u8>> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(data)?;
    Ok(encoder.finish()?)
}

/// Starts a gzip member at the contents of each file, and appends a table of contents and an empty member whose header
/// has the table's offset.
fn estargz(layer: &[u8]) -> Result<Vec<u8>> {
    const END_OF_ARCHIVE: usize = 1024;
    let (mut blob, mut entries, mut done) = (Vec::new(), Vec::new(), 0);
    for entry in tar::Archive::new(layer).entries()? {
        let entry = entry?;
        if entry.size() > 0 {
            let contents = usize::try_from(entry.raw_file_position())?;
            blob.extend(gzip(&layer[done..contents])?);
            done = contents;
            let (name, size) = (entry.path()?, entry.size());
            entries.push(json!({"name": name, "type": "reg", "size": size, "offset": blob.len()}));
        }
    }
    blob.extend(gzip(&layer[done..layer.len() - END_OF_ARCHIVE])?);
    let offset = blob.len();
    let mut table = Writer::new();
    let contents = json!({"version": 1, "entries": entries});
    table.json("stargz.index.json", &contents)?;
    blob.extend(gzip(&table.tar.into_inner()?)?);
    let extra = [&b"SG\x16\0"[..], format!("{offset:016x}STARGZ").as_bytes()].concat();
    let footer = flate2::GzBuilder::new().extra(extra);
    Ok(footer.write(blob, flate2::Compression::none()).finish()?)
}

#[cfg(test)]
mod tests {
    use super::super::archive::{Node, flatten, list, read};
    use super::*;

    #[test]
    fn every_sample_reads_back_with_the_files_that_it_describes() -> Result<()> {
        let dir = tempfile::tempdir()?;
        write(dir.path(), &pack(Vec::new(), &[], 0)?)?;
        let mut files = BTreeMap::new();
        for path in list(dir.path())? {
            for (number, image) in read(&path)?.into_iter().enumerate() {
                let mut tree = flatten(image.layers.iter().map(|layer| &layer.data[..]))?;
                tree.retain(|_, node| *node != Node::Directory);
                let names: Vec<_> = tree.keys().map(|it| it.to_string_lossy()).collect();
                let sample = path.file_stem().context("a name")?.display();
                files.insert(format!("{sample} {number}"), names.join(" "));
            }
        }
        for (sample, expected) in [
            ("whiteouts 0", "again/new kept opaque/new"),
            (
                "overwritten 0",
                "dir-to-file file-to-dir/inner link-to-file text",
            ),
            ("bundle 0", "first shared"),
            ("bundle 1", "second shared"),
            ("oci-zstd 0", "docs/guide docs/large"),
            (
                "oci-estargz 0",
                ".no.prefetch.landmark docs/guide docs/large stargz.index.json",
            ),
        ] {
            assert_eq!(files[sample], expected, "{sample}");
        }
        Ok(())
    }
}
