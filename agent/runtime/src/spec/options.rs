//! Applies a container's host options (privileges, namespaces, devices, sysctls, limits) to its OCI
//! spec.
//!
//! This module does no I/O: values that must be looked up on the host are passed in
//! [`HostResources`]. Errors use Docker's wording, because users search for those messages.

use oci_spec::runtime::{LinuxNamespaceType as Namespace, PosixRlimitType, Spec};
use swarm_proto::host::{SecurityOption, SysctlNamespace};
use swarm_proto::v1::{CpuMemoryOptions, HostOptions, PathList, Resources};
use swarm_proto::validate::{self, Invalid};

use super::bundle::{Bundle, MASKED_PATHS, READONLY_PATHS};
use super::capabilities::capabilities;
use super::cdi::Edits;
use super::host::{Device, HostFacts};
use super::parts::{
    MountExt, SpecExt, bounding_set, capability_sets, mount, rlimit, set_console_size,
};
use super::resources::{add_advanced, allow_device, parse_device_rule};
use super::seccomp;
use crate::{ContainerConfig, RuntimeError};

/// The host resources that a container's options refer to.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostResources {
    /// The init PID of the container whose PID namespace is shared.
    pub pid_of: Option<i32>,
    /// The init PID of the container whose IPC namespace is shared.
    pub ipc_of: Option<i32>,
    /// The devices to add.
    pub devices: Vec<Device>,
    /// The changes to the OCI spec that Container Device Interface (CDI) devices require.
    pub edits: Edits,
}

fn refused(reason: String) -> RuntimeError {
    RuntimeError::InvalidConfig(reason)
}

fn invalid(error: Invalid) -> RuntimeError {
    refused(error.to_string())
}

/// Whether a container's namespace is private, the host's or another container's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sharing<'a> {
    Own,
    Host,
    /// Shared with the container that has this ID.
    Container(&'a str),
    /// A private IPC namespace without `/dev/shm`.
    Nothing,
}

impl<'a> Sharing<'a> {
    /// Parses a namespace mode, such as "host". `what` names the namespace in errors, such as
    /// "PID".
    pub fn parse(what: &str, mode: &'a str) -> Result<Self, RuntimeError> {
        match mode {
            "" | "private" | "shareable" => Ok(Self::Own),
            "host" => Ok(Self::Host),
            "none" if what == "IPC" => Ok(Self::Nothing),
            other => match other.strip_prefix("container:") {
                Some(id) if !id.is_empty() && matches!(what, "PID" | "IPC") => {
                    Ok(Self::Container(id))
                }
                _ => Err(refused(format!("invalid {what} mode: {other}"))),
            },
        }
    }
}

/// Applies the host options to the base OCI spec. If the container shares another container's
/// `/dev/shm`, `shm` is the host path where the shim will mount that directory.
pub(crate) fn apply(
    bundle: &mut Bundle,
    config: &ContainerConfig,
    host: &HostFacts,
    side: &HostResources,
    shm: &str,
) -> Result<(), RuntimeError> {
    validate(config)?;
    let (spec, options) = (&mut bundle.spec, &config.host);
    namespaces(spec, config, side)?;
    shared_memory(spec, options, shm)?;
    devices(spec, options, side)?;
    side.edits.apply(spec, &mut bundle.user);
    if config.spec.tty && options.terminal_rows > 0 && options.terminal_columns > 0 {
        let (rows, columns) = (options.terminal_rows, options.terminal_columns);
        set_console_size(spec.edit_process(), rows.into(), columns.into());
    }
    if options.privileged {
        privileged(spec, host)?;
    }
    // Apply `--security-opt` after `--privileged`, so that it also restricts a privileged
    // container.
    security(spec, options)?;
    SystemPaths::of(options).apply(spec);
    sysctls(spec, config)?;
    ulimits(spec, options)?;
    if options.oom_score_adj != 0 {
        spec.edit_process()
            .set_oom_score_adj(Some(options.oom_score_adj));
    }
    if !options.domainname.is_empty() {
        spec.set_domainname(Some(options.domainname.clone()));
    }
    if let Some(limits) = &options.limits {
        add_advanced(spec.edit_resources(), limits);
    }
    Ok(())
}

/// Grants all capabilities, removes the seccomp filter and makes the kernel file systems writable.
fn privileged(spec: &mut Spec, host: &HostFacts) -> Result<(), RuntimeError> {
    let all = capabilities(&["ALL".to_owned()], &[], host.capabilities)?;
    spec.edit_process()
        .set_capabilities(Some(capability_sets(&all)));
    spec.edit_linux().set_seccomp(None);
    make_writable(spec, "sysfs");
    make_writable(spec, "cgroup");
    Ok(())
}

