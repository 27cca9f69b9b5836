//! Writes images to an archive that is both a `docker save` archive and an OCI layout.
//!
//! The store keeps layers unpacked, not as their original archives, so each saved layer gets a new
//! digest and the image a new ID. Each layer is packed twice, first only to compute its digest,
//! because the digest is the file name in the tar header. All functions block.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use swarm_sys::pack::Packer;

use crate::store::{ImageRecord, ImageStore, digest_of};

/// A writer that only computes the size and hash of its input.
#[derive(Default)]
struct Measure {
    size: u64,
    hash: Sha256,
}

impl Write for Measure {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.size += bytes.len() as u64;
        self.hash.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn pack_layer<W: Write>(files: &OwnedFd, to: W) -> io::Result<W> {
    let mut packer = Packer::of_layer(to);
    packer.add_contents(files)?;
    packer.finish()
}

fn path(digest: &str) -> String {
    format!("blobs/sha256/{}", digest.trim_start_matches("sha256:"))
}

/// Writes `images`, each with its tags, to one archive.
pub(crate) fn save<W: Write>(
    store: &ImageStore,
    images: &[(ImageRecord, Vec<String>)],
    mut archive: Packer<W>,
) -> io::Result<()> {
    // Maps each layer's local digest to its digest and size in the archive.
    let mut packed: BTreeMap<&String, (String, u64)> = BTreeMap::new();
    let (mut docker, mut oci) = (Vec::new(), Vec::new());
    for (image, tags) in images {
        let mut layers = Vec::new();
        for id in &image.layers {
            if let Some(known) = packed.get(id) {
                layers.push(known.clone());
                continue;
            }
            let files = store
                .layers_dir()
                .join(ImageStore::layer_name(id))
                .join("fs");
            let files = OwnedFd::from(File::open(files)?);
            let Measure { size, hash } = pack_layer(&files, Measure::default())?;
            let digest = format!("sha256:{}", hex::encode(hash.finalize()));
            archive.stream(&path(&digest), size, |to| pack_layer(&files, to).map(drop))?;
            packed.insert(id, (digest.clone(), size));
            layers.push((digest, size));
        }
        let config = store.blob(&image.config).ok_or(io::ErrorKind::NotFound)?;
        let config = with_layers(&config, &layers)?;
        let id = digest_of(&config);
        archive.file(&path(&id), &config)?;
        let described: Vec<Value> = layers
            .iter()
            .map(|(digest, size)| json!({ "mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": digest, "size": size }))
            .collect();
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": { "mediaType": "application/vnd.oci.image.config.v1+json", "digest": id, "size": config.len() },
            "layers": described,
        })
        .to_string();
        let digest = digest_of(manifest.as_bytes());
        archive.file(&path(&digest), manifest.as_bytes())?;
        let entry = json!({ "mediaType": "application/vnd.oci.image.manifest.v1+json", "digest": digest, "size": manifest.len() });
        for tag in tags {
            let mut entry = entry.clone();
            entry["annotations"] = json!({ "io.containerd.image.name": tag });
            oci.push(entry);
        }
        if tags.is_empty() {
            oci.push(entry);
        }
        let layers: Vec<String> = layers.iter().map(|(digest, _)| path(digest)).collect();
        docker.push(json!({ "Config": path(&id), "RepoTags": tags, "Layers": layers }));
    }
    let index = json!({ "schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json", "manifests": oci });
    archive.file("index.json", index.to_string().as_bytes())?;
    archive.file("manifest.json", Value::from(docker).to_string().as_bytes())?;
    archive.file("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
    archive.finish().map(drop)
}

/// Returns the image configuration with its layer digests replaced by those in the archive.
fn with_layers(config: &[u8], layers: &[(String, u64)]) -> io::Result<Vec<u8>> {
    let mut config: Value = serde_json::from_slice(config)?;
    let digests: Vec<&String> = layers.iter().map(|(digest, _)| digest).collect();
    config["rootfs"] = json!({ "type": "layers", "diff_ids": digests });
    // The history must have exactly one step without `empty_layer` per layer. The store drops
    // duplicate layers, which leaves too many such steps, so mark the earliest ones as empty.
    let steps = config["history"].as_array_mut().into_iter().flatten();
    let mut makers: Vec<&mut Value> = steps.filter(|step| step["empty_layer"] != true).collect();
    let surplus = makers.len().saturating_sub(layers.len());
    for step in makers.iter_mut().take(surplus) {
        step["empty_layer"] = true.into();
    }
    Ok(serde_json::to_vec(&config)?)
}
