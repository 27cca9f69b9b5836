//! Responses that describe containers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use swarm_proto::v1::{self, ContainerProgress};

use super::config::Config;
use super::endpoint::EndpointSettings;
use super::host_config::HostConfig;
use super::port::{Port, PortMap};
use crate::lossless::Lossless;
use crate::ordered_map::OrderedMap;
use crate::serialize::is_default;
use crate::time::time;

/// The name that clients see for the storage driver.
pub const STORAGE_DRIVER: &str = "overlay2";

/// An item of `docker ps`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSummary {
    pub id: String,
    /// Each name starts with a slash.
    pub names: Vec<String>,
    pub image: String,
    #[serde(rename = "ImageID")]
    pub image_id: String,
    pub command: String,
    /// The creation time, in Unix seconds.
    pub created: i64,
    pub ports: Vec<Port>,
    #[serde(skip_serializing_if = "is_default")]
    pub size_rw: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub size_root_fs: Option<u64>,
    pub labels: BTreeMap<String, String>,
    pub state: String,
    pub status: String,
    pub host_config: SummaryHostConfig,
    pub network_settings: SummaryNetworkSettings,
    pub mounts: Vec<MountPoint>,
}

impl ContainerSummary {
    /// Iterates over the names, without their leading slash.
    pub fn bare_names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(|name| name.trim_start_matches('/'))
    }
}

/// The part of [`HostConfig`] that `docker ps` returns.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SummaryHostConfig {
    pub network_mode: String,
    #[serde(skip_serializing_if = "is_default")]
    pub annotations: BTreeMap<String, String>,
}

/// The part of [`NetworkSettings`] that `docker ps` returns.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SummaryNetworkSettings {
    pub networks: OrderedMap<EndpointSettings>,
}

/// A mount of an existing container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MountPoint {
    pub r#type: String,
    /// Only volumes have a name and a driver.
    #[serde(skip_serializing_if = "is_default")]
    pub name: Option<String>,
    pub source: String,
    #[serde(skip_serializing_if = "is_default")]
    pub driver: String,
    pub destination: String,
    pub mode: String,
    #[serde(rename = "RW")]
    pub rw: bool,
    pub propagation: String,
}

/// The response of `docker inspect`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerInspect {
    pub id: String,
    pub created: String,
    pub path: String,
    pub args: Vec<String>,
    pub state: ContainerState,
    pub image: String,
    pub resolv_conf_path: String,
    pub hostname_path: String,
    pub hosts_path: String,
    pub log_path: String,
    pub name: String,
    pub restart_count: u32,
    pub driver: String,
    pub platform: String,
    pub mount_label: String,
    pub process_label: String,
    pub app_armor_profile: String,
    #[serde(rename = "ExecIDs")]
    pub exec_ids: Option<Vec<String>>,
    #[serde(deserialize_with = "Lossless::lenient")]
    pub host_config: Lossless<HostConfig>,
    pub graph_driver: GraphDriver,
    #[serde(skip_serializing_if = "is_default")]
    pub size_rw: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub size_root_fs: Option<u64>,
    pub mounts: Vec<MountPoint>,
    #[serde(deserialize_with = "Lossless::lenient")]
    pub config: Lossless<Config>,
    pub network_settings: NetworkSettings,
    /// The container's node. Set only by the cluster-wide API on `cluster.sock`.
    #[serde(skip_serializing_if = "is_default")]
    pub node: Option<ContainerNode>,
}

/// The state of a container's process.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerState {
    pub status: String,
    pub running: bool,
    pub paused: bool,
    pub restarting: bool,
    #[serde(rename = "OOMKilled")]
    pub oom_killed: bool,
    pub dead: bool,
    pub pid: i32,
    pub exit_code: i32,
    pub error: String,
    pub started_at: String,
    pub finished_at: String,
    #[serde(skip_serializing_if = "is_default")]
    pub health: Option<Health>,
}

/// The results of a container's health check.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Health {
    pub status: String,
    pub failing_streak: u32,
    pub log: Vec<HealthResult>,
}

/// The result of one run of a health check.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthResult {
    pub start: String,
    pub end: String,
    pub exit_code: i32,
    pub output: String,
}

impl Health {
    /// Converts health check results. Returns `None` if the container has no health status.
    #[must_use]
    pub fn of(progress: &ContainerProgress) -> Option<Self> {
        (!progress.health.is_empty()).then(|| Self {
            status: progress.health.clone(),
            failing_streak: progress.failing_streak,
            log: progress.health_results.iter().map(Into::into).collect(),
        })
    }
}

impl From<&v1::HealthResult> for HealthResult {
    fn from(result: &v1::HealthResult) -> Self {
        Self {
            start: time(result.start.as_ref()),
            end: time(result.end.as_ref()),
            exit_code: result.exit_code,
            output: result.output.clone(),
        }
    }
}

/// The storage driver of a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GraphDriver {
    pub name: String,
    pub data: Option<BTreeMap<String, String>>,
}

/// A container's networks and ports. The top-level address fields duplicate those of the
/// container's endpoint on the default bridge.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettings {
    pub bridge: String,
    #[serde(rename = "SandboxID")]
    pub sandbox_id: String,
    pub sandbox_key: String,
    pub ports: PortMap,
    pub hairpin_mode: bool,
    #[serde(rename = "LinkLocalIPv6Address")]
    pub link_local_ipv6_address: String,
    #[serde(rename = "LinkLocalIPv6PrefixLen")]
    pub link_local_ipv6_prefix_len: u32,
    #[serde(rename = "SecondaryIPAddresses")]
    pub secondary_ip_addresses: Value,
    #[serde(rename = "SecondaryIPv6Addresses")]
    pub secondary_ipv6_addresses: Value,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    pub gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    pub global_ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    pub global_ipv6_prefix_len: u32,
    #[serde(rename = "IPAddress")]
    pub ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    pub ip_prefix_len: u32,
    #[serde(rename = "IPv6Gateway")]
    pub ipv6_gateway: String,
    pub mac_address: String,
    pub networks: OrderedMap<EndpointSettings>,
}

/// The node that a container is on, in the format of classic (standalone) Swarm.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerNode {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "IP")]
    pub ip: String,
    pub addr: String,
    pub name: String,
    pub cpus: i64,
    pub memory: i64,
    pub labels: BTreeMap<String, String>,
}

/// The response of `docker update`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateResponse {
    pub warnings: Option<Vec<String>>,
}

/// The response of `docker wait`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WaitResponse {
    pub status_code: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<WaitError>,
}

/// The error that ended `docker wait` before the container exited.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WaitError {
    pub message: String,
}

/// The response of `docker top`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ProcessList {
    pub titles: Vec<String>,
    pub processes: Vec<Vec<String>>,
}

/// An item of `docker diff`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FilesystemChange {
    pub path: String,
    /// The kind of change, as one of this struct's associated constants.
    pub kind: u8,
}

impl FilesystemChange {
    pub const MODIFIED: u8 = 0;
    pub const ADDED: u8 = 1;
    pub const DELETED: u8 = 2;
}

/// The metadata of a path in a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PathStat {
    pub name: String,
    pub size: i64,
    /// The file mode, in the bit layout of Go's `os.FileMode`.
    pub mode: u32,
    pub mtime: String,
    pub link_target: String,
}

impl PathStat {
    /// The response header that carries this type, as base64-encoded JSON.
    pub const HEADER: &str = "x-docker-container-path-stat";
    /// The bit of `mode` that marks a directory.
    pub const DIRECTORY: u32 = 1 << 31;
}
