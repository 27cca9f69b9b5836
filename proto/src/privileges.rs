//! The host privileges that a task's spec requests. Pure; shared by managers and agents.

use crate::host::SecurityOption;
use crate::v1::{Cluster, HostDevice, HostOptions, LogDriver, MountType, ServiceSpec, TaskSpec};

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
        // Exempt no-new-privileges, which only restricts, and seccomp=builtin, the default.
        (options.security_options.iter()).any(|option| {
            !matches!(
                SecurityOption::parse(option),
                Some(SecurityOption::NoNewPrivileges(true) | SecurityOption::SeccompBuiltin)
            )
        }),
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

/// Checks that the cluster allows every host privilege that an update adds to a service's spec.
///
/// # Errors
/// Fails with a message that names the first privilege that is not allowed.
pub fn check_allowed(
    cluster: Option<&Cluster>,
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
) -> Result<(), String> {
    let of = |spec: &ServiceSpec| {
        let options = spec.task.as_ref().and_then(|task| task.host.as_ref());
        options.map_or_else(Vec::new, needed)
    };
    let before = old.map_or_else(Vec::new, of);
    let cluster = cluster.and_then(|cluster| cluster.spec.as_ref());
    let allowed = cluster.map_or(&[][..], |spec| &spec.allowed);
    let refused = of(new)
        .into_iter()
        .find(|name| !before.contains(name) && !allowed.iter().any(|allowed| allowed == name));
    refused.map_or(Ok(()), |name| {
        Err(format!(
            "service {} asks for {name}, which this cluster does not allow: `swarm cluster update --allow {name}` allows it for all services",
            new.name()
        ))
    })
}

/// Returns the first setting that could let the task gain root access to its node.
#[must_use]
pub fn host_privilege(task: &TaskSpec) -> Option<&'static str> {
    if let Some(host) = &task.host {
        let network = (!host.network_mode.is_empty()).then_some("the host's network");
        if let Some(privilege) = needed(host).first().copied().or(network) {
            return Some(privilege);
        }
    }
    let container = task.container.as_ref()?;
    let mounts = || container.mounts.iter();
    let mut destinations = task.log_driver.iter().flat_map(LogDriver::destination);
    [
        (!container.capability_add.is_empty(), "added capabilities"),
        (
            mounts().any(|mount| mount.r#type() == MountType::Bind),
            "a bind mount",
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
