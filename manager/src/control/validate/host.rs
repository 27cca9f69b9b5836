//! Validates a task's host options and log driver. Options that require permission in the cluster
//! settings are checked by [`super::super::privileges`].

use swarm_proto::host::ULIMITS;
use swarm_proto::log_driver::LogError;
use swarm_proto::v1::{HostOptions, LogDriver, Ulimit};

use super::{Invalid, PARTS_MAX, text};

pub(super) fn host_options(options: &HostOptions) -> Result<(), Invalid> {
    for (what, value) in [
        ("network", &options.network_mode),
        ("pid", &options.pid_mode),
        ("ipc", &options.ipc_mode),
        ("uts", &options.uts_mode),
        ("cgroup", &options.cgroupns_mode),
    ] {
        if !matches!(value.as_str(), "" | "host") {
            return Err(Invalid::unsupported(format!(
                "{what} {} is only for standalone containers (`swarm run`): a service supports only \"host\" or a private namespace",
                text::quoted(value)
            )));
        }
    }
    if !options.domainname.is_empty() {
        text::domain("domain name", &options.domainname)?;
    }
    text::count("device", options.devices.len(), PARTS_MAX)?;
    for device in &options.devices {
        text::line("device", &device.path_on_host)?;
        text::line("device", &device.path_in_container)?;
        let access = device.access.chars();
        if device.path_on_host.is_empty() || !access.clone().all(|letter| "rwm".contains(letter)) {
            return Err(Invalid::argument(format!(
                "invalid device {}: expected a path of the node, as in /dev/fuse or /dev/sda:/dev/xvda:r",
                text::quoted(&device.path_on_host)
            )));
        }
    }
    text::count("device rule", options.device_cgroup_rules.len(), PARTS_MAX)?;
    text::count("security option", options.security_options.len(), PARTS_MAX)?;
    for option in &options.security_options {
        text::line("security option", option)?;
    }
    text::count("ulimit", options.ulimits.len(), PARTS_MAX)?;
    options.ulimits.iter().try_for_each(ulimit)?;
    text::count("sysctl", options.sysctls.len(), PARTS_MAX)?;
    for (name, value) in &options.sysctls {
        text::line("sysctl", name)?;
        text::line("sysctl", value)?;
        let is_own = name.starts_with("net.")
            || name.starts_with("fs.mqueue.")
            || name.starts_with("kernel.msg")
            || name.starts_with("kernel.shm")
            || name == "kernel.sem";
        if !is_own {
            return Err(Invalid::argument(format!(
                "sysctl {} is not namespaced: a container can set only net.*, fs.mqueue.*, kernel.msg*, kernel.shm* and kernel.sem",
                text::quoted(name)
            )));
        }
    }
    if !(-1000..=1000).contains(&options.oom_score_adj) {
        return Err(Invalid::argument(format!(
            "Invalid value {}, range for oom score adj is [-1000, 1000]",
            options.oom_score_adj
        )));
    }
    if options.shm_size < 0 {
        return Err(Invalid::argument("SHM size can not be less than 0"));
    }
    if let Some(limits) = &options.limits
        && limits
            .memory_swappiness
            .is_some_and(|value| !(0..=100).contains(&value))
    {
        return Err(Invalid::argument(
            "memory swappiness must be between 0 and 100",
        ));
    }
    Ok(())
}

fn ulimit(limit: &Ulimit) -> Result<(), Invalid> {
    if !ULIMITS.contains(&limit.name.as_str()) {
        return Err(Invalid::argument(format!(
            "invalid ulimit type: {}: one of {}",
            text::quoted(&limit.name),
            ULIMITS.join(", ")
        )));
    }
    if limit.hard != -1 && (limit.soft == -1 || limit.soft > limit.hard) {
        return Err(Invalid::argument(format!(
            "ulimit soft limit must be less than or equal to hard limit: {} > {}",
            limit.soft, limit.hard
        )));
    }
    Ok(())
}

pub(super) fn log_driver(driver: &LogDriver) -> Result<(), Invalid> {
    for value in driver.options.values() {
        text::line("log option", value)?;
    }
    match driver.destination() {
        Ok(_) => Ok(()),
        Err(error @ LogError::Driver(_)) => Err(Invalid::unsupported(error.to_string())),
        Err(error) => Err(Invalid::argument(error.to_string())),
    }
}
