//! The part of a container's configuration that depends on the host, and its conversion to
//! protobuf messages.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use swarm_proto::host::is_cdi_name;
use swarm_proto::v1;

use super::config::string_or_list;
use super::port::PortBinding;
use crate::common::{ConvertError, Mount, Ulimit, reject_if_set};
use crate::serialize::is_default;

/// A container's host-dependent settings. It is also the body of an update request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfig {
    pub binds: Option<Vec<String>>,
    #[serde(rename = "ContainerIDFile")]
    pub container_id_file: String,
    pub log_config: LogConfig,
    pub port_bindings: BTreeMap<String, Vec<PortBinding>>,
    pub auto_remove: bool,
    pub volume_driver: String,
    pub volumes_from: Option<Vec<String>>,
    #[serde(deserialize_with = "string_or_list")]
    pub cap_add: Option<Vec<String>>,
    #[serde(deserialize_with = "string_or_list")]
    pub cap_drop: Option<Vec<String>>,
    pub dns: Option<Vec<String>>,
    pub dns_options: Option<Vec<String>>,
    pub dns_search: Option<Vec<String>>,
    pub extra_hosts: Option<Vec<String>>,
    pub group_add: Option<Vec<String>>,
    pub links: Option<Vec<String>>,
    pub privileged: bool,
    pub publish_all_ports: bool,
    pub readonly_rootfs: bool,
    pub security_opt: Option<Vec<String>>,
    pub pid_mode: String,
    #[serde(rename = "UTSMode")]
    pub uts_mode: String,
    pub userns_mode: String,
    pub devices: Vec<DeviceMapping>,
    pub ulimits: Option<Vec<Ulimit>>,
    #[serde(skip_serializing_if = "is_default")]
    pub network_mode: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub restart_policy: Option<RestartPolicy>,
    #[serde(skip_serializing_if = "is_default")]
    pub cgroupns_mode: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub ipc_mode: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub tmpfs: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub shm_size: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub device_cgroup_rules: Option<Vec<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub oom_score_adj: Option<i32>,
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: Option<Vec<Mount>>,
    #[serde(skip_serializing_if = "is_default")]
    pub init: Option<bool>,
    /// The terminal's rows and columns.
    #[serde(skip_serializing_if = "is_default")]
    pub console_size: Option<Vec<u16>>,
    #[serde(skip_serializing_if = "is_default")]
    pub oom_kill_disable: Option<bool>,
    #[serde(skip_serializing_if = "is_default")]
    pub runtime: String,
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_shares: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub memory: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub nano_cpus: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_period: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_quota: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub cpuset_cpus: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub cpuset_mems: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub memory_reservation: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub memory_swap: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub blkio_weight: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub pids_limit: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub memory_swappiness: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub masked_paths: Option<Vec<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub readonly_paths: Option<Vec<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub device_requests: Vec<DeviceRequest>,
    #[serde(skip_serializing_if = "is_default")]
    pub isolation: String,
    #[serde(skip_serializing_if = "is_default")]
    pub annotations: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub cgroup_parent: String,
    #[serde(skip_serializing_if = "is_default")]
    pub storage_opt: Value,
    #[serde(skip_serializing_if = "is_default")]
    pub blkio_weight_device: Value,
    #[serde(skip_serializing_if = "is_default")]
    pub blkio_device_read_bps: Value,
    #[serde(skip_serializing_if = "is_default")]
    pub blkio_device_write_bps: Value,
    #[serde(rename = "BlkioDeviceReadIOps", skip_serializing_if = "is_default")]
    pub blkio_device_read_iops: Value,
    #[serde(rename = "BlkioDeviceWriteIOps", skip_serializing_if = "is_default")]
    pub blkio_device_write_iops: Value,
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_realtime_period: Value,
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_realtime_runtime: Value,
    #[serde(skip_serializing_if = "is_default")]
    pub kernel_memory: Value,
    #[serde(rename = "KernelMemoryTCP", skip_serializing_if = "is_default")]
    pub kernel_memory_tcp: Value,
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_count: Value,
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_percent: Value,
    #[serde(rename = "IOMaximumIOps", skip_serializing_if = "is_default")]
    pub io_maximum_iops: Value,
    #[serde(rename = "IOMaximumBandwidth", skip_serializing_if = "is_default")]
    pub io_maximum_bandwidth: Value,
    #[serde(skip_serializing_if = "is_default")]
    pub disk_quota: Value,
    #[serde(skip_serializing_if = "is_default")]
    pub capabilities: Value,
}

