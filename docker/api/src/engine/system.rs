//! The engine itself: version, info, disk usage, registry credentials and errors.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use swarm_proto::v1::RegistryAuth;

use super::container::ContainerSummary;
use super::image::ImageSummary;
use super::volume::Volume;
use crate::lossless::Lossless;
use crate::serialize::is_default;

/// The body of an error response.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorResponse {
    pub message: Option<String>,
}

/// The response of `docker version`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Version {
    pub platform: Product,
    pub components: Vec<Component>,
    pub version: String,
    pub api_version: String,
    #[serde(rename = "MinAPIVersion")]
    pub min_api_version: String,
    pub git_commit: String,
    pub go_version: String,
    pub os: String,
    pub arch: String,
    pub kernel_version: String,
}

/// The product that serves the API.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Product {
    pub name: String,
}

/// A part of the product, with its version.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Component {
    pub name: String,
    pub version: String,
    pub details: BTreeMap<String, String>,
}

/// The response of `docker info`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Info {
    #[serde(rename = "ID")]
    pub id: String,
    pub containers: usize,
    pub containers_running: usize,
    pub containers_paused: usize,
    pub containers_stopped: usize,
    pub images: usize,
    pub driver: String,
    /// Name-value pairs about the storage driver, which clients print verbatim.
    pub driver_status: Vec<Vec<String>>,
    pub plugins: Plugins,
    pub memory_limit: bool,
    pub swap_limit: bool,
    pub cpu_cfs_period: bool,
    pub cpu_cfs_quota: bool,
    #[serde(rename = "CPUShares")]
    pub cpu_shares: bool,
    #[serde(rename = "CPUSet")]
    pub cpu_set: bool,
    pub pids_limit: bool,
    #[serde(rename = "IPv4Forwarding")]
    pub ipv4_forwarding: bool,
    pub debug: bool,
    pub n_fd: usize,
    pub oom_kill_disable: bool,
    pub n_goroutines: usize,
    pub system_time: String,
    pub logging_driver: String,
    pub cgroup_driver: String,
    pub cgroup_version: String,
    pub n_events_listener: usize,
    pub kernel_version: String,
    pub operating_system: String,
    #[serde(rename = "OSVersion")]
    pub os_version: String,
    #[serde(rename = "OSType")]
    pub os_type: String,
    pub architecture: String,
    pub index_server_address: String,
    pub registry_config: RegistryConfig,
    #[serde(rename = "NCPU")]
    pub ncpu: usize,
    pub mem_total: u64,
    pub generic_resources: Value,
    pub docker_root_dir: String,
    pub http_proxy: String,
    pub https_proxy: String,
    pub no_proxy: String,
    pub name: String,
    pub labels: Vec<String>,
    pub experimental_build: bool,
    pub server_version: String,
    pub runtimes: BTreeMap<String, Runtime>,
    pub default_runtime: String,
    pub swarm: Value,
    pub live_restore_enabled: bool,
    pub isolation: String,
    pub init_binary: String,
    pub containerd_commit: Commit,
    pub runc_commit: Commit,
    pub init_commit: Commit,
    pub security_options: Vec<String>,
    #[serde(rename = "CDISpecDirs")]
    pub cdi_spec_dirs: Vec<String>,
    /// Sent only before API 1.50, like the next field.
    #[serde(skip_serializing_if = "is_default")]
    pub bridge_nf_iptables: Option<bool>,
    #[serde(skip_serializing_if = "is_default")]
    pub bridge_nf_ip6tables: Option<bool>,
    pub warnings: Option<Vec<String>>,
}

/// The engine's registry settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RegistryConfig {
    /// Docker Hub and the insecure registries, by host.
    pub index_configs: BTreeMap<String, IndexInfo>,
    /// The networks in which every registry is insecure.
    #[serde(rename = "InsecureRegistryCIDRs")]
    pub insecure_registry_cidrs: Vec<String>,
    /// The URLs of Docker Hub's mirrors.
    pub mirrors: Vec<String>,
}

/// The settings of one registry.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IndexInfo {
    pub name: String,
    pub mirrors: Vec<String>,
    pub secure: bool,
    /// Whether this is Docker Hub.
    pub official: bool,
}

impl RegistryConfig {
    /// Describes an engine with these mirror URLs and insecure registries ("host:port").
    #[must_use]
    pub fn new(mirrors: &[String], insecure: &[String]) -> Self {
        let with_slash = |url: &String| format!("{}/", url.trim_end_matches('/'));
        let mirrors: Vec<String> = mirrors.iter().map(with_slash).collect();
        let hub = IndexInfo {
            name: "docker.io".to_owned(),
            mirrors: mirrors.clone(),
            secure: true,
            official: true,
        };
        let insecure = insecure.iter().map(|name| IndexInfo {
            name: name.clone(),
            ..IndexInfo::default()
        });
        let all = insecure.chain([hub]);
        Self {
            index_configs: all.map(|index| (index.name.clone(), index)).collect(),
            insecure_registry_cidrs: ["::1/128", "127.0.0.0/8"].map(str::to_owned).to_vec(),
            mirrors,
        }
    }
}

/// The available drivers, by kind.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Plugins {
    pub volume: Vec<String>,
    pub network: Vec<String>,
    pub authorization: Option<Vec<String>>,
    pub log: Vec<String>,
}

/// An OCI runtime.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Runtime {
    pub path: String,
}

/// The source revision of a program that the engine runs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Commit {
    #[serde(rename = "ID")]
    pub id: String,
    /// Sent only before API 1.49.
    #[serde(skip_serializing_if = "is_default")]
    pub expected: Option<String>,
}

/// The response of `docker system df`. A list is `None` if the client did not ask for it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiskUsage {
    pub layers_size: u64,
    pub images: Option<Vec<Lossless<ImageSummary>>>,
    pub containers: Option<Vec<Lossless<ContainerSummary>>>,
    pub volumes: Option<Vec<Lossless<Volume>>>,
    pub build_cache: Option<Vec<Value>>,
}

/// Registry credentials: the body of `docker login`, and the content of `X-Registry-Auth`. This
/// type does not implement `Debug`, so that credentials cannot be logged by accident.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AuthConfig {
    pub username: String,
    pub password: String,
    pub identitytoken: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub serveraddress: String,
}

/// The response of `docker login`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AuthResponse {
    pub identity_token: String,
    pub status: String,
}

impl From<AuthConfig> for RegistryAuth {
    fn from(auth: AuthConfig) -> Self {
        Self {
            username: auth.username,
            password: auth.password,
            identity_token: auth.identitytoken,
        }
    }
}

impl From<RegistryAuth> for AuthConfig {
    fn from(auth: RegistryAuth) -> Self {
        Self {
            username: auth.username,
            password: auth.password,
            identitytoken: auth.identity_token,
            serveraddress: String::new(),
        }
    }
}
