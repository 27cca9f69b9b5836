//! Builds the base OCI runtime spec from an image configuration and a container spec.
//!
//! This module reads no files, clock or environment variables. The shim later adds the values that
//! need the root file system (numeric user and groups). The base spec never grants access to host
//! devices or host namespaces.

use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use swarm_proto::v1::{HealthConfig, ResourceRequirements};

use super::capabilities::capabilities;
use super::host::HostFacts;
use super::mounts;
use super::seccomp::Filter;
use super::user::UserSpec;
use crate::{ContainerConfig, RuntimeError};

/// Paths hidden from containers, because they could reveal or change the host.
pub const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
/// Paths that are read-only in containers.
pub const READONLY_PATHS: [&str; 5] = [
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const CPU_PERIOD_MICROS: i64 = 100_000;

/// The parts of an image's configuration that matter for running it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct ImageConfig {
    #[serde(default, deserialize_with = "null_is_default")]
    pub os: String,
    #[serde(default, deserialize_with = "null_is_default")]
    pub architecture: String,
    #[serde(default)]
    pub variant: Option<String>,
    #[serde(default, deserialize_with = "null_is_default")]
    pub config: ImageProcess,
    pub rootfs: ImageRootfs,
}

/// The image's default process settings.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ImageProcess {
    #[serde(deserialize_with = "null_is_default")]
    pub user: String,
    #[serde(deserialize_with = "null_is_default")]
    pub env: Vec<String>,
    #[serde(deserialize_with = "null_is_default")]
    pub entrypoint: Vec<String>,
    #[serde(deserialize_with = "null_is_default")]
    pub cmd: Vec<String>,
    #[serde(deserialize_with = "null_is_default")]
    pub working_dir: String,
    #[serde(deserialize_with = "null_is_default")]
    pub stop_signal: String,
    /// The shell for shell-form commands; empty means `/bin/sh -c`.
    #[serde(deserialize_with = "null_is_default")]
    pub shell: Vec<String>,
    pub healthcheck: Option<ImageHealth>,
}

/// The image's health check, a Docker extension. Times are in nanoseconds.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ImageHealth {
    #[serde(deserialize_with = "null_is_default")]
    test: Vec<String>,
    interval: u64,
    timeout: u64,
    start_period: u64,
    start_interval: u64,
    retries: u32,
}

impl ImageProcess {
    /// Returns the health check that the image defines.
    pub fn health(&self) -> Option<HealthConfig> {
        let health = self.healthcheck.as_ref()?;
        let time = |nanos| prost_types::Duration::try_from(Duration::from_nanos(nanos)).ok();
        let test = match health.test.as_slice() {
            [kind, line] if kind == "CMD-SHELL" && !self.shell.is_empty() => {
                let words = self.shell.iter().chain([line]);
                ["CMD".to_owned()]
                    .into_iter()
                    .chain(words.cloned())
                    .collect()
            }
            test => test.to_vec(),
        };
        Some(HealthConfig {
            test,
            interval: time(health.interval),
            timeout: time(health.timeout),
            retries: health.retries,
            start_period: time(health.start_period),
            start_interval: time(health.start_interval),
        })
    }
}

/// The digests of the image's uncompressed layers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct ImageRootfs {
    #[serde(default)]
    pub diff_ids: Vec<String>,
}

/// Deserialises `null` as the default value. Many builders write `null` for empty fields.
pub(crate) fn null_is_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::<T>::deserialize(deserializer)?.unwrap_or_default())
}

/// The node-specific inputs to an OCI spec.
pub(crate) struct NodeFacts<'a> {
    /// The mount point of the root file system.
    pub rootfs: &'a Path,
    /// The directory that holds `hosts`, `resolv.conf` and `hostname`.
    pub dir: &'a Path,
    /// The cgroup path, relative to the root of the hierarchy.
    pub cgroup: &'a str,
    pub host: &'a HostFacts,
    /// Rust's name of this machine's architecture: "x86_64".
    pub architecture: &'a str,
}

/// An OCI spec, with the user and stop signal that the shim needs.
#[derive(Debug)]
pub(crate) struct Bundle {
    /// The OCI runtime configuration. `process.user` is root until the shim resolves the real user.
    pub spec: Value,
    pub user: UserSpec,
    pub stop_signal: i32,
}