/// The log driver and its options.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LogConfig {
    pub r#type: String,
    pub config: BTreeMap<String, String>,
}

/// A container's restart policy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    pub name: String,
    pub maximum_retry_count: i64,
}

/// A host device to add to a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeviceMapping {
    pub path_on_host: String,
    pub path_in_container: String,
    pub cgroup_permissions: String,
}

/// A request for devices, as from `--gpus`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeviceRequest {
    pub driver: String,
    /// A negative count means all devices.
    pub count: i32,
    #[serde(rename = "DeviceIDs")]
    pub device_ids: Vec<String>,
    /// Accepted but ignored: a CDI device brings all of its driver's libraries.
    pub capabilities: Vec<Vec<String>>,
}

impl HostConfig {
    /// Returns the network mode; empty if none is given.
    #[must_use]
    pub fn network_mode(&self) -> &str {
        self.network_mode.as_deref().unwrap_or_default()
    }

    /// Checks the limits of a create or update request.
    ///
    /// # Errors
    /// Fails if one is set that this engine cannot apply.
    pub fn check_limits(&self) -> Result<(), ConvertError> {
        [
            ("--storage-opt", &self.storage_opt),
            ("--blkio-weight-device", &self.blkio_weight_device),
            ("--device-read-bps", &self.blkio_device_read_bps),
            ("--device-write-bps", &self.blkio_device_write_bps),
            ("--device-read-iops", &self.blkio_device_read_iops),
            ("--device-write-iops", &self.blkio_device_write_iops),
            ("--cpu-rt-period", &self.cpu_realtime_period),
            ("--cpu-rt-runtime", &self.cpu_realtime_runtime),
            ("--kernel-memory (use --memory)", &self.kernel_memory),
            ("KernelMemoryTCP (use --memory)", &self.kernel_memory_tcp),
            ("--cpu-count (use --cpus)", &self.cpu_count),
            ("--cpu-percent (use --cpus)", &self.cpu_percent),
            ("--io-maxiops", &self.io_maximum_iops),
            ("--io-maxbandwidth", &self.io_maximum_bandwidth),
            ("DiskQuota", &self.disk_quota),
            ("Capabilities (use CapAdd and CapDrop)", &self.capabilities),
        ]
        .into_iter()
        .try_for_each(|(feature, value)| reject_if_set(feature, value))
    }

    /// Converts the resource limits that apply to both tasks and standalone containers.
    #[must_use]
    pub fn resources(&self) -> v1::ResourceRequirements {
        v1::ResourceRequirements {
            limits: Some(v1::Resources {
                nano_cpus: self.nano_cpus.unwrap_or_default(),
                memory_bytes: self.memory.unwrap_or_default(),
            }),
            reservations: None,
            pids_limit: self.pids_limit.unwrap_or_default(),
        }
    }

    /// Converts the resource limits that only standalone containers have.
    #[must_use]
    pub fn limits(&self) -> v1::CpuMemoryOptions {
        v1::CpuMemoryOptions {
            cpu_shares: self.cpu_shares.unwrap_or_default(),
            cpu_period: self.cpu_period.unwrap_or_default(),
            cpu_quota: self.cpu_quota.unwrap_or_default(),
            cpuset_cpus: self.cpuset_cpus.clone().unwrap_or_default(),
            cpuset_mems: self.cpuset_mems.clone().unwrap_or_default(),
            memory_swap: self.memory_swap.unwrap_or_default(),
            memory_reservation: self.memory_reservation.unwrap_or_default(),
            blkio_weight: self.blkio_weight.unwrap_or_default(),
            oom_kill_disable: self.oom_kill_disable.unwrap_or_default(),
            // Ignored: the kernel no longer has a per-cgroup swappiness setting.
            memory_swappiness: None,
        }
    }
}

