//! Applies a container's host options (privileges, namespaces, devices, sysctls, limits) to its OCI
//! spec.
//!
//! This module does no I/O: values that must be looked up on the host are passed in
//! [`HostResources`]. Errors use Docker's wording, because users search for those messages.

use serde_json::{Value, json};
use swarm_proto::host::ULIMITS;
use swarm_proto::v1::{CpuMemoryOptions, HostOptions, Resources};

use super::capabilities::capabilities;
use super::cdi::Edits;
use super::host::HostFacts;
use super::seccomp::Filter;
use crate::{ContainerConfig, RuntimeError};

/// The host resources that a container's options refer to.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostResources {
    /// The init PID of the container whose PID namespace is shared.
    pub pid_of: Option<i32>,
    /// The init PID of the container whose IPC namespace is shared.
    pub ipc_of: Option<i32>,
    /// The devices to add, in OCI format.
    pub devices: Vec<Value>,
    /// The changes to the OCI spec that Container Device Interface (CDI) devices require.
    pub edits: Edits,
}

fn refused(reason: String) -> RuntimeError {
    RuntimeError::InvalidConfig(reason)
}

/// The sharing mode of a namespace.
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
    /// Parses a mode. `what` names the namespace, such as "PID".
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
    spec: &mut Value,
    config: &ContainerConfig,
    host: &HostFacts,
    side: &HostResources,
    shm: &str,
) -> Result<(), RuntimeError> {
    let options = &config.host;
    namespaces(spec, config, side)?;
    shared_memory(spec, config, shm)?;
    devices(spec, options, side)?;
    side.edits.apply(spec);
    if config.spec.tty && options.terminal_rows > 0 && options.terminal_columns > 0 {
        let (rows, columns) = (options.terminal_rows, options.terminal_columns);
        spec["process"]["consoleSize"] = json!({ "height": rows, "width": columns });
    }
    if options.privileged {
        let all = capabilities(&["ALL".to_owned()], &[], host.capabilities)?;
        let all: Vec<&str> = all.into_iter().collect();
        for set in ["bounding", "effective", "permitted"] {
            spec["process"]["capabilities"][set] = json!(all);
        }
        let linux = &mut spec["linux"];
        linux["seccomp"] = Value::Null;
        linux["maskedPaths"] = json!([]);
        linux["readonlyPaths"] = json!([]);
        for mount in spec["mounts"].as_array_mut().into_iter().flatten() {
            if matches!(mount["type"].as_str(), Some("sysfs" | "cgroup")) {
                let options = mount["options"].as_array_mut().into_iter().flatten();
                options
                    .filter(|option| *option == "ro")
                    .for_each(|option| *option = "rw".into());
            }
        }
    }
    // Explicit security options also apply to a privileged container.
    security(spec, options)?;
    sysctls(spec, config)?;
    ulimits(spec, options)?;
    if !(-1000..=1000).contains(&options.oom_score_adj) {
        return Err(refused(format!(
            "Invalid value {}, range for oom score adj is [-1000, 1000]",
            options.oom_score_adj
        )));
    }
    if options.oom_score_adj != 0 {
        spec["process"]["oomScoreAdj"] = options.oom_score_adj.into();
    }
    if !options.domainname.is_empty() {
        spec["domainname"] = options.domainname.clone().into();
    }
    if let Some(limits) = &options.limits {
        let more = resources(limits, config.resources.limits.as_ref())?;
        for (kind, values) in more.as_object().into_iter().flatten() {
            for (name, value) in values.as_object().into_iter().flatten() {
                spec["linux"]["resources"][kind][name] = value.clone();
            }
        }
    }
    Ok(())
}

