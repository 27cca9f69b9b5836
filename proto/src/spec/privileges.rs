//! The host privileges that a task's spec requests. Pure; shared by managers and agents.

use crate::host::{HOST_NETWORK, SecurityOption};
use crate::v1::{
    Cluster, HostDevice, HostOptions, LogDriver, Mount, MountType, ServiceSpec, TaskSpec,
};

/// The values of `swarm cluster update --allow`.
pub const NAMES: [&str; 5] = [
    "privileged",
    "device",
    "gpus",
    "security-opt",
    "host-namespaces",
];

/// Returns the privileges from [`NAMES`] that these options need.
#[must_use]
pub fn needed(options: &HostOptions) -> Vec<&'static str> {
    let mut devices = options.devices.iter();
    let asked = [
        options.privileged,
        !options.device_cgroup_rules.is_empty() || devices.clone().any(|device| !device.has_name()),
        devices.any(HostDevice::has_name),
        options.masked_paths.is_some()
            || options.readonly_paths.is_some()
            || !options
                .security_options
                .iter()
                .all(|option| is_harmless(option)),
        [
            &options.pid_mode,
            &options.ipc_mode,
            &options.uts_mode,
            &options.cgroupns_mode,
        ]
        .iter()
        .any(|mode| *mode == "host"),
    ];
    let names = NAMES.into_iter().zip(asked);
    names
        .filter_map(|(name, asked)| asked.then_some(name))
        .collect()
}

/// Whether a security option only restricts the container or selects a default.
fn is_harmless(option: &str) -> bool {
    use SecurityOption::{NoNewPrivileges, SeccompBuiltin, WritableCgroups};
    matches!(
        SecurityOption::parse(option),
        Some(NoNewPrivileges(true) | SeccompBuiltin | WritableCgroups(false))
    )
}

/// Whether the cluster's settings allow the privilege `name`, one of [`NAMES`].
#[must_use]
pub fn is_allowed(cluster: Option<&Cluster>, name: &str) -> bool {
    let spec = cluster.and_then(|cluster| cluster.spec.as_ref());
    spec.is_some_and(|spec| spec.allowed.iter().any(|allowed| allowed == name))
}

/// Checks that the cluster allows every host privilege that an update adds to a service's spec.
///
/// # Errors
/// Fails with the first privilege that is not allowed, and a message that names it.
pub fn check_allowed(
    cluster: Option<&Cluster>,
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
) -> Result<(), (&'static str, String)> {
    let of = |spec: &ServiceSpec| {
        let options = spec.task.as_ref().and_then(|task| task.host.as_ref());
        let mut names = options.map_or_else(Vec::new, needed);
        if spec.hooks().iter().any(|hook| hook.privileged) {
            names.push("privileged");
        }
        names
    };
    let before = old.map_or_else(Vec::new, of);
    let refused = of(new)
        .into_iter()
        .find(|name| !before.contains(name) && !is_allowed(cluster, name));
    refused.map_or(Ok(()), |name| {
        Err((name, format!(
            "service {} asks for {name}, which this cluster does not allow: `swarm cluster update --allow {name}` allows it for all services",
            new.name()
        )))
    })
}

/// Returns the first setting that could let the task gain root access to its node.
#[must_use]
pub fn host_privilege(task: &TaskSpec) -> Option<&'static str> {
    if let Some(host) = &task.host {
        let network = (host.network_mode == HOST_NETWORK).then_some("the host's network");
        if let Some(privilege) = needed(host).first().copied().or(network) {
            return Some(privilege);
        }
    }
    let container = task.container.as_ref()?;
    let mounts = || container.mounts.iter();
    let mut destinations = task.log_driver.iter().flat_map(LogDriver::destination);
    [
        (
            task.pre_start.iter().any(|hook| hook.privileged),
            "a privileged hook",
        ),
        (!container.capability_add.is_empty(), "added capabilities"),
        (
            mounts().any(|mount| mount.r#type() == MountType::Bind),
            "a bind mount",
        ),
        (
            mounts().any(Mount::is_privileged_tmpfs),
            "a tmpfs with the option dev or suid",
        ),
        (
            mounts().any(|mount| !mount.volume_options.is_empty()),
            "options of a volume",
        ),
        (
            mounts().any(|mount| !crate::volume_record::is_built_in(&mount.volume_driver)),
            "a volume plugin",
        ),
        (
            destinations.any(|destination| destination.names_a_file()),
            "a log option that names a file of the host",
        ),
    ]
    .into_iter()
    .find_map(|(has, privilege)| has.then_some(privilege))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{ContainerSpec, PathList};

    #[test]
    fn system_paths_and_writable_cgroups_need_an_allowance() {
        let with = |option: &str| HostOptions {
            security_options: vec![option.to_owned()],
            ..HostOptions::default()
        };
        let unmasked = HostOptions {
            masked_paths: Some(PathList::default()),
            ..HostOptions::default()
        };
        for options in [
            with("systempaths=unconfined"),
            with("writable-cgroups"),
            unmasked,
        ] {
            assert_eq!(needed(&options), ["security-opt"]);
        }
        assert!(needed(&with("writable-cgroups=false")).is_empty());
    }

    #[test]
    fn a_tmpfs_with_dev_or_suid_is_a_host_privilege() {
        let task = |options| TaskSpec {
            container: Some(ContainerSpec {
                mounts: vec![Mount::tmpfs("/t", options).unwrap()],
                ..ContainerSpec::default()
            }),
            ..TaskSpec::default()
        };
        assert_eq!(host_privilege(&task("exec,uid=1000")), None);
        assert!(host_privilege(&task("suid")).is_some());
    }
}