/// Builds the OCI spec. Rejects an invalid configuration with a user-facing error.
pub(crate) fn build(
    image: &ImageProcess,
    config: &ContainerConfig,
    node: &NodeFacts<'_>,
) -> Result<Bundle, RuntimeError> {
    let spec = &config.spec;
    let capabilities = capabilities(
        &spec.capability_add,
        &spec.capability_drop,
        node.host.capabilities,
    )?;
    let hostname = if spec.hostname.is_empty() {
        &config.hostname
    } else {
        &spec.hostname
    };
    let args = args(image, &spec.command, &spec.args)?;
    let cwd = match (spec.dir.as_str(), image.working_dir.as_str()) {
        ("", "") => "/",
        ("", dir) | (dir, _) => dir,
    };
    if !cwd.starts_with('/') {
        return Err(RuntimeError::InvalidConfig(format!(
            "the working directory '{cwd}' is invalid, it needs to be an absolute path"
        )));
    }
    let stop_signal = match (spec.stop_signal.as_str(), image.stop_signal.as_str()) {
        ("", "") => libc::SIGTERM,
        ("", signal) | (signal, _) => parse_signal(signal)
            .ok_or_else(|| RuntimeError::InvalidConfig(format!("invalid signal: {signal}")))?,
    };
    let user = UserSpec {
        user: if spec.user.is_empty() {
            image.user.clone()
        } else {
            spec.user.clone()
        },
        groups: spec.groups.clone(),
    };
    let caps: Vec<&str> = capabilities.iter().copied().collect();
    let (soft, hard) = node.host.open_files;
    let masked = MASKED_PATHS.into_iter().map(str::to_owned);
    let masked: Vec<String> = masked.chain(node.host.masked.iter().cloned()).collect();
    let value = json!({
        "ociVersion": "1.0.2",
        "root": { "path": node.rootfs, "readonly": spec.read_only },
        "hostname": hostname,
        "process": {
            "terminal": spec.tty,
            "user": { "uid": 0, "gid": 0 },
            "args": args,
            "env": env(&image.env, &spec.env, hostname, spec.tty)?,
            "cwd": without_dots(cwd),
            "capabilities": { "bounding": caps, "effective": caps, "permitted": caps },
            "rlimits": [{ "type": "RLIMIT_NOFILE", "soft": soft, "hard": hard }],
            "oomScoreAdj": node.host.oom_score_adj,
        },
        "mounts": mounts::build(&spec.mounts, node.dir, spec.read_only)?,
        "linux": {
            "cgroupsPath": node.cgroup,
            "namespaces": [
                { "type": "pid" },
                { "type": "ipc" },
                { "type": "uts" },
                { "type": "mount" },
                { "type": "cgroup" },
                { "type": "network", "path": config.netns },
            ],
            "resources": resources(config)?,
            "maskedPaths": masked,
            "readonlyPaths": READONLY_PATHS,
            // As in Docker, low ports and ping need no privilege in a private network namespace.
            "sysctl": {
                "net.ipv4.ip_unprivileged_port_start": "0",
                "net.ipv4.ping_group_range": "0 2147483647",
            },
            "seccomp": Filter::new(&capabilities, node.architecture),
        },
    });
    Ok(Bundle {
        spec: value,
        user,
        stop_signal,
    })
}

/// Merges entrypoint and arguments as Docker does: overriding the entrypoint also discards the
/// image's arguments.
fn args(
    image: &ImageProcess,
    command: &[String],
    args: &[String],
) -> Result<Vec<String>, RuntimeError> {
    let (entrypoint, args) = if !command.is_empty() {
        (command, args)
    } else if !args.is_empty() {
        (image.entrypoint.as_slice(), args)
    } else {
        (image.entrypoint.as_slice(), image.cmd.as_slice())
    };
    let all: Vec<String> = entrypoint.iter().chain(args).cloned().collect();
    if all.first().is_none_or(String::is_empty) {
        return Err(RuntimeError::InvalidConfig(
            "no command: neither the image nor the service names one".into(),
        ));
    }
    if all.iter().any(|arg| arg.contains('\0')) {
        return Err(RuntimeError::InvalidConfig(
            "an argument contains a NUL character".into(),
        ));
    }
    Ok(all)
}

/// Normalises an absolute path lexically, as Docker does: `..` removes the previous component even
/// if it is a symlink.
fn without_dots(path: &str) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in Path::new(path).components() {
        match part {
            Component::ParentDir => _ = plain.pop(),
            part => plain.push(part),
        }
    }
    plain
}

/// Merges the environment. Later entries win, and a bare "KEY" unsets the variable.
fn env(
    image: &[String],
    task: &[String],
    hostname: &str,
    tty: bool,
) -> Result<Vec<String>, RuntimeError> {
    let mut result = vec![DEFAULT_PATH.to_owned(), format!("HOSTNAME={hostname}")];
    if tty {
        result.push("TERM=xterm".to_owned());
    }
    for entry in image.iter().chain(task) {
        merge_env(&mut result, entry)?;
    }
    Ok(result)
}

