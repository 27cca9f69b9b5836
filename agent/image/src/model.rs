//! Images as clients see them, and the parameters and results of operations on them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use serde_json::Value;

use crate::platform::Platforms;
use crate::reference::short;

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
    /// When a user last gave the image a tag. As in Docker, a pull or a load does not count.
    pub last_tagged: Option<SystemTime>,
    /// Unpacked size of all layers, in bytes.
    pub size: u64,
    /// The unpacked size of each layer in bytes, by diff ID.
    pub layer_sizes: BTreeMap<String, u64>,
    /// The size in bytes of each blob that is kept for `save` and `push`, by digest.
    pub blob_sizes: BTreeMap<String, u64>,
    /// Whether the original layer blobs are missing, because an older release stored the image.
    pub lacks_blobs: bool,
    /// CPU architecture, such as "amd64".
    pub architecture: String,
    /// CPU variant, such as "v8"; may be empty.
    pub variant: String,
    /// Operating system, such as "linux".
    pub os: String,
    /// The version of the operating system; may be empty.
    pub os_version: String,
    /// The version of the Docker engine that built the image; may be empty.
    pub docker_version: String,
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

    /// Returns the image's platform, such as "linux/arm64/v8".
    #[must_use]
    pub fn platform(&self) -> String {
        let parts = [&self.os, &self.architecture, &self.variant].map(String::as_str);
        parts.join("/").trim_end_matches('/').to_owned()
    }

    /// Returns whether the image is for `platform`, such as "linux/arm64". Variants are compared
    /// only if both name one. An empty platform, or "linux", means any that this machine can run.
    #[must_use]
    pub fn is_for(&self, platform: &str) -> bool {
        let platform = platform.to_ascii_lowercase();
        let rank = |it: &Platforms, variant| it.rank(&self.os, &self.architecture, variant);
        if matches!(platform.as_str(), "" | "linux") {
            return self.architecture.is_empty()
                || rank(Platforms::this(), &self.variant).is_some();
        }
        let parts: Vec<&str> = platform.split('/').collect();
        let (wanted, variant) = match parts[..] {
            [_, _, _] if !self.variant.is_empty() => (platform.clone(), self.variant.as_str()),
            [os, architecture, _] => (format!("{os}/{architecture}"), ""),
            _ => (platform.clone(), ""),
        };
        self.platform() == platform
            || Platforms::only(&wanted).is_ok_and(|wanted| rank(&wanted, variant).is_some())
    }

    /// Returns the warning for a save of this image, if its layers have to be packed anew.
    #[must_use]
    pub fn save_warning(&self) -> Option<String> {
        let name = self.tags.first().map_or(short(&self.id), String::as_str);
        self.lacks_blobs.then(|| rebuilt_warning(name))
    }
}

pub(crate) fn rebuilt_warning(image: &str) -> String {
    format!(
        "image {image} was stored without its original layers, so the copy gets a new ID and new digests; to keep them, pull or load the image again first"
    )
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
    /// Digests of the configurations of ended tasks' images, which expire only if the disk is nearly full.
    pub in_history: BTreeSet<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_platform_matches_by_system_and_architecture_and_by_variant_if_both_have_one() {
        for (architecture, variant, platform, expected) in [
            ("amd64", "", "linux/amd64", true),
            ("amd64", "", "Linux/x86_64", true),
            ("amd64", "", "linux/amd64/v3", true),
            ("amd64", "", "linux/arm64", false),
            ("amd64", "", "windows/amd64", false),
            ("arm64", "v8", "aarch64", true),
            ("arm", "v6", "linux/arm", true),
            ("arm", "v7", "linux/arm/v6", false),
            ("mips64le", "", "linux/mips64le", true),
            ("mips64le", "", "", false),
        ] {
            let image = Image {
                os: "linux".into(),
                architecture: architecture.into(),
                variant: variant.into(),
                ..Image::default()
            };
            assert_eq!(
                image.is_for(platform),
                expected,
                "{architecture} {platform}"
            );
        }
    }
}
