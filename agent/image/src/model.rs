//! Images as clients see them, and the parameters and results of operations on them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// An image stored on this node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Image {
    /// The digest of the image configuration, such as "sha256:…".
    pub id: String,
    /// Tags in Docker's short form, such as "nginx:latest" or "host:5000/name:1".
    pub tags: Vec<String>,
    /// Repository digests, such as "nginx@sha256:…".
    pub digests: Vec<String>,
    /// The build time from the image configuration, in RFC 3339 format; may be empty.
    pub created: String,
    /// Unpacked size of all layers, in bytes.
    pub size: u64,
    /// CPU architecture, such as "amd64".
    pub architecture: String,
    /// CPU variant, such as "v8"; may be empty.
    pub variant: String,
    /// Operating system, such as "linux".
    pub os: String,
    /// The image's author; may be empty.
    pub author: String,
    /// The author's comment; may be empty.
    pub comment: String,
    /// Digests of the uncompressed layers (diff IDs), lowest first.
    pub layers: Vec<String>,
    /// Default container settings, with the keys of Docker's API: `Env`, `Cmd`, `Entrypoint`,
    /// `Volumes`, `ExposedPorts`, `Labels` and so on.
    pub config: Value,
}

impl Image {
    /// Returns the image's labels.
    #[must_use]
    pub fn labels(&self) -> BTreeMap<String, String> {
        serde_json::from_value(self.config["Labels"].clone()).unwrap_or_default()
    }
}

/// One build step in an image's history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryEntry {
    /// The image ID if this is the newest build step; otherwise `<missing>`, as in Docker.
    pub id: String,
    /// Creation time in RFC 3339 format; may be empty.
    pub created: String,
    /// The build instruction.
    pub created_by: String,
    /// The image's tags; set only on the newest step.
    pub tags: Vec<String>,
    /// Bytes added by this step.
    pub size: u64,
    /// The step's comment; may be empty.
    pub comment: String,
}

/// One effect of removing an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removed {
    /// This tag or digest reference was removed.
    Untagged(String),
    /// The image or layer with this ID was deleted.
    Deleted(String),
}

/// Filters that select which unused images a prune removes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PruneOptions {
    /// Whether to remove tagged images too.
    pub all: bool,
    /// Selects only images created before this time, in seconds since the Unix epoch.
    pub until: Option<i64>,
    /// Selects only images with all of these labels, each "key" or "key=value".
    pub labels: Vec<String>,
    /// Selects only images with none of these labels.
    pub without_labels: Vec<String>,
}

impl PruneOptions {
    /// Returns whether the filters select `image`.
    pub(crate) fn selects(&self, image: &Image) -> bool {
        let labels = image.labels();
        let has = |wanted: &String| match wanted.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|known| known == value),
            None => labels.contains_key(wanted),
        };
        // An invalid creation time counts as the Unix epoch.
        let created = image.created.parse::<prost_types::Timestamp>();
        let created = created.map_or(0, |time| time.seconds);
        (self.all || image.tags.is_empty())
            && self.until.is_none_or(|until| created < until)
            && self.labels.iter().all(has)
            && !self.without_labels.iter().any(has)
    }
}

/// A container that uses an image.
#[derive(Clone, Debug)]
pub struct ImageUser {
    /// The container's ID as Docker clients show it: 64 hex digits.
    pub id: String,
    /// Whether the container is running.
    pub running: bool,
}

/// The containers that use each image, by image ID.
pub type ImageUsers = BTreeMap<String, Vec<ImageUser>>;

/// The parts of images that containers need, which must not be deleted.
#[derive(Clone, Debug, Default)]
pub struct ImagesInUse {
    /// Digests of image configurations.
    pub configs: BTreeSet<String>,
    /// Digests of unpacked layers.
    pub layers: BTreeSet<String>,
}