/// Makes the mounts of the file system type `kind` writable.
fn make_writable(spec: &mut Spec, kind: &str) {
    let mounts = spec.edit_mounts().iter_mut();
    for mount in mounts.filter(|mount| mount.kind() == kind) {
        let options = mount.options_mut().iter_mut().flatten();
        options
            .filter(|option| *option == "ro")
            .for_each(|option| *option = "rw".into());
    }
}

/// The paths that are hidden or read-only in a container. `None` means that the container is
/// privileged and has no such list.
#[derive(Debug, PartialEq, Eq)]
pub struct SystemPaths {
    /// The hidden paths.
    pub masked: Option<Vec<String>>,
    /// The read-only paths.
    pub read_only: Option<Vec<String>>,
}

impl SystemPaths {
    /// Returns the lists that apply with these options.
    #[must_use]
    pub fn of(options: &HostOptions) -> Self {
        let is_unconfined = options
            .security_options
            .iter()
            .any(|text| SecurityOption::parse(text) == Some(SecurityOption::SystemPathsUnconfined));
        let list = |given: &Option<PathList>, default: &[&str]| match given {
            _ if is_unconfined => Some(Vec::new()),
            Some(given) => Some(given.paths.clone()),
            None if options.privileged => None,
            None => Some(default.iter().map(|&path| path.to_owned()).collect()),
        };
        Self {
            masked: list(&options.masked_paths, &MASKED_PATHS),
            read_only: list(&options.readonly_paths, &READONLY_PATHS),
        }
    }

    fn apply(self, spec: &mut Spec) {
        let linux = spec.edit_linux();
        // For the default list, which clients also copy from `docker inspect`, keep the base spec's
        // list: it has additional paths that depend on the host.
        let masked = self.masked.unwrap_or_default();
        if masked != MASKED_PATHS {
            linux.set_masked_paths(Some(masked));
        }
        linux.set_readonly_paths(Some(self.read_only.unwrap_or_default()));
    }
}

fn namespaces(
    spec: &mut Spec,
    config: &ContainerConfig,
    side: &HostResources,
) -> Result<(), RuntimeError> {
    let options = &config.host;
    let own = spec.edit_linux().namespaces_mut().get_or_insert_default();
    let mut share = |kind: Namespace, sharing: Sharing<'_>, with: Option<i32>| match sharing {
        Sharing::Own | Sharing::Nothing => Ok::<_, RuntimeError>(()),
        Sharing::Host => {
            own.retain(|namespace| namespace.typ() != kind);
            Ok(())
        }
        Sharing::Container(id) => {
            let pid = with.ok_or_else(|| refused(format!("container {id} is not running")))?;
            if let Some(namespace) = own.iter_mut().find(|namespace| namespace.typ() == kind) {
                namespace.set_path(Some(format!("/proc/{pid}/ns/{kind}").into()));
            }
            Ok(())
        }
    };
    let pid = Sharing::parse("PID", &options.pid_mode)?;
    share(Namespace::Pid, pid, side.pid_of)?;
    let ipc = Sharing::parse("IPC", &options.ipc_mode)?;
    share(Namespace::Ipc, ipc, side.ipc_of)?;
    let cgroup = Sharing::parse("cgroup namespace", &options.cgroupns_mode)?;
    share(Namespace::Cgroup, cgroup, None)?;
    let uts = Sharing::parse("UTS", &options.uts_mode)?;
    share(Namespace::Uts, uts, None)?;
    if config.netns.as_os_str().is_empty() {
        share(Namespace::Network, Sharing::Host, None)?;
    }
    if uts == Sharing::Host {
        // In the host's UTS namespace, setting the hostname or domain name would change it on the
        // host.
        if !options.domainname.is_empty() || !config.spec.hostname.is_empty() {
            return Err(refused(
                "conflicting options: hostname and the UTS mode".into(),
            ));
        }
        spec.set_hostname(None);
    }
    Ok(())
}

fn shared_memory(spec: &mut Spec, options: &HostOptions, shm: &str) -> Result<(), RuntimeError> {
    const TARGET: &str = "/dev/shm";
    let mounts = spec.edit_mounts();
    let default = mounts.iter().position(|mount| {
        mount.destination().as_os_str() == TARGET && mount.source_path().as_os_str() == "shm"
    });
    // Do nothing if a user's mount has replaced the default /dev/shm.
    let Some(at) = default else {
        return Ok(());
    };
    let bind = |source: &str| mount(TARGET, "bind", source, &["rbind", "rprivate", "rw"]);
    match Sharing::parse("IPC", &options.ipc_mode)? {
        Sharing::Own if options.shm_size > 0 => {
            let size = format!("size={}", options.shm_size);
            let options = ["nosuid", "noexec", "nodev", "mode=1777", &size];
            mounts[at].set_options(Some(options.map(str::to_owned).into()));
        }
        Sharing::Own => {}
        Sharing::Nothing => drop(mounts.remove(at)),
        Sharing::Container(_) => mounts[at] = bind(shm),
        // Only /dev/shm is bind-mounted. The default /dev/mqueue mount already shows the message
        // queues of the shared IPC namespace.
        Sharing::Host => mounts[at] = bind(TARGET),
    }
    Ok(())
}

