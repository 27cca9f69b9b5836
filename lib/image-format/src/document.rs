//! Manifests and indexes as content: their exact bytes, and the digests that they refer to. Does no
//! I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::config::null_is_default;
use crate::digest::digest_of;

/// Maximum nesting depth of indexes.
pub const MAX_DEPTH: u32 = 4;

/// The media type of an OCI index.
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";

/// The annotation in an OCI layout's `index.json` that holds an image's full name.
pub const NAME_ANNOTATION: &str = "io.containerd.image.name";
/// The annotation that holds an image's tag. Some tools write the full name there.
pub const TAG_ANNOTATION: &str = "org.opencontainers.image.ref.name";

/// A reference to a blob, a manifest or an index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// Empty if the document omits it.
    #[serde(default, deserialize_with = "null_is_default")]
    pub media_type: String,
    /// The digest of the content, such as "sha256:…".
    pub digest: String,
    /// The size of the content in bytes.
    #[serde(default)]
    pub size: u64,
    /// Metadata, such as the name of an image.
    #[serde(default, deserialize_with = "null_is_default")]
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// The platform of an index entry.
    #[serde(skip_serializing)]
    pub platform: Option<Platform>,
}

/// The platform of an index entry or of an image configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// The operating system, such as "linux".
    #[serde(deserialize_with = "null_is_default")]
    pub os: String,
    /// Docker's name for the CPU architecture, such as "arm64".
    #[serde(deserialize_with = "null_is_default")]
    pub architecture: String,
    /// The version of the architecture, such as "v8"; may be empty.
    #[serde(deserialize_with = "null_is_default")]
    pub variant: String,
}

impl Descriptor {
    /// Creates a descriptor without annotations or platform.
    pub fn new(media_type: &str, digest: &str, size: u64) -> Self {
        Self {
            media_type: media_type.to_owned(),
            digest: digest.to_owned(),
            size,
            ..Self::default()
        }
    }

    /// Returns the image name that an entry of `index.json` carries. Ignores a name that is only a
    /// tag, such as "latest", because it lacks a repository.
    pub fn image_name(&self) -> Option<&String> {
        self.name_or_tag().filter(|name| name.contains([':', '/']))
    }

    /// Returns the image name or the bare tag that an entry of `index.json` carries.
    pub(crate) fn name_or_tag(&self) -> Option<&String> {
        let keys = [NAME_ANNOTATION, TAG_ANNOTATION];
        keys.iter().find_map(|key| self.annotations.get(*key))
    }
}

/// A manifest or an index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Document {
    /// The exact JSON text.
    #[serde(skip)]
    pub bytes: Vec<u8>,
    /// The digest of `bytes`.
    #[serde(skip)]
    pub digest: String,
    #[serde(deserialize_with = "null_is_default")]
    media_type: String,
    /// The image configuration; `None` in an index.
    pub config: Option<Descriptor>,
    /// The layers of a manifest, lowest first.
    #[serde(deserialize_with = "null_is_default")]
    pub layers: Vec<Descriptor>,
    /// The entries of an index.
    #[serde(deserialize_with = "null_is_default")]
    pub manifests: Vec<Descriptor>,
}

impl Document {
    /// Parses a document, and computes its digest.
    pub fn parse(bytes: Vec<u8>) -> serde_json::Result<Self> {
        let parsed: Self = serde_json::from_slice(&bytes)?;
        Ok(Self {
            digest: digest_of(&bytes),
            bytes,
            ..parsed
        })
    }

    /// Creates the manifest of an image that has none. The same inputs give the same bytes.
    pub fn generate(config: &[u8], layers: &[Descriptor]) -> Self {
        // A struct fixes the order of the keys, which in a JSON map depends on a Cargo feature.
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Manifest<'a> {
            schema_version: u32,
            media_type: &'a str,
            config: Descriptor,
            layers: &'a [Descriptor],
        }
        let bytes = serde_json::to_vec(&Manifest {
            schema_version: 2,
            media_type: OCI_MANIFEST,
            config: Descriptor::new(OCI_CONFIG, &digest_of(config), config.len() as u64),
            layers,
        });
        let generated = bytes.and_then(Self::parse);
        generated.expect("a generated manifest is valid JSON")
    }

    /// Returns the descriptor that refers to this document.
    pub fn descriptor(&self) -> Descriptor {
        // Only the OCI formats may omit their media type.
        let media_type = match (self.media_type.as_str(), &self.config) {
            ("", Some(_)) => OCI_MANIFEST,
            ("", None) => OCI_INDEX,
            (declared, _) => declared,
        };
        Descriptor::new(media_type, &self.digest, self.bytes.len() as u64)
    }

    /// Returns the layers and then the configuration.
    pub fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        self.layers.iter().chain(&self.config)
    }
}

/// Returns the documents that `root` leads to, each once, with every index after its entries.
/// Skips those for which `read` returns `None`.
pub fn walk(root: &str, mut read: impl FnMut(&str) -> Option<Document>) -> Vec<Document> {
    fn visit(
        digest: &str,
        depth: u32,
        read: &mut dyn FnMut(&str) -> Option<Document>,
        seen: &mut BTreeSet<String>,
        found: &mut Vec<Document>,
    ) {
        if depth > MAX_DEPTH || !seen.insert(digest.to_owned()) {
            return;
        }
        let Some(document) = read(digest) else { return };
        for entry in &document.manifests {
            visit(&entry.digest, depth + 1, read, seen, found);
        }
        found.push(document);
    }
    let mut found = Vec::new();
    visit(root, 0, &mut read, &mut BTreeSet::new(), &mut found);
    found
}

/// Returns the path of a blob in an OCI layout.
pub fn layout_path(digest: &str) -> String {
    format!("blobs/{}", digest.replacen(':', "/", 1))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn index(entries: &[&str]) -> Document {
        let entries: Vec<_> = entries.iter().map(|it| json!({ "digest": it })).collect();
        Document::parse(json!({ "manifests": entries }).to_string().into_bytes()).unwrap()
    }

    /// Nodes of different releases must give a loaded image the same manifest digest.
    #[test]
    fn a_generated_manifest_has_fixed_bytes() {
        let manifest = Document::generate(b"", &[Descriptor::new("tar", "sha256:1", 2)]);
        let expected = format!(
            r#"{{"schemaVersion":2,"mediaType":"{OCI_MANIFEST}","config":{{"mediaType":"{OCI_CONFIG}","digest":"{}","size":0}},"layers":[{{"mediaType":"tar","digest":"sha256:1","size":2}}]}}"#,
            digest_of(b"")
        );
        assert_eq!(String::from_utf8(manifest.bytes).unwrap(), expected);
    }

    #[test]
    fn a_walk_lists_each_present_entry_once_and_before_its_index() {
        let image = Document::generate(b"{}", &[]);
        let inner = index(&[&image.digest, "sha256:absent"]);
        let outer = index(&[&inner.digest, &image.digest]);
        let all = [image, inner, outer];
        let read = |digest: &str| all.iter().find(|it| it.digest == digest).cloned();
        assert_eq!(walk(&all[2].digest, read), all);
        assert_eq!(all[2].descriptor().media_type, OCI_INDEX);
    }
}
