//! Builds the base OCI runtime spec from an image configuration and a container spec.
//!
//! This module reads no files, clock or environment variables. The shim later adds the values that
//! need the root file system (numeric user and groups). The base spec never grants access to host
//! devices or host namespaces.

use std::path::{Component, Path, PathBuf};

use oci_spec::runtime::{LinuxNamespace, LinuxNamespaceType, PosixRlimitType, Root, Spec};
use swarm_image::ImageProcess;
use swarm_proto::signal;

use super::capabilities::capabilities;
use super::host::HostFacts;
use super::parts::{SpecExt, capability_sets, empty_spec, rlimit};
use super::user::UserSpec;
use super::{mounts, resources, seccomp};
use crate::{ContainerConfig, RuntimeError};

/// Paths hidden from containers, because they could reveal or change the host.
pub(super) const MASKED_PATHS: [&str; 12] = [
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
pub(super) const READONLY_PATHS: [&str; 5] = [
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const OCI_VERSION: &str = "1.0.2";
/// Default sysctls. As in Docker, they let unprivileged processes bind ports below 1024 and use
/// ping in a private network namespace.
const SYSCTLS: [(&str, &str); 2] = [
    ("net.ipv4.ip_unprivileged_port_start", "0"),
    ("net.ipv4.ping_group_range", "0 2147483647"),
];

/// The node-specific inputs to an OCI spec.
pub(crate) struct NodeFacts<'a> {
    /// The mount point of the root file system.
    pub rootfs: &'a Path,
    /// The directory that holds `hosts`, `resolv.conf` and `hostname`.
    pub dir: &'a Path,
    /// The cgroup path, relative to the root of the hierarchy.
    pub cgroup: &'a str,
    pub host: &'a HostFacts,
    /// This machine's architecture as Rust names it, such as "x86_64".
    pub architecture: &'a str,
}

/// An OCI spec, with the user and stop signal that the shim needs.
#[derive(Debug)]
pub(crate) struct Bundle {
    /// The OCI runtime configuration. `process.user` is root until the shim resolves the real user.
    pub spec: Spec,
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
        ("", name) | (name, _) => signal::parse(name)
            .ok_or_else(|| RuntimeError::InvalidConfig(format!("invalid signal: {name}")))?,
    };
    let user = UserSpec {
        user: if spec.user.is_empty() {
            image.user.clone()
        } else {
            spec.user.clone()
        },
        groups: spec.groups.clone(),
    };
    let mut root = Root::default();
    root.set_path(node.rootfs.to_owned())
        .set_readonly(Some(spec.read_only));
    let mut oci = empty_spec();
    oci.set_version(OCI_VERSION.to_owned())
        .set_root(Some(root))
        .set_hostname(Some(hostname.clone()));
    oci.edit_process()
        .set_terminal(Some(spec.tty))
        .set_args(Some(args))
        .set_env(Some(env(&image.env, &spec.env, hostname, spec.tty)?))
        .set_cwd(without_dots(cwd))
        .set_capabilities(Some(capability_sets(&capabilities)))
        .set_rlimits(Some(vec![rlimit(
            PosixRlimitType::RlimitNofile,
            node.host.open_files,
            node.host.open_files,
        )]))
        .set_oom_score_adj(Some(node.host.oom_score_adj));
    let files = (node.dir, &*mounts::hostname_file(&config.owner));
    oci.set_mounts(Some(mounts::build(&spec.mounts, files, spec.read_only)?));
    let mut resources = resources::limits(&config.resources)?;
    resources.set_devices(Some(resources::default_device_rules()));
    let masked = MASKED_PATHS.into_iter().map(str::to_owned);
    let sysctls = SYSCTLS.map(|(name, value)| (name.to_owned(), value.to_owned()));
    oci.edit_linux()
        .set_cgroups_path(Some(node.cgroup.into()))
        .set_namespaces(Some(namespaces(&config.netns)))
        .set_resources(Some(resources))
        .set_masked_paths(Some(
            masked.chain(node.host.masked.iter().cloned()).collect(),
        ))
        .set_readonly_paths(Some(READONLY_PATHS.map(str::to_owned).into()))
        .set_sysctl(Some(sysctls.into()))
        .set_seccomp(Some(seccomp::default_filter(
            &capabilities,
            node.architecture,
        )));
    Ok(Bundle {
        spec: oci,
        user,
        stop_signal,
    })
}

/// Returns the container's namespaces. All are new except the network namespace, which is the
/// existing one at the path `netns`.
fn namespaces(netns: &Path) -> Vec<LinuxNamespace> {
    use LinuxNamespaceType::{Cgroup, Ipc, Mount, Network, Pid, Uts};
    let namespace = |kind| {
        let mut namespace = LinuxNamespace::default();
        namespace
            .set_typ(kind)
            .set_path((kind == Network).then(|| netns.to_owned()));
        namespace
    };
    [Pid, Ipc, Uts, Mount, Cgroup, Network]
        .map(namespace)
        .into()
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
            "no command: neither the image nor the service specifies one".into(),
        ));
    }
    if all.iter().any(|arg| arg.contains('\0')) {
        return Err(RuntimeError::InvalidConfig(
            "a command argument contains a NUL character".into(),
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

/// Applies one entry to `env`: "KEY=value" sets the variable, and a bare "KEY" removes it.
pub(crate) fn merge_env(env: &mut Vec<String>, entry: &str) -> Result<(), RuntimeError> {
    let (key, value) = match entry.split_once('=') {
        Some((key, _)) => (key, Some(entry)),
        None => (entry, None),
    };
    if key.is_empty() || entry.contains('\0') {
        return Err(RuntimeError::InvalidConfig(
            "invalid environment variable: it has no name, or contains a zero byte".to_owned(),
        ));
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

#[cfg(test)]
mod tests;
