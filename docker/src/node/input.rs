//! Request bodies of Docker's container, exec and volume endpoints.
//!
//! Fields of type [`Value`] belong to unsupported features, and are rejected unless empty.

use std::collections::BTreeMap;

use serde::de::{self, Deserialize, Deserializer};
use serde_json::Value;

use crate::swarm::input::{Driver, Healthcheck, Mount};

/// A list of strings, which clients may also send as a single string.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Words(pub Option<Vec<String>>);

impl<'de> Deserialize<'de> for Words {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let wrong = || de::Error::custom("expected a list of strings");
        match Value::deserialize(deserializer)? {
            Value::Null => Ok(Self(None)),
            Value::String(word) => Ok(Self(Some(vec![word]))),
            Value::Array(words) => {
                let words = words.into_iter().map(|word| match word {
                    Value::String(word) => Ok(word),
                    _ => Err(wrong()),
                });
                Ok(Self(Some(words.collect::<Result<_, _>>()?)))
            }
            _ => Err(wrong()),
        }
    }
}

macro_rules! inputs {
    ($($(#[$doc:meta])* $name:ident { $($field:ident: $kind:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Debug, Default, serde::Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        #[allow(missing_docs)] // Docker's API describes them
        pub struct $name { $(pub $field: $kind,)* }
    )*};
}

inputs! {
    /// The body of a container create request.
    Create {
        hostname: String,
        domainname: String,
        user: String,
        exposed_ports: BTreeMap<String, Value>,
        tty: bool,
        open_stdin: bool,
        stdin_once: bool,
        env: Vec<String>,
        cmd: Words,
        healthcheck: Option<Healthcheck>,
        image: String,
        volumes: BTreeMap<String, Value>,
        working_dir: String,
        entrypoint: Words,
        network_disabled: bool,
        mac_address: String,
        labels: BTreeMap<String, String>,
        stop_signal: String,
        stop_timeout: Option<i64>,
        host_config: HostConfig,
        networking_config: NetworkingConfig,
    }
    /// A container's host-dependent settings.
    HostConfig {
        binds: Vec<String>,
        log_config: LogConfig,
        network_mode: String,
        port_bindings: BTreeMap<String, Vec<PortBinding>>,
        restart_policy: RestartPolicy,
        auto_remove: bool,
        volume_driver: String,
        volumes_from: Vec<String>,
        cap_add: Words,
        cap_drop: Words,
        cgroupns_mode: String,
        dns: Vec<String>,
        dns_options: Vec<String>,
        dns_search: Vec<String>,
        extra_hosts: Vec<String>,
        group_add: Vec<String>,
        ipc_mode: String,
        links: Vec<String>,
        oom_score_adj: i32,
        pid_mode: String,
        privileged: bool,
        publish_all_ports: bool,
        readonly_rootfs: bool,
        security_opt: Vec<String>,
        storage_opt: Value,
        tmpfs: BTreeMap<String, String>,
        uts_mode: String,
        userns_mode: String,
        shm_size: i64,
        console_size: Option<Vec<u16>>,
        sysctls: BTreeMap<String, String>,
        runtime: String,
        isolation: String,
        cpu_shares: i64,
        memory: i64,
        nano_cpus: i64,
        cgroup_parent: String,
        blkio_weight: i64,
        blkio_weight_device: Value,
        blkio_device_read_bps: Value,
        blkio_device_write_bps: Value,
        blkio_device_read_iops: Value,
        blkio_device_write_iops: Value,
        cpu_period: i64,
        cpu_quota: i64,
        cpu_realtime_period: Value,
        cpu_realtime_runtime: Value,
        cpuset_cpus: String,
        cpuset_mems: String,
        devices: Vec<Device>,
        device_cgroup_rules: Vec<String>,
        device_requests: Vec<DeviceRequest>,
        memory_reservation: i64,
        memory_swap: i64,
        memory_swappiness: Option<i64>,
        oom_kill_disable: Option<bool>,
        pids_limit: Option<i64>,
        ulimits: Vec<Ulimit>,
        mounts: Vec<Mount>,
        masked_paths: Option<Vec<String>>,
        readonly_paths: Option<Vec<String>>,
        init: Option<bool>,
    }
    /// A request for devices, as from `--gpus`.
    DeviceRequest {
        driver: String,
        count: i32,
        device_ids: Vec<String>,
    }
    /// The log driver and its options.
    LogConfig {
        r#type: String,
        config: BTreeMap<String, String>,
    }
    /// The host address and port of a published port.
    PortBinding {
        host_ip: String,
        host_port: String,
    }
    /// A container's restart policy.
    RestartPolicy {
        name: String,
        maximum_retry_count: i64,
    }
    /// A host device to add to a container.
    Device {
        path_on_host: String,
        path_in_container: String,
        cgroup_permissions: String,
    }
    /// A process resource limit.
    Ulimit {
        name: String,
        soft: i64,
        hard: i64,
    }
    /// Endpoint settings by network name.
    NetworkingConfig {
        endpoints_config: BTreeMap<String, Option<Endpoint>>,
    }
    /// A container's settings on one network.
    Endpoint {
        ipam_config: Option<IpamConfig>,
        links: Vec<String>,
        aliases: Vec<String>,
        mac_address: String,
        driver_opts: BTreeMap<String, String>,
    }
    /// Static addresses requested for an endpoint.
    IpamConfig {
        ipv4_address: String,
        ipv6_address: String,
        link_local_ips: Value,
    }
    /// The body of `network connect` and `disconnect`.
    Connect {
        container: String,
        endpoint_config: Option<Endpoint>,
        force: bool,
    }
    /// The body of an exec create request.
    Exec {
        user: String,
        privileged: bool,
        tty: bool,
        console_size: Option<Vec<u16>>,
        attach_stdin: bool,
        attach_stderr: bool,
        attach_stdout: bool,
        detach: bool,
        detach_keys: String,
        env: Vec<String>,
        working_dir: String,
        cmd: Words,
    }
    /// The body of an exec start request.
    ExecStart {
        detach: bool,
        tty: bool,
        console_size: Option<Vec<u16>>,
    }
    /// The body of a volume create request.
    Volume {
        name: String,
        driver: String,
        driver_opts: BTreeMap<String, String>,
        labels: BTreeMap<String, String>,
        cluster_volume_spec: Value,
    }
}

impl LogConfig {
    /// Converts to the log driver type of a service spec.
    #[must_use]
    pub fn driver(self) -> Driver {
        Driver {
            name: self.r#type,
            options: self.config,
        }
    }
}