fn devices(
    spec: &mut Spec,
    options: &HostOptions,
    side: &HostResources,
) -> Result<(), RuntimeError> {
    let rules = spec.edit_resources().devices_mut().get_or_insert_default();
    if options.privileged {
        *rules = vec![allow_device(None, None, None, "rwm")];
    } else {
        rules.extend(side.devices.iter().map(|Device { node, access }| {
            allow_device(
                Some(node.typ()),
                Some(node.major()),
                Some(node.minor()),
                access,
            )
        }));
    }
    for rule in &options.device_cgroup_rules {
        let malformed = || refused(format!("invalid device cgroup rule format: '{rule}'"));
        rules.push(parse_device_rule(rule).ok_or_else(malformed)?);
    }
    if !side.devices.is_empty() {
        let nodes = side.devices.iter().map(|device| device.node.clone());
        spec.edit_linux().set_devices(Some(nodes.collect()));
    }
    Ok(())
}

/// Returns the AppArmor profile that the security options name. The last one takes precedence.
pub(crate) fn apparmor_profile(options: &HostOptions) -> Option<&str> {
    let mut all = options.security_options.iter().rev();
    all.find_map(|option| match SecurityOption::parse(option)? {
        SecurityOption::AppArmor(profile) => Some(profile),
        _ => None,
    })
}

fn security(spec: &mut Spec, options: &HostOptions) -> Result<(), RuntimeError> {
    for option in &options.security_options {
        let unknown = || refused(format!("invalid --security-opt: {option:?}"));
        match SecurityOption::parse(option).ok_or_else(unknown)? {
            SecurityOption::NoNewPrivileges(true) => {
                spec.edit_process().set_no_new_privileges(Some(true));
            }
            SecurityOption::NoNewPrivileges(false) | SecurityOption::WritableCgroups(false) => {}
            SecurityOption::SeccompBuiltin => {
                let capabilities = bounding_set(spec.edit_process());
                let filter = seccomp::default_filter(&capabilities, std::env::consts::ARCH);
                spec.edit_linux().set_seccomp(Some(filter));
            }
            SecurityOption::SeccompUnconfined => _ = spec.edit_linux().set_seccomp(None),
            SecurityOption::SeccompProfile(profile) => {
                let capabilities = bounding_set(spec.edit_process());
                let filter =
                    seccomp::profile::parse(profile, &capabilities, std::env::consts::ARCH);
                spec.edit_linux()
                    .set_seccomp(Some(filter.map_err(|err| refused(err.to_string()))?));
            }
            SecurityOption::WritableCgroups(true) => make_writable(spec, "cgroup"),
            // Applied by `SystemPaths`.
            SecurityOption::SystemPathsUnconfined => {}
            // The caller applies the AppArmor profile. A label that would confine the container is
            // rejected when it is requested.
            SecurityOption::AppArmor(_) | SecurityOption::Label(_) => {}
        }
    }
    Ok(())
}

/// Applies sysctls. Only namespaced ones are allowed, because the others would affect the host.
fn sysctls(spec: &mut Spec, config: &ContainerConfig) -> Result<(), RuntimeError> {
    let linux = spec.edit_linux();
    let namespace = |kind| {
        linux
            .namespaces()
            .iter()
            .flatten()
            .find(|one| one.typ() == kind)
    };
    let network = namespace(Namespace::Network).is_some();
    let ipc = namespace(Namespace::Ipc).is_some_and(|ipc| ipc.path().is_none());
    let sysctls = linux.sysctl_mut().get_or_insert_default();
    for (name, value) in &config.host.sysctls {
        let own = match SysctlNamespace::of(name) {
            Some(SysctlNamespace::Network) => network,
            Some(SysctlNamespace::Ipc) => ipc,
            None => false,
        };
        // Check the whole name, not just its prefix, because it becomes a path under /proc/sys.
        let plain = |letter: char| letter.is_ascii_alphanumeric() || "._-/".contains(letter);
        if !own || name.contains("..") || !name.chars().all(plain) {
            return Err(refused(format!(
                "sysctl {name:?} is not in a separate kernel namespace"
            )));
        }
        sysctls.insert(name.clone(), value.clone());
    }
    if !network {
        sysctls.retain(|name, _| SysctlNamespace::of(name) != Some(SysctlNamespace::Network));
    }
    Ok(())
}

