//! Builds the Docker API's container create request from the flags of `run` and `create`.
//!
//! The only I/O is reading the files and environment variables that the flags name.

mod mounts;
mod network;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use swarm_docker_api::common::{HealthConfig, Ulimit};
use swarm_docker_api::engine::config::Config;
use swarm_docker_api::engine::create::CreateRequest;
use swarm_docker_api::engine::endpoint::NetworkingConfig;
use swarm_docker_api::engine::host_config::{DeviceMapping, HostConfig, LogConfig, RestartPolicy};
use swarm_docker_api::serialize::non_default;
use swarm_flag_values as flag_values;
use swarm_flag_values::each;

pub use self::network::endpoint_settings;
use super::flags::{Create, Limits, Process};
use crate::health_flags::Health;
use crate::terminal;

/// Builds the body of `POST /containers/create`.
pub fn create(given: &Create) -> Result<CreateRequest, String> {
    let here = std::env::current_dir().unwrap_or_else(|_| PathBuf::from("/"));
    let (volumes, binds) = mounts::volumes(&given.files.volume, &here)?;
    let (exposed_ports, port_bindings) = network::ports(&given.networking)?;
    let (network_mode, endpoints_config) = network::networks(&given.networking)?;
    Ok(CreateRequest {
        config: Config {
            volumes: Some(volumes),
            exposed_ports: Some(exposed_ports),
            ..config(given)?
        },
        host_config: HostConfig {
            binds: Some(binds),
            port_bindings,
            network_mode: Some(network_mode),
            ..host_config(given, &here)?
        },
        networking_config: NetworkingConfig { endpoints_config },
    })
}

/// Builds `Config`, except for volumes and ports.
fn config(given: &Create) -> Result<Config, String> {
    let (process, networking) = (&given.process, &given.networking);
    let (image, command) = given.image.split_first().ok_or("an image is required")?;
    let [stdin, stdout, stderr] = attached(process)?;
    Ok(Config {
        hostname: networking.hostname.clone(),
        domainname: networking.domainname.clone(),
        user: process.user.clone(),
        attach_stdin: stdin,
        attach_stdout: stdout,
        attach_stderr: stderr,
        tty: process.tty,
        open_stdin: process.interactive,
        stdin_once: stdin,
        env: Some(environment(process)?),
        cmd: non_default(command.to_vec()),
        image: image.clone(),
        working_dir: process.workdir.clone(),
        entrypoint: process.entrypoint.clone().map(|program| vec![program]),
        labels: Some(labels(given)?),
        mac_address: Some(networking.mac_address.clone()),
        stop_signal: process.stop_signal.clone(),
        stop_timeout: process.stop_timeout,
        healthcheck: health(&given.health)?,
        ..Config::default()
    })
}

/// Builds `HostConfig`, except for volumes, ports and networks.
fn host_config(given: &Create, here: &Path) -> Result<HostConfig, String> {
    let (process, networking) = (&given.process, &given.networking);
    let (security, files) = (&given.security, &given.files);
    let console_size = terminal::size().filter(|_| process.tty);
    Ok(HostConfig {
        log_config: LogConfig {
            r#type: given.log_driver.clone().unwrap_or_default(),
            config: flag_values::key_values(&given.log_opt)?,
        },
        auto_remove: given.rm,
        volumes_from: Some(files.volumes_from.clone()),
        cap_add: Some(security.cap_add.clone()),
        cap_drop: Some(security.cap_drop.clone()),
        dns: Some(networking.dns.clone()),
        dns_options: Some(networking.dns_option.clone()),
        dns_search: Some(networking.dns_search.clone()),
        extra_hosts: Some(networking.add_host.clone()),
        group_add: Some(process.group_add.clone()),
        privileged: security.privileged,
        publish_all_ports: networking.publish_all,
        readonly_rootfs: files.read_only,
        security_opt: Some(each(&security.security_opt, flag_values::security_option)?),
        pid_mode: security.pid.clone(),
        uts_mode: security.uts.clone(),
        devices: each(&security.device, device)?,
        device_requests: each(&security.gpus, flag_values::gpu_request)?,
        ulimits: Some(each(&security.ulimit, ulimit)?),
        restart_policy: Some(restart(&given.restart)?),
        cgroupns_mode: Some(security.cgroupns.clone()),
        ipc_mode: Some(security.ipc.clone()),
        tmpfs: Some(mounts::tmpfs(&files.tmpfs)),
        shm_size: Some(files.shm_size.unwrap_or_default()),
        sysctls: Some(flag_values::key_values(&security.sysctl)?),
        device_cgroup_rules: Some(security.device_cgroup_rule.clone()),
        oom_score_adj: Some(security.oom_score_adj),
        mounts: Some(each(&files.mount, |text| mounts::mount(text, here))?),
        init: non_default(process.init),
        console_size: console_size.map(|(rows, columns)| vec![rows, columns]),
        oom_kill_disable: non_default(security.oom_kill_disable),
        ..limits(&given.limits)
    })
}