impl From<HostConfig> for v1::HostOptions {
    fn from(host: HostConfig) -> Self {
        let limits = host.limits();
        let (rows, columns) = match host.console_size.as_deref() {
            Some(&[rows, columns]) => (rows, columns),
            _ => (0, 0),
        };
        let mapped = host.devices.into_iter().map(v1::HostDevice::from);
        let requested = host
            .device_requests
            .iter()
            .flat_map(DeviceRequest::cdi_names);
        let requested = requested.map(|name| v1::HostDevice {
            path_on_host: name,
            ..v1::HostDevice::default()
        });
        Self {
            terminal_rows: rows.into(),
            terminal_columns: columns.into(),
            limits: Some(limits),
            privileged: host.privileged,
            devices: mapped.chain(requested).collect(),
            device_cgroup_rules: host.device_cgroup_rules.unwrap_or_default(),
            pid_mode: host.pid_mode,
            ipc_mode: host.ipc_mode.unwrap_or_default(),
            uts_mode: host.uts_mode,
            cgroupns_mode: host.cgroupns_mode.unwrap_or_default(),
            shm_size: host.shm_size.unwrap_or_default(),
            security_options: host.security_opt.unwrap_or_default(),
            ulimits: host.ulimits.into_iter().flatten().map(Into::into).collect(),
            sysctls: host.sysctls.unwrap_or_default(),
            oom_score_adj: host.oom_score_adj.unwrap_or_default(),
            masked_paths: host.masked_paths.map(|paths| v1::PathList { paths }),
            readonly_paths: host.readonly_paths.map(|paths| v1::PathList { paths }),
            ..Self::default()
        }
    }
}

impl From<DeviceMapping> for v1::HostDevice {
    fn from(device: DeviceMapping) -> Self {
        Self {
            path_on_host: device.path_on_host,
            path_in_container: device.path_in_container,
            access: device.cgroup_permissions,
        }
    }
}

impl From<v1::HostDevice> for DeviceMapping {
    fn from(device: v1::HostDevice) -> Self {
        Self {
            path_on_host: device.path_on_host,
            path_in_container: device.path_in_container,
            cgroup_permissions: device.access,
        }
    }
}

impl DeviceRequest {
    /// Checks that this engine has the requested driver.
    ///
    /// # Errors
    /// Fails for any driver but "nvidia" and "cdi".
    pub fn check_driver(&self) -> Result<(), ConvertError> {
        match self.driver.as_str() {
            "" | "nvidia" | "cdi" => Ok(()),
            other => Err(ConvertError::Invalid(format!(
                "could not select device driver {other:?}: use \"nvidia\" or \"cdi\""
            ))),
        }
    }

    /// Returns the CDI names of the requested devices, such as "nvidia.com/gpu=all".
    #[must_use]
    pub fn cdi_names(&self) -> Vec<String> {
        match (self.driver.as_str(), self.count) {
            ("cdi", _) => self.device_ids.clone(),
            (_, ..0) => vec!["nvidia.com/gpu=all".to_owned()],
            (_, count) => {
                let first = (0..count.min(64)).map(|number| number.to_string());
                let ids = first.chain(self.device_ids.iter().cloned());
                let name = |id: String| {
                    if is_cdi_name(&id) {
                        id
                    } else {
                        format!("nvidia.com/gpu={id}")
                    }
                };
                ids.map(name).collect()
            }
        }
    }
}

impl From<v1::RestartRule> for RestartPolicy {
    fn from(rule: v1::RestartRule) -> Self {
        Self {
            name: rule.when().word().to_owned(),
            maximum_retry_count: rule.max_retries.into(),
        }
    }
}

impl TryFrom<RestartPolicy> for v1::RestartRule {
    type Error = ConvertError;

    fn try_from(policy: RestartPolicy) -> Result<Self, ConvertError> {
        Self::new(&policy.name, policy.maximum_retry_count).map_err(ConvertError::Invalid)
    }
}