fn namespaces(
    spec: &mut Value,
    config: &ContainerConfig,
    side: &HostResources,
) -> Result<(), RuntimeError> {
    let options = &config.host;
    let own = spec["linux"]["namespaces"].as_array_mut();
    let own = own.expect("the base spec contains this list");
    let mut share = |kind: &str, sharing: Sharing<'_>, with: Option<i32>| match sharing {
        Sharing::Own | Sharing::Nothing => Ok(()),
        Sharing::Host => {
            own.retain(|namespace| namespace["type"] != kind);
            Ok(())
        }
        Sharing::Container(id) => {
            let pid = with.ok_or_else(|| refused(format!("container {id} is not running")))?;
            let namespace = own.iter_mut().find(|namespace| namespace["type"] == kind);
            if let Some(namespace) = namespace {
                namespace["path"] = format!("/proc/{pid}/ns/{kind}").into();
            }
            Ok(())
        }
    };
    share(
        "pid",
        Sharing::parse("PID", &options.pid_mode)?,
        side.pid_of,
    )?;
    share(
        "ipc",
        Sharing::parse("IPC", &options.ipc_mode)?,
        side.ipc_of,
    )?;
    share(
        "cgroup",
        Sharing::parse("cgroup namespace", &options.cgroupns_mode)?,
        None,
    )?;
    let uts = Sharing::parse("UTS", &options.uts_mode)?;
    share("uts", uts, None)?;
    if config.netns.as_os_str().is_empty() {
        share("network", Sharing::Host, None)?;
    }
    if uts == Sharing::Host {
        // In the host's UTS namespace, setting the hostname or domain name would change it on the
        // host.
        if !options.domainname.is_empty() || !config.spec.hostname.is_empty() {
            return Err(refused(
                "conflicting options: hostname and the UTS mode".into(),
            ));
        }
        spec.as_object_mut().map(|spec| spec.remove("hostname"));
    }
    Ok(())
}

fn shared_memory(
    spec: &mut Value,
    config: &ContainerConfig,
    shm: &str,
) -> Result<(), RuntimeError> {
    let options = &config.host;
    if options.shm_size < 0 {
        return Err(refused("SHM size can not be less than 0".into()));
    }
    let mounts = spec["mounts"].as_array_mut();
    let mounts = mounts.expect("the base spec contains this list");
    // Do nothing if a user's mount has replaced the default /dev/shm.
    let is_default = |mount: &Value| mount["destination"] == "/dev/shm" && mount["source"] == "shm";
    let Some(at) = mounts.iter().position(is_default) else {
        return Ok(());
    };
    let bind = |source: &str, target: &str| json!({ "destination": target, "type": "bind", "source": source, "options": ["rbind", "rprivate", "rw"] });
    match Sharing::parse("IPC", &options.ipc_mode)? {
        Sharing::Own if options.shm_size > 0 => {
            let size = format!("size={}", options.shm_size);
            mounts[at]["options"] = json!(["nosuid", "noexec", "nodev", "mode=1777", size]);
        }
        Sharing::Own => {}
        Sharing::Nothing => drop(mounts.remove(at)),
        Sharing::Container(_) => mounts[at] = bind(shm, "/dev/shm"),
        // /dev/mqueue needs no bind mount: a new mqueue mount shows the namespace's queues.
        Sharing::Host => mounts[at] = bind("/dev/shm", "/dev/shm"),
    }
    Ok(())
}

fn devices(
    spec: &mut Value,
    options: &HostOptions,
    side: &HostResources,
) -> Result<(), RuntimeError> {
    let rules = spec["linux"]["resources"]["devices"].as_array_mut();
    let rules = rules.expect("the base spec contains this list");
    if options.privileged {
        *rules = vec![json!({ "allow": true, "access": "rwm" })];
    }
    for device in &side.devices {
        let rule =
            ["type", "major", "minor", "access"].map(|key| (key.to_owned(), device[key].clone()));
        let mut rule = Value::Object(rule.into_iter().collect());
        rule["allow"] = true.into();
        if !options.privileged {
            rules.push(rule);
        }
    }
    for rule in &options.device_cgroup_rules {
        rules.push(
            device_rule(rule)
                .ok_or_else(|| refused(format!("invalid device cgroup rule format: '{rule}'")))?,
        );
    }
    if !side.devices.is_empty() {
        let mut devices = side.devices.clone();
        for device in &mut devices {
            device.as_object_mut().map(|device| device.remove("access"));
        }
        spec["linux"]["devices"] = devices.into();
    }
    Ok(())
}

