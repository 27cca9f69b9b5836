//! Images.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::serialize::is_default;

/// The header in which the response to a save carries a warning, since its body is the archive.
pub const WARNING_HEADER: &str = "x-swarm-warning";

/// An item of `docker images`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageSummary {
    /// The number of containers that use the image.
    pub containers: usize,
    /// The creation time, in Unix seconds.
    pub created: i64,
    pub id: String,
    pub labels: Option<BTreeMap<String, String>>,
    pub parent_id: String,
    pub repo_digests: Vec<String>,
    pub repo_tags: Vec<String>,
    /// The size shared with other images; -1 if it was not calculated.
    pub shared_size: i64,
    pub size: u64,
    /// This field is sent only to clients older than API 1.44.
    #[serde(skip_serializing_if = "is_default")]
    pub virtual_size: Option<u64>,
}

/// The response of `docker image inspect`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageInspect {
    pub id: String,
    pub repo_tags: Vec<String>,
    pub repo_digests: Vec<String>,
    pub parent: String,
    pub comment: String,
    #[serde(skip_serializing_if = "is_default")]
    pub created: String,
    pub docker_version: String,
    pub author: String,
    /// The JSON of a [`Config`](super::config::Config), as the image's builder wrote it.
    pub config: Value,
    pub architecture: String,
    #[serde(skip_serializing_if = "is_default")]
    pub variant: String,
    pub os: String,
    #[serde(skip_serializing_if = "is_default")]
    pub os_version: String,
    pub size: u64,
    pub graph_driver: ImageGraphDriver,
    #[serde(rename = "RootFS")]
    pub root_fs: RootFs,
    pub metadata: ImageMetadata,
    /// API 1.45 removed `Container` and `ContainerConfig`. They are sent at every API version
    /// anyway, because docker-compose 1 needs them to recreate a container.
    pub container: String,
    /// The JSON of a [`Config`](super::config::Config).
    pub container_config: Value,
    /// This field is sent only to clients older than API 1.44.
    #[serde(skip_serializing_if = "is_default")]
    pub virtual_size: Option<u64>,
}

/// The storage driver of an image. A separate type from the container's, because Docker orders the
/// JSON keys differently.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageGraphDriver {
    pub data: Option<BTreeMap<String, String>>,
    pub name: String,
}

/// The layers of an image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RootFs {
    pub r#type: String,
    pub layers: Vec<String>,
}

/// What the local engine records about an image.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageMetadata {
    pub last_tag_time: String,
}

/// An item of `docker history`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HistoryItem {
    pub comment: String,
    /// The creation time, in Unix seconds.
    pub created: i64,
    pub created_by: String,
    pub id: String,
    pub size: u64,
    pub tags: Option<Vec<String>>,
}

/// One step of removing an image. Exactly one field is set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageDeleteItem {
    #[serde(skip_serializing_if = "is_default")]
    pub untagged: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub deleted: Option<String>,
}

/// An image's digest and platforms in its registry.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DistributionInspect {
    pub descriptor: Descriptor,
    pub platforms: Vec<OciPlatform>,
}

/// An OCI content descriptor.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Descriptor {
    pub media_type: String,
    pub digest: String,
    pub size: u64,
}

/// A platform that an image supports.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OciPlatform {
    pub architecture: String,
    pub os: String,
    #[serde(skip_serializing_if = "is_default")]
    pub variant: String,
}