/// Returns a `HostConfig` with only the resource limits that were given.
pub fn limits(limits: &Limits) -> HostConfig {
    HostConfig {
        nano_cpus: limits.cpus,
        cpu_shares: limits.cpu_shares,
        cpu_period: limits.cpu_period,
        cpu_quota: limits.cpu_quota,
        cpuset_cpus: limits.cpuset_cpus.clone(),
        cpuset_mems: limits.cpuset_mems.clone(),
        memory: limits.memory,
        memory_reservation: limits.memory_reservation,
        memory_swap: limits.memory_swap,
        pids_limit: limits.pids_limit,
        blkio_weight: limits.blkio_weight,
        ..HostConfig::default()
    }
}

fn environment(process: &Process) -> Result<Vec<String>, String> {
    let mut env = Vec::new();
    for file in &process.env_file {
        env.extend(flag_values::env_file(file)?);
    }
    for text in &process.env {
        env.push(flag_values::env(text)?);
    }
    Ok(env)
}

fn labels(given: &Create) -> Result<BTreeMap<String, String>, String> {
    let mut texts = Vec::new();
    for file in &given.label_file {
        let text = flag_values::text_file(file)?;
        texts.extend(flag_values::lines(&text).map(str::to_owned));
    }
    texts.extend_from_slice(&given.label);
    flag_values::key_values(&texts)
}

/// Returns whether to attach stdin, stdout and stderr: the streams in `--attach`, by default all.
fn attached(process: &Process) -> Result<[bool; 3], String> {
    let streams = ["stdin", "stdout", "stderr"];
    let given: Vec<String> = process
        .attach
        .iter()
        .map(|name| name.to_lowercase())
        .collect();
    if let Some(other) = given.iter().find(|name| !streams.contains(&name.as_str())) {
        return Err(format!(
            "invalid argument {other:?} for \"-a, --attach\" flag: valid streams are STDIN, STDOUT and STDERR"
        ));
    }
    let wanted = streams.map(|stream| given.is_empty() || given.iter().any(|name| name == stream));
    Ok([wanted[0] && process.interactive, wanted[1], wanted[2]])
}

/// Parses a restart policy, e.g. "on-failure:3".
pub fn restart(text: &str) -> Result<RestartPolicy, String> {
    let (name, maximum_retry_count) = flag_values::restart_policy(text)?;
    Ok(RestartPolicy {
        name: name.to_owned(),
        maximum_retry_count,
    })
}

fn ulimit(text: &str) -> Result<Ulimit, String> {
    Ok(Ulimit::from(&flag_values::ulimit(text)?))
}

fn device(text: &str) -> Result<DeviceMapping, String> {
    flag_values::device(text).map(Into::into)
}

fn health(given: &Health) -> Result<Option<HealthConfig>, String> {
    let mut check = None;
    given.apply(&mut check)?;
    Ok(check.as_ref().map(Into::into))
}

#[cfg(test)]
mod tests;
