//! Volumes.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use swarm_proto::v1::{self, VolumeAccess, VolumeOwnership};

use crate::lossless::Lossless;
use crate::serialize::{is_default, non_default};
use crate::time::time;

/// The body of a volume create request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeCreateRequest {
    /// Empty for an anonymous volume.
    pub name: String,
    pub driver: String,
    pub driver_opts: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_volume_spec: Value,
}

/// A volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Volume {
    pub created_at: String,
    pub driver: String,
    pub labels: Option<BTreeMap<String, String>>,
    pub mountpoint: String,
    pub name: String,
    pub options: Option<BTreeMap<String, String>>,
    pub scope: String,
    /// Details from the volume's plugin, or its state in the cluster.
    #[serde(skip_serializing_if = "is_default")]
    pub status: Option<BTreeMap<String, Value>>,
    /// Only `docker system df` sets this field.
    #[serde(skip_serializing_if = "is_default")]
    pub usage_data: Option<VolumeUsage>,
}

/// The disk usage of a volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeUsage {
    /// The size in bytes; -1 if it is not available.
    pub size: i64,
    /// The number of containers that use the volume.
    pub ref_count: usize,
}

/// The response of `docker volume ls`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeList {
    pub volumes: Vec<Lossless<Volume>>,
    pub warnings: Option<Vec<String>>,
}

impl Volume {
    /// Converts a volume whose data is in `mountpoint`.
    #[must_use]
    pub fn new(volume: &v1::Volume, mountpoint: &Path) -> Self {
        let mut labels = volume.labels.clone();
        if volume.anonymous {
            labels.insert("com.docker.volume.anonymous".to_owned(), String::new());
        }
        Self {
            created_at: time(volume.created_at.as_ref()),
            driver: match volume.driver.as_str() {
                "" => "local".to_owned(),
                driver => driver.to_owned(),
            },
            labels: non_default(labels),
            mountpoint: mountpoint.to_string_lossy().into_owned(),
            name: volume.name.clone(),
            options: non_default(volume.options.clone()),
            scope: if volume.global { "global" } else { "local" }.to_owned(),
            status: None,
            usage_data: None,
        }
    }
}

/// An item of `swarm volume owners`. Not part of Docker's API.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeOwners {
    pub name: String,
    /// Who may mount the volume: "unowned", "owners", "admins" or "assigned".
    pub access: String,
    /// The volume's owners. Each is identified by the labels that limit that user's access.
    pub owners: Vec<BTreeMap<String, String>>,
}

/// The body of `swarm volume assign`. Not part of Docker's API.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VolumeAssignment {
    /// The new owners, each identified by the labels that limit that user's access. An empty list
    /// reserves the volume for admins.
    pub owners: Vec<BTreeMap<String, String>>,
}

impl From<&v1::Volume> for VolumeOwners {
    fn from(volume: &v1::Volume) -> Self {
        let ownership = volume.restriction().or_else(|| volume.ownership.clone());
        let access = match ownership.as_ref().map(VolumeOwnership::access) {
            None => "unowned",
            Some(VolumeAccess::Owners) => "owners",
            Some(VolumeAccess::Admins) => "admins",
            Some(VolumeAccess::Assigned) => "assigned",
        };
        let owners = ownership.into_iter().flat_map(|ownership| ownership.owners);
        Self {
            name: volume.name.clone(),
            access: access.to_owned(),
            owners: owners.map(|owner| owner.labels).collect(),
        }
    }
}
