//! What both sides of `swarm import`, the CLI and the node, read from a Docker Engine.

#![allow(missing_docs)] // Docker's API reference describes the fields.

use std::collections::BTreeMap;

use serde::Deserialize;
use swarm_proto::image::ImageRef;
use swarm_proto::volume_record::is_built_in;

/// The warning with which a node's check reports that its imported volume is outdated.
pub const CHANGED_SINCE_IMPORT: &str = "Docker's copy has changed since its import";

/// A volume of the Docker Engine.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Volume {
    pub name: String,
    pub driver: String,
    pub mountpoint: String,
    pub labels: BTreeMap<String, String>,
    pub options: BTreeMap<String, String>,
}

impl Volume {
    /// Whether the data is in the directory `mountpoint`. The option `size` only sets a quota on it.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        is_built_in(&self.driver) && self.options.keys().all(|key| key == "size")
    }
}

/// A container in the Docker Engine's list of containers.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Container {
    pub names: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub mounts: Vec<Mount>,
    #[serde(rename = "ImageID")]
    pub image_id: String,
    pub state: String,
    pub network_settings: NetworkSettings,
}

/// The networks of a [`Container`], by name.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettings {
    pub networks: BTreeMap<String, serde_json::Value>,
}

/// A mount of a [`Container`].
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Mount {
    /// The volume's name; empty for other mounts.
    pub name: String,
    pub source: String,
    pub destination: String,
    #[serde(rename = "RW")]
    pub writable: bool,
}

impl Container {
    #[must_use]
    pub fn name(&self) -> &str {
        self.names
            .first()
            .map_or("", |name| name.trim_start_matches('/'))
    }

    /// Returns the name of the service whose task this is.
    #[must_use]
    pub fn service(&self) -> Option<&str> {
        self.labels
            .get("com.docker.swarm.service.name")
            .map(String::as_str)
    }

    /// Returns the mounts of the volume: by name, or as a bind mount of its directory.
    pub fn mounts_of<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = &'a Mount> {
        self.mounts.iter().filter(|mount| {
            let source = std::path::Path::new(&mount.source);
            mount.name == volume.name
                || (volume.mountpoint.len() > 1 && source.starts_with(&volume.mountpoint))
        })
    }

    /// Whether the container can write to the volume.
    #[must_use]
    pub fn writes_to(&self, volume: &Volume) -> bool {
        self.mounts_of(volume).any(|mount| mount.writable)
    }
}

/// An image of the Docker Engine, listed or inspected.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Image {
    pub id: String,
    pub repo_tags: Vec<String>,
    pub repo_digests: Vec<String>,
}

/// Returns the tag that the copy of an image gets if `image` is pinned to a digest. Docker's
/// archive of an image lacks its manifest, so the copy cannot be found by that digest.
#[must_use]
pub fn copy_tag(image: &str) -> Option<String> {
    let reference = ImageRef::parse(image).ok()?;
    let (_, hex) = reference.digest()?.split_once(':')?;
    let (name, _) = image.split_once('@')?;
    let repository = match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => name,
    };
    Some(format!("{repository}:imported-{hex:.12}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pinned_image_gets_a_tag_for_its_copy() {
        let pinned = |name: &str| copy_tag(&format!("{name}@sha256:{}", "ab".repeat(32)));
        for name in ["host:5000/app", "host:5000/app:1"] {
            assert_eq!(pinned(name).unwrap(), "host:5000/app:imported-abababababab");
        }
        assert_eq!(copy_tag("app:1"), None);
    }
}