/// Parses a device cgroup rule, such as "c 1:3 rwm" or "a *:* rwm".
fn device_rule(rule: &str) -> Option<Value> {
    let mut words = rule.split(' ');
    let (kind, numbers, access) = (words.next()?, words.next()?, words.next()?);
    let (major, minor) = numbers.split_once(':')?;
    let good = matches!(kind, "a" | "b" | "c")
        && (1..=3).contains(&access.len())
        && access.chars().all(|letter| "rwm".contains(letter));
    if words.next().is_some() || !good {
        return None;
    }
    let mut rule = json!({ "allow": true, "type": kind, "access": access });
    for (name, number) in [("major", major), ("minor", minor)] {
        if number != "*" {
            rule[name] = number.parse::<u32>().ok()?.into();
        }
    }
    Some(rule)
}

/// Returns the value of the security option `name`, written as "apparmor=x" or "apparmor:x".
pub(crate) fn security_option<'a>(options: &'a HostOptions, name: &str) -> Option<&'a str> {
    let mut all = options.security_options.iter().rev();
    all.find_map(|option| option.strip_prefix(name)?.strip_prefix(['=', ':']))
}

fn security(spec: &mut Value, options: &HostOptions) -> Result<(), RuntimeError> {
    for option in &options.security_options {
        let (name, value) = option.split_once(['=', ':']).unwrap_or((option, ""));
        match (name, value) {
            ("no-new-privileges", "" | "true") => {
                spec["process"]["noNewPrivileges"] = true.into();
            }
            ("no-new-privileges", "false") | ("seccomp", "builtin") => {}
            ("seccomp", "unconfined") => spec["linux"]["seccomp"] = Value::Null,
            ("seccomp", profile) => {
                let capabilities = spec["process"]["capabilities"]["bounding"].as_array();
                let capabilities = capabilities.into_iter().flatten();
                let capabilities: Vec<&str> = capabilities.filter_map(Value::as_str).collect();
                let filter = Filter::of_profile(profile, &capabilities, std::env::consts::ARCH)
                    .map_err(refused)?;
                spec["linux"]["seccomp"] = json!(filter);
            }
            ("systempaths", "unconfined") => {
                spec["linux"]["maskedPaths"] = json!([]);
                spec["linux"]["readonlyPaths"] = json!([]);
            }
            // As in Docker, AppArmor and SELinux options are ignored if the kernel lacks the
            // feature. The caller applies the AppArmor profile.
            ("apparmor" | "label", value) if !value.is_empty() => {}
            _ => return Err(refused(format!("invalid --security-opt: {option:?}"))),
        }
    }
    Ok(())
}

/// Applies sysctls. Only namespaced ones are allowed, because the others would affect the host.
fn sysctls(spec: &mut Value, config: &ContainerConfig) -> Result<(), RuntimeError> {
    const IPC: [&str; 8] = [
        "kernel.msgmax",
        "kernel.msgmnb",
        "kernel.msgmni",
        "kernel.sem",
        "kernel.shmall",
        "kernel.shmmax",
        "kernel.shmmni",
        "kernel.shm_rmid_forced",
    ];
    let has = |kind: &str| {
        let own = spec["linux"]["namespaces"].as_array().into_iter().flatten();
        own.into_iter()
            .any(|one| one["type"] == kind && (kind == "network" || one["path"].is_null()))
    };
    let (network, ipc) = (has("network"), has("ipc"));
    for (name, value) in &config.host.sysctls {
        let own = match name.as_str() {
            name if name.starts_with("net.") => network,
            name => ipc && (IPC.contains(&name) || name.starts_with("fs.mqueue.")),
        };
        let plain = |letter: char| letter.is_ascii_alphanumeric() || "._-/".contains(letter);
        if !own || name.contains("..") || !name.chars().all(plain) {
            return Err(refused(format!(
                "sysctl {name:?} is not in a separate kernel namespace"
            )));
        }
        spec["linux"]["sysctl"][name] = value.clone().into();
    }
    if !network && let Some(all) = spec["linux"]["sysctl"].as_object_mut() {
        all.retain(|name, _| !name.starts_with("net."));
    }
    Ok(())
}