fn ulimits(spec: &mut Spec, options: &HostOptions) -> Result<(), RuntimeError> {
    let process = spec.edit_process();
    let mut limits = process.rlimits().clone().unwrap_or_default();
    for limit in &options.ulimits {
        let kind: PosixRlimitType = format!("RLIMIT_{}", limit.name.to_uppercase())
            .parse()
            .map_err(|_| refused(format!("invalid ulimit type: {}", limit.name)))?;
        validate::host::ulimit(limit).map_err(invalid)?;
        validate::host::ulimit_order(limit).map_err(invalid)?;
        limits.retain(|other| other.typ() != kind);
        // A limit of -1 casts to `RLIM_INFINITY`, which means unlimited.
        limits.push(rlimit(kind, limit.soft as u64, limit.hard as u64));
    }
    process.set_rlimits(Some(limits));
    Ok(())
}

/// Checks the options whose validity does not depend on the host.
fn validate(config: &ContainerConfig) -> Result<(), RuntimeError> {
    let options = &config.host;
    validate::host::shm_size(options.shm_size).map_err(invalid)?;
    validate::host::oom_score_adj(options.oom_score_adj).map_err(invalid)?;
    for (what, list) in [
        ("masked path", &options.masked_paths),
        ("read-only path", &options.readonly_paths),
    ] {
        let paths = list.as_ref().map_or(&[][..], |list| &list.paths);
        validate::host::system_paths(what, paths).map_err(invalid)?;
    }
    match &options.limits {
        Some(limits) => validate_limits(limits, config.resources.limits.as_ref()),
        None => Ok(()),
    }
}

/// Validates the advanced CPU, memory and block I/O limits, and checks that they do not conflict
/// with the basic CPU and memory limits in `basic`.
pub(crate) fn validate_limits(
    limits: &CpuMemoryOptions,
    basic: Option<&Resources>,
) -> Result<(), RuntimeError> {
    for (value, least, message) in [
        (limits.cpu_shares, 2, "The minimum allowed cpu-shares is 2"),
        (
            limits.cpu_period,
            1000,
            "CPU cfs period can not be less than 1ms (i.e. 1000) or larger than 1s (i.e. 1000000)",
        ),
        (
            // A negative quota means no limit.
            limits.cpu_quota.max(0),
            1000,
            "CPU cfs quota can not be less than 1ms (i.e. 1000)",
        ),
    ] {
        if value != 0 && value < least {
            return Err(refused(message.into()));
        }
    }
    if basic.is_some_and(|basic| basic.nano_cpus > 0)
        && (limits.cpu_period > 0 || limits.cpu_quota > 0)
    {
        let other = if limits.cpu_period > 0 {
            "Period"
        } else {
            "Quota"
        };
        return Err(refused(format!(
            "Conflicting options: Nano CPUs and CPU {other} cannot both be set."
        )));
    }
    for (name, list) in [("cpus", &limits.cpuset_cpus), ("mems", &limits.cpuset_mems)] {
        let plain = |letter: char| letter.is_ascii_digit() || ",- ".contains(letter);
        if !list.chars().all(plain) {
            return Err(refused(format!("Invalid value {list} for cpuset {name}")));
        }
    }
    let memory = basic.map_or(0, |basic| basic.memory_bytes);
    if memory > 0 && memory < limits.memory_reservation {
        return Err(refused(
            "Minimum memory limit can not be less than memory reservation limit, see usage".into(),
        ));
    }
    if !matches!(limits.blkio_weight, 0 | 10..=1000) {
        return Err(refused("Range of blkio weight is from 10 to 1000".into()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_paths_follow_the_options() {
        let masked = |options: &HostOptions| SystemPaths::of(options).masked;
        let mut options = HostOptions::default();
        assert_eq!(masked(&options).unwrap(), MASKED_PATHS);
        options.privileged = true;
        assert_eq!(masked(&options), None);
        let paths = vec!["/etc/shadow".to_owned()];
        options.masked_paths = Some(PathList { paths });
        assert_eq!(masked(&options).unwrap(), ["/etc/shadow"]);
        assert_eq!(SystemPaths::of(&options).read_only, None);
        options.security_options = vec!["systempaths=unconfined".to_owned()];
        assert_eq!(masked(&options), Some(Vec::new()));
    }

    #[test]
    fn a_negative_cpu_quota_means_no_limit() {
        let is_valid = |cpu_quota| {
            let limits = CpuMemoryOptions {
                cpu_quota,
                ..CpuMemoryOptions::default()
            };
            validate_limits(&limits, None).is_ok()
        };
        assert_eq!([-1, 0, 999, 1000].map(is_valid), [true, true, false, true]);
    }
}
