//! Validates a task's host options and log driver. Options that require permission in the cluster
//! settings are checked by [`crate::privileges`].

use super::{InField as _, Invalid, PARTS_MAX, VALUES_MAX, text};
use crate::host::{NO_NETWORK, SecurityOption, SysctlNamespace, ULIMITS, is_device_access};
use crate::log_driver::LogError;
use crate::v1::{HostOptions, LogDriver, ServiceSpec, Ulimit};

/// Validates the host options of a service.
pub fn host_options(options: &HostOptions) -> Result<(), Invalid> {
    for (what, value, others) in [
        ("network", &options.network_mode, &["host", NO_NETWORK][..]),
        ("pid", &options.pid_mode, &["host"]),
        ("ipc", &options.ipc_mode, &["host", "none"]),
        ("uts", &options.uts_mode, &["host"]),
        ("cgroup", &options.cgroupns_mode, &["host"]),
    ] {
        if !value.is_empty() && !others.contains(&value.as_str()) {
            return Err(Invalid::unsupported(format!(
                "{what} {} is only for standalone containers (`swarm run`): a service supports only {} or a private namespace",
                text::quoted(value),
                others.join(", ")
            )));
        }
    }
    if !options.domainname.is_empty() {
        text::domain("domain name", &options.domainname).in_field("domainname")?;
    }
    text::count("device", options.devices.len(), PARTS_MAX)?;
    for device in &options.devices {
        text::line("device", &device.path_on_host)?;
        text::line("device", &device.path_in_container)?;
        if device.path_on_host.is_empty() || !is_device_access(&device.access) {
            return Err(Invalid::argument(format!(
                "invalid device {}: expected a path on the node, as in /dev/fuse or /dev/sda:/dev/xvda:r",
                text::quoted(&device.path_on_host)
            )));
        }
    }
    text::count("device rule", options.device_cgroup_rules.len(), PARTS_MAX)?;
    text::count("security option", options.security_options.len(), PARTS_MAX)?;
    for option in &options.security_options {
        security_option_text(option)?;
    }
    if options.masked_paths.is_some() || options.readonly_paths.is_some() {
        return Err(Invalid::unsupported(
            "lists of masked or read-only paths are only for standalone containers: a service supports only --security-opt systempaths=unconfined",
        ));
    }
    text::count("ulimit", options.ulimits.len(), PARTS_MAX)?;
    options
        .ulimits
        .iter()
        .try_for_each(ulimit)
        .in_field("ulimits")?;
    text::count("sysctl", options.sysctls.len(), PARTS_MAX)?;
    for (name, value) in &options.sysctls {
        sysctl(name, value).in_field("sysctls")?;
    }
    oom_score_adj(options.oom_score_adj).in_field("oom_score_adj")?;
    shm_size(options.shm_size).in_field("shm_size")?;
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

/// Checks the size and the characters of a security option. Only a seccomp profile may be long.
pub fn security_option_text(option: &str) -> Result<(), Invalid> {
    match SecurityOption::parse(option) {
        Some(SecurityOption::SeccompProfile(profile)) => text::short("seccomp profile", profile),
        _ => text::line("security option", option),
    }
}

/// Validates the security options that `new` adds to a service. Those that `old` has are exempt,
/// because earlier versions stored any text, and such a service must still accept updates.
pub fn added_security_options(old: Option<&ServiceSpec>, new: &ServiceSpec) -> Result<(), Invalid> {
    fn host(spec: &ServiceSpec) -> Option<&HostOptions> {
        spec.task.as_ref()?.host.as_ref()
    }
    fn of(spec: &ServiceSpec) -> &[String] {
        host(spec).map_or(&[], |host| &host.security_options)
    }
    let drops = |spec: &ServiceSpec| {
        let dropped = spec.container().map_or(&[][..], |it| &it.capability_drop);
        dropped_capabilities(host(spec).is_some_and(|host| host.privileged), dropped)
    };
    if old.is_none_or(|old| drops(old).is_ok()) {
        drops(new).in_field("task.container.capability_drop")?;
    }
    let before = old.map_or(&[][..], of);
    let mut added = of(new).iter().filter(|option| !before.contains(option));
    added
        .try_for_each(|option| security_option(option))
        .in_field("task.host.security_options")
}

/// Rejects dropped capabilities of a privileged container, which has all of them.
pub fn dropped_capabilities(is_privileged: bool, dropped: &[String]) -> Result<(), Invalid> {
    if is_privileged && !dropped.is_empty() {
        return Err(Invalid::argument(
            "--cap-drop cannot be applied with --privileged, which grants all capabilities: remove one of them",
        ));
    }
    Ok(())
}

/// Rejects an SELinux label option that would confine a container. Accepts any other text.
pub fn selinux_label(option: &str) -> Result<(), Invalid> {
    match SecurityOption::parse(option) {
        Some(label @ SecurityOption::Label(_)) if label.may_confine() => {
            Err(Invalid::argument(format!(
                "--security-opt {} cannot be applied, because containers get no SELinux labels: remove it to run without the label",
                text::quoted(option)
            )))
        }
        _ => Ok(()),
    }
}

fn security_option(option: &str) -> Result<(), Invalid> {
    let expected = match SecurityOption::parse(option) {
        None => {
            "no-new-privileges, writable-cgroups, systempaths=unconfined, seccomp=PROFILE, apparmor=PROFILE or label=disable"
        }
        Some(SecurityOption::SeccompProfile(text)) if !is_seccomp_profile(text) => {
            "unconfined, builtin or a profile in JSON that has a defaultAction"
        }
        Some(_) => return selinux_label(option),
    };
    Err(Invalid::argument(format!(
        "invalid --security-opt {}: expected {expected}",
        text::quoted(option)
    )))
}

/// Whether `text` has the outline of a seccomp profile. The node checks its rules.
fn is_seccomp_profile(text: &str) -> bool {
    serde_json::from_str::<serde_json::Value>(text).is_ok_and(|it| it["defaultAction"].is_string())
}

/// Validates a list of masked or read-only paths; `what` names an entry in errors.
pub fn system_paths(what: &str, paths: &[String]) -> Result<(), Invalid> {
    text::count(what, paths.len(), VALUES_MAX)?;
    for path in paths {
        text::line(what, path)?;
        if !path.starts_with('/') {
            return Err(Invalid::argument(format!(
                "invalid {what} {}: it must be an absolute path",
                text::quoted(path)
            )));
        }
    }
    Ok(())
}

/// Validates a sysctl, which must be namespaced.
pub fn sysctl(name: &str, value: &str) -> Result<(), Invalid> {
    text::line("sysctl", name)?;
    text::line("sysctl", value)?;
    if SysctlNamespace::of(name).is_none() {
        return Err(Invalid::argument(format!(
            "sysctl {} is not namespaced: a container can set only net.*, fs.mqueue.*, kernel.msg*, kernel.shm* and kernel.sem",
            text::quoted(name)
        )));
    }
    Ok(())
}

/// Validates the range of an OOM score adjustment.
pub fn oom_score_adj(score: i32) -> Result<(), Invalid> {
    if !(-1000..=1000).contains(&score) {
        return Err(Invalid::argument(format!(
            "Invalid value {score}, range for oom score adj is [-1000, 1000]"
        )));
    }
    Ok(())
}

/// Validates the size of `/dev/shm`, in bytes.
pub fn shm_size(bytes: i64) -> Result<(), Invalid> {
    match bytes {
        0.. => Ok(()),
        _ => Err(Invalid::argument("SHM size can not be less than 0")),
    }
}

/// Validates a ulimit's name, and that the soft limit does not exceed the hard limit.
pub fn ulimit(limit: &Ulimit) -> Result<(), Invalid> {
    if !ULIMITS.contains(&limit.name.as_str()) {
        return Err(Invalid::argument(format!(
            "invalid ulimit type: {}: must be one of {}",
            text::quoted(&limit.name),
            ULIMITS.join(", ")
        )));
    }
    // Existing specs may have other negative limits and must stay valid, so skip the soft <= hard
    // check for those here. Nodes still perform it.
    match (limit.soft, limit.hard) {
        (-1, _) | (0.., 0..) => ulimit_order(limit),
        _ => Ok(()),
    }
}

/// Validates that the soft limit does not exceed the hard limit. Compares them as the kernel does,
/// as unsigned numbers, so -1 means no limit.
pub fn ulimit_order(limit: &Ulimit) -> Result<(), Invalid> {
    if limit.soft as u64 > limit.hard as u64 {
        return Err(Invalid::argument(format!(
            "ulimit soft limit must be less than or equal to hard limit: {} > {}",
            limit.soft, limit.hard
        )));
    }
    Ok(())
}

/// Validates a log driver's name and options.
pub fn log_driver(driver: &LogDriver) -> Result<(), Invalid> {
    for (option, value) in &driver.options {
        text::secret_line(&format!("log option {}", text::quoted(option)), value)?;
    }
    match driver.destination() {
        Ok(_) => Ok(()),
        Err(error @ LogError::Driver(_)) => Err(Invalid::unsupported(error.to_string())),
        Err(error) => Err(Invalid::argument(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::TaskSpec;

    #[test]
    fn an_unlimited_soft_limit_needs_an_unlimited_hard_limit() {
        let accepts = |soft, hard| {
            let name = "nofile".to_owned();
            ulimit(&Ulimit { name, soft, hard }).is_ok()
        };
        assert!(accepts(-1, -1) && accepts(5, -1) && accepts(5, 5));
        assert!(!accepts(-1, -2) && !accepts(-1, 5) && !accepts(6, 5));
    }

    #[test]
    fn a_privileged_service_cannot_begin_to_drop_capabilities() {
        let mut spec = ServiceSpec::default();
        let task = spec.task.get_or_insert_default();
        task.container.get_or_insert_default().capability_drop = vec!["ALL".to_owned()];
        let unprivileged = spec.clone();
        let task = spec.task.get_or_insert_default();
        task.host.get_or_insert_default().privileged = true;
        assert_eq!(added_security_options(None, &unprivileged), Ok(()));
        assert!(added_security_options(None, &spec).is_err());
        assert!(added_security_options(Some(&unprivileged), &spec).is_err());
        assert_eq!(added_security_options(Some(&spec), &spec), Ok(()));
    }

    #[test]
    fn an_unknown_security_option_is_rejected_unless_the_service_has_it() {
        let spec = |option: &str| {
            let host = HostOptions {
                security_options: vec![option.to_owned()],
                ..HostOptions::default()
            };
            let task = TaskSpec {
                host: Some(host),
                ..TaskSpec::default()
            };
            ServiceSpec {
                task: Some(task.into()),
                ..ServiceSpec::default()
            }
        };
        let valid = spec("seccomp=unconfined");
        assert_eq!(added_security_options(None, &valid), Ok(()));
        let invalid = [
            "fast",
            "systempaths=open",
            "seccomp=/etc/profile.json",
            "seccomp={}",
            "label=type:svirt_apache_t",
        ];
        for invalid in invalid.map(spec) {
            assert!(added_security_options(None, &invalid).is_err());
            assert!(added_security_options(Some(&valid), &invalid).is_err());
            assert_eq!(added_security_options(Some(&invalid), &invalid), Ok(()));
        }
    }
}