fn ulimits(spec: &mut Value, options: &HostOptions) -> Result<(), RuntimeError> {
    let limits = spec["process"]["rlimits"].as_array_mut();
    let limits = limits.expect("the base spec contains this list");
    for limit in &options.ulimits {
        if !ULIMITS.contains(&limit.name.as_str()) {
            return Err(refused(format!("invalid ulimit type: {}", limit.name)));
        }
        // -1 is the kernel's "no limit".
        let (soft, hard) = (limit.soft as u64, limit.hard as u64);
        if soft > hard {
            return Err(refused(format!(
                "ulimit soft limit must be less than or equal to hard limit: {} > {}",
                limit.soft, limit.hard
            )));
        }
        let kind = format!("RLIMIT_{}", limit.name.to_uppercase());
        limits.retain(|other| other["type"] != kind);
        limits.push(json!({ "type": kind, "soft": soft, "hard": hard }));
    }
    Ok(())
}

/// Converts the advanced CPU, memory and block I/O limits to the format of `linux.resources`.
/// `basic` holds the plain memory and CPU limits, for validation.
pub(crate) fn resources(
    limits: &CpuMemoryOptions,
    basic: Option<&Resources>,
) -> Result<Value, RuntimeError> {
    let memory = basic.map_or(0, |basic| basic.memory_bytes);
    let mut resources = json!({});
    let mut set = |kind: &str, name: &str, value: Value| resources[kind][name] = value;
    for (name, value, least) in [
        ("shares", limits.cpu_shares, 2),
        ("period", limits.cpu_period, 1000),
        ("quota", limits.cpu_quota, 1000),
    ] {
        match value {
            0 => {}
            value if value < least => {
                return Err(refused(match name {
                    "shares" => format!("The minimum allowed cpu-shares is {least}"),
                    "period" => "CPU cfs period can not be less than 1ms (i.e. 1000) or larger than 1s (i.e. 1000000)".into(),
                    _ => "CPU cfs quota can not be less than 1ms (i.e. 1000)".into(),
                }));
            }
            value => set("cpu", name, value.into()),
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
        if !list.is_empty() {
            set("cpu", name, list.clone().into());
        }
    }
    if limits.memory_reservation > 0 {
        if memory > 0 && memory < limits.memory_reservation {
            return Err(refused(
                "Minimum memory limit can not be less than memory reservation limit, see usage"
                    .into(),
            ));
        }
        set("memory", "reservation", limits.memory_reservation.into());
    }
    if limits.oom_kill_disable {
        set("memory", "disableOOMKiller", true.into());
    }
    match limits.blkio_weight {
        0 => {}
        weight @ 10..=1000 => set("blockIO", "weight", weight.into()),
        _ => {
            return Err(refused("Range of blkio weight is from 10 to 1000".into()));
        }
    }
    Ok(resources)
}

/// Returns the swap that a container may use in addition to its memory, in bytes; `None` means
/// unlimited. Defaults to the memory limit.
pub(crate) fn swap(
    limits: Option<&CpuMemoryOptions>,
    basic: Option<&Resources>,
) -> Result<Option<i64>, RuntimeError> {
    let memory = basic.map_or(0, |basic| basic.memory_bytes);
    match limits.map_or(0, |limits| limits.memory_swap) {
        _ if memory == 0 && limits.is_some_and(|limits| limits.memory_swap > 0) => Err(refused(
            "You should always set the Memory limit when using Memoryswap limit, see usage".into(),
        )),
        0 => Ok((memory > 0).then_some(memory)),
        both if both < 0 => Ok(None),
        both if both < memory => Err(refused(
            "Minimum memoryswap limit should be larger than memory limit, see usage".into(),
        )),
        both => Ok(Some(both - memory)),
    }
}
