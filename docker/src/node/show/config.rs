//! Builds the `Config` and `HostConfig` of `docker inspect` from the stored create request, with
//! the defaults that clients expect for missing fields. Pure.

use serde_json::{Map, Value, json};
use swarm_docker_api::engine::config::Config;
use swarm_docker_api::engine::host_config::{HostConfig, LogConfig};
use swarm_docker_api::engine::port::PortBinding;
use swarm_docker_api::engine::stored::{StoredRequest, overlay};
use swarm_docker_api::lossless::Lossless;
use swarm_docker_api::serialize::{non_default, non_default_fields, to_json};
use swarm_docker_api::time::nanos;
use swarm_engine::ContainerView;
use swarm_proto::v1::{Container, ContainerSpec};
use swarm_runtime::{SystemPaths, memory_reservation};

use super::network::with_docker_id;

const DEFAULT_LOG_DRIVER: &str = "json-file";
const DEFAULT_SHM_BYTES: i64 = 64 << 20;

/// Builds the `Config` of `docker inspect`. Fields that the stored request lacks come from `spec`.
pub fn config(
    view: &ContainerView,
    spec: &ContainerSpec,
    stored: &StoredRequest,
) -> Lossless<Config> {
    let host = view.container.host.clone().unwrap_or_default();
    let hostname = match spec.hostname.as_str() {
        "" => view.default_hostname(),
        hostname => hostname.into(),
    };
    // The spec's command includes the entrypoint.
    let cmd = stored
        .decode_config()
        .entrypoint
        .is_none()
        .then(|| spec.command.clone());
    let defaults = Config {
        domainname: host.domainname,
        user: spec.user.clone(),
        tty: spec.tty,
        open_stdin: host.open_stdin,
        stdin_once: host.stdin_once,
        env: Some(view.env()),
        cmd,
        image: spec.image.clone(),
        working_dir: spec.dir.clone(),
        labels: Some(spec.labels.clone()),
        ..Config::default()
    };
    let mut config = Lossless::<Config>::or_default(overlay(to_json(&defaults), &stored.config));
    config.edit(|config| {
        if config.hostname.is_empty() {
            config.hostname = hostname.into_owned();
        }
        if config.healthcheck.is_none() {
            config.healthcheck = spec.healthcheck.as_ref().map(Into::into);
        }
        if config.stop_timeout.is_none() {
            let grace = spec.stop_grace_period.as_ref();
            config.stop_timeout = grace.map(|grace| nanos(grace) / 1_000_000_000);
        }
    });
    config
}

/// Builds `HostConfig`.
pub fn host_config(
    container: &Container,
    network_mode: String,
    stored: &StoredRequest,
) -> Lossless<HostConfig> {
    let host = container.host.clone().unwrap_or_default();
    let system_paths = SystemPaths::of(&host);
    let defaults = HostConfig {
        log_config: LogConfig {
            r#type: DEFAULT_LOG_DRIVER.to_owned(),
            ..LogConfig::default()
        },
        auto_remove: container.auto_remove,
        privileged: host.privileged,
        uts_mode: host.uts_mode,
        ..HostConfig::default()
    };
    let defaults = overlay(to_json(&defaults), &zero_values());
    let requested = overlay(defaults, &stored.host_config);
    let current = non_default_fields(&current(container, network_mode));
    let mut json = overlay(requested, &current);

    // Docker sends these fields even when null or empty. Serde would omit them, so set them here.
    let pids_limit = non_default(container.resources.unwrap_or_default().pids_limit);
    json["PidsLimit"] = pids_limit.map(|limit| limit.max(0)).into();
    if json["MemorySwappiness"] == -1 {
        json["MemorySwappiness"] = Value::Null;
    }
    json["MaskedPaths"] = system_paths.masked.into();
    json["ReadonlyPaths"] = system_paths.read_only.into();
    let ports = json["PortBindings"].as_object_mut().into_iter().flatten();
    for binding in ports.filter_map(|(_, all)| all.as_array_mut()).flatten() {
        *binding = overlay(to_json(&PortBinding::default()), binding);
    }
    let log = &mut json["LogConfig"];
    if log["Type"].as_str().is_none_or(str::is_empty) {
        log["Type"] = DEFAULT_LOG_DRIVER.into();
    }
    if log["Config"].is_null() {
        log["Config"] = Map::new().into();
    }
    Lossless::or_default(json)
}

/// Returns the fields that Docker always sends and [`HostConfig`] omits when they are empty.
fn zero_values() -> Value {
    json!({
        "ConsoleSize": [0, 0], "Cgroup": "", "OomScoreAdj": 0, "Isolation": "", "CgroupParent": "",
        "BlkioWeightDevice": null, "BlkioDeviceReadBps": null, "BlkioDeviceWriteBps": null,
        "BlkioDeviceReadIOps": null, "BlkioDeviceWriteIOps": null, "CpuRealtimePeriod": 0,
        "CpuRealtimeRuntime": 0, "DeviceCgroupRules": null, "DeviceRequests": null,
        "MemorySwappiness": null, "OomKillDisable": false, "CpuCount": 0, "CpuPercent": 0,
        "IOMaximumIOps": 0, "IOMaximumBandwidth": 0,
    })
}

/// Returns the container's current values for settings that may differ from its create request,
/// because the engine filled in a default or they were changed after creation.
fn current(container: &Container, network_mode: String) -> HostConfig {
    let resources = container.resources.unwrap_or_default();
    let limits = resources.limits.unwrap_or_default();
    let host = container.host.clone().unwrap_or_default();
    let options = host.limits.unwrap_or_default();
    let reservation = memory_reservation(&resources, &options);
    let or_private = |mode| non_default(mode).or_else(|| Some("private".to_owned()));
    HostConfig {
        network_mode: Some(network_mode),
        restart_policy: Some(container.restart.unwrap_or_default().into()),
        cgroupns_mode: or_private(host.cgroupns_mode),
        ipc_mode: or_private(with_docker_id(host.ipc_mode)),
        pid_mode: with_docker_id(host.pid_mode),
        shm_size: non_default(host.shm_size).or(Some(DEFAULT_SHM_BYTES)),
        runtime: "runc".to_owned(),
        cpu_shares: Some(options.cpu_shares),
        memory: Some(limits.memory_bytes),
        nano_cpus: Some(limits.nano_cpus),
        cpu_period: Some(options.cpu_period),
        cpu_quota: Some(options.cpu_quota),
        cpuset_cpus: Some(options.cpuset_cpus),
        cpuset_mems: Some(options.cpuset_mems),
        memory_reservation: Some(reservation),
        memory_swap: Some(options.memory_swap),
        blkio_weight: Some(options.blkio_weight),
        ..HostConfig::default()
    }
}