/// Adds, replaces or (without `=`) removes one variable.
pub(crate) fn merge_env(env: &mut Vec<String>, entry: &str) -> Result<(), RuntimeError> {
    let (key, value) = match entry.split_once('=') {
        Some((key, _)) => (key, Some(entry)),
        None => (entry, None),
    };
    if key.is_empty() || entry.contains('\0') {
        return Err(RuntimeError::InvalidConfig(format!(
            "invalid environment variable {entry:?}"
        )));
    }
    let same = |other: &String| other.split_once('=').is_some_and(|(name, _)| name == key);
    match (env.iter().position(same), value) {
        (Some(at), Some(value)) => env[at] = value.to_owned(),
        (Some(at), None) => {
            env.remove(at);
        }
        (None, Some(value)) => env.push(value.to_owned()),
        (None, None) => {}
    }
    Ok(())
}

fn resources(config: &ContainerConfig) -> Result<Value, RuntimeError> {
    let mut resources = limits(&config.resources)?;
    resources["devices"] = devices().into();
    Ok(resources)
}

/// Converts the memory, CPU and PID limits to the format of `linux.resources`.
pub(crate) fn limits(wanted: &ResourceRequirements) -> Result<Value, RuntimeError> {
    let limits = wanted.limits.unwrap_or_default();
    let mut resources = json!({});
    if limits.memory_bytes < 0 || limits.nano_cpus < 0 || wanted.pids_limit < 0 {
        return Err(RuntimeError::InvalidConfig(
            "a resource limit is negative".into(),
        ));
    }
    if limits.memory_bytes > 0 {
        // Enforce Docker's minimum, because a process cannot start with less memory.
        if limits.memory_bytes < 6 << 20 {
            return Err(RuntimeError::InvalidConfig(
                "Minimum memory limit allowed is 6MB".into(),
            ));
        }
        resources["memory"] = json!({ "limit": limits.memory_bytes });
    }
    if limits.nano_cpus > 0 {
        let quota = i128::from(limits.nano_cpus) * i128::from(CPU_PERIOD_MICROS) / 1_000_000_000;
        // The kernel's minimum quota is one millisecond per period.
        let quota = i64::try_from(quota).unwrap_or(i64::MAX).max(1000);
        resources["cpu"] = json!({ "quota": quota, "period": CPU_PERIOD_MICROS });
    }
    if wanted.pids_limit > 0 {
        resources["pids"] = json!({ "limit": wanted.pids_limit });
    }
    Ok(resources)
}

/// Returns the default device rules. Containers may use the harmless standard devices, and may
/// create but not open other device nodes.
fn devices() -> Vec<Value> {
    let mut devices = vec![
        json!({ "allow": false, "access": "rwm" }),
        json!({ "allow": true, "type": "c", "access": "m" }),
        json!({ "allow": true, "type": "b", "access": "m" }),
    ];
    for (major, minor) in [
        (1, 3),
        (1, 5),
        (1, 7),
        (1, 8),
        (1, 9),
        (5, 0),
        (5, 1),
        (5, 2),
        (136, -1),
    ] {
        let mut device = json!({ "allow": true, "type": "c", "major": major, "access": "rwm" });
        if minor >= 0 {
            device["minor"] = json!(minor);
        }
        devices.push(device);
    }
    devices
}

/// Parses a signal name or number, such as "SIGTERM", "TERM", "15" or "RTMIN+3".
pub fn parse_signal(text: &str) -> Option<i32> {
    let upper = text.to_ascii_uppercase();
    if let Ok(number) = upper.parse::<i32>() {
        return (1..=64).contains(&number).then_some(number);
    }
    let bare = upper.strip_prefix("SIG").unwrap_or(&upper);
    if let Some(rest) = bare.strip_prefix("RTMIN") {
        let offset = if rest.is_empty() {
            0
        } else {
            rest.strip_prefix('+')?.parse::<i32>().ok()?
        };
        return (0..=30).contains(&offset).then_some(34 + offset);
    }
    if let Some(rest) = bare.strip_prefix("RTMAX") {
        let offset = if rest.is_empty() {
            0
        } else {
            rest.strip_prefix('-')?.parse::<i32>().ok()?
        };
        return (0..=30).contains(&offset).then_some(64 - offset);
    }
    // Legacy aliases.
    let bare = match bare {
        "CLD" => "CHLD",
        "IOT" => "ABRT",
        "POLL" => "IO",
        other => other,
    };
    format!("SIG{bare}")
        .parse::<nix::sys::signal::Signal>()
        .ok()
        .map(|signal| signal as i32)
}

#[cfg(test)]
mod tests;
