//! Images in unusual but valid encodings, which any rewriting would change.

use std::io::Write as _;

use serde_json::{Value, json};
use swarm_test_registry::{Registry, digest};

pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";

/// Builds a tar archive of regular files.
pub fn tar<P: AsRef<str>, B: AsRef<[u8]>>(files: impl IntoIterator<Item = (P, B)>) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.as_ref().len() as u64);
        header.set_mode(0o644);
        let added = archive.append_data(&mut header, path.as_ref(), bytes.as_ref());
        added.unwrap();
    }
    archive.into_inner().unwrap()
}

#[derive(Clone)]
pub struct Layer {
    pub blob: Vec<u8>,
    pub diff_id: String,
    suffix: &'static str,
}

impl Layer {
    /// Creates a layer that holds `file`. `suffix` is "+gzip", "+zstd" or empty.
    pub fn new(file: Option<&str>, suffix: &'static str) -> Self {
        let plain = tar(file.map(|name| (name, name)));
        let blob = match suffix {
            "+zstd" => zstd::encode_all(&plain[..], 1).unwrap(),
            // Several gzip members, as in estargz.
            "+gzip" => plain.chunks(700).flat_map(gzip).collect(),
            _ => plain.clone(),
        };
        Self {
            blob,
            diff_id: digest(&plain),
            suffix,
        }
    }
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

pub fn config(architecture: &str, layers: &[Layer]) -> Vec<u8> {
    let diff_ids: Vec<&String> = layers.iter().map(|layer| &layer.diff_id).collect();
    let rootfs = json!({ "type": "layers", "diff_ids": diff_ids });
    let config = json!({ "os": "linux", "architecture": architecture, "rootfs": rootfs });
    // Indented, so that parsing and rewriting it would change its digest.
    serde_json::to_vec_pretty(&config).unwrap()
}

/// Puts images into repositories, each under the tag "1".
pub trait Repositories {
    /// Returns the full reference for `name`, such as "app:1".
    fn name(&self, name: &str) -> String;

    /// Returns the digest that the tag has in `repository`.
    fn digest_in(&self, repository: &str) -> String;

    /// Adds an image, and returns its entry for an index.
    fn put_platform(&self, repository: &str, kind: &str, cpu: &str, layers: &[Layer]) -> Value;

    /// Adds an index, and returns its descriptor.
    fn put_index(&self, repository: &str, entries: &[Value]) -> Value;

    /// Adds an attestation as BuildKit writes it, and returns its entry for an index.
    fn put_attestation(&self, repository: &str) -> Value;

    /// Removes all manifests and blobs.
    fn clear(&self);
}

impl Repositories for Registry {
    fn name(&self, name: &str) -> String {
        format!("{}/{name}", self.address)
    }

    fn digest_in(&self, repository: &str) -> String {
        digest(&self.lock().manifests[&format!("{repository}:1")].1)
    }

    fn put_platform(&self, repository: &str, kind: &str, cpu: &str, layers: &[Layer]) -> Value {
        let config_type = "application/vnd.oci.image.config.v1+json";
        let config = put_blob(self, repository, config_type, &config(cpu, layers));
        let layers = layers.iter().map(|layer| {
            let media_type = format!("application/vnd.oci.image.layer.v1.tar{}", layer.suffix);
            put_blob(self, repository, &media_type, &layer.blob)
        });
        let manifest = json!({ "config": config, "layers": layers.collect::<Vec<_>>() });
        let mut entry = put_document(self, repository, kind, manifest);
        entry["platform"] = json!({ "os": "linux", "architecture": cpu });
        entry
    }

    fn put_index(&self, repository: &str, entries: &[Value]) -> Value {
        put_document(self, repository, OCI_INDEX, json!({ "manifests": entries }))
    }

    fn put_attestation(&self, repository: &str) -> Value {
        let platform = json!({ "os": "unknown", "architecture": "unknown" });
        let config_type = "application/vnd.oci.image.config.v1+json";
        let config = put_blob(
            self,
            repository,
            config_type,
            platform.to_string().as_bytes(),
        );
        let statement = put_blob(self, repository, "application/vnd.in-toto+json", b"{}");
        let manifest = json!({ "config": config, "layers": [statement] });
        let mut entry = put_document(self, repository, OCI_MANIFEST, manifest);
        entry["platform"] = platform;
        entry
    }

    fn clear(&self) {
        let mut state = self.lock();
        state.manifests.clear();
        state.blobs.clear();
    }
}

fn put_blob(registry: &Registry, repository: &str, media_type: &str, bytes: &[u8]) -> Value {
    let digest = registry.lock().link_blob(repository, bytes);
    json!({ "mediaType": media_type, "digest": digest, "size": bytes.len() })
}

fn put_document(registry: &Registry, repository: &str, kind: &str, mut document: Value) -> Value {
    document["schemaVersion"] = 2.into();
    document["mediaType"] = kind.into();
    let bytes = serde_json::to_vec_pretty(&document).unwrap();
    let digest = registry.lock().tag_manifest(repository, "1", kind, &bytes);
    json!({ "mediaType": kind, "digest": digest, "size": bytes.len() })
}
