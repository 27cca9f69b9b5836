//! What a task may have of its node beyond a container's own: only what the cluster's settings allow.
//!
//! Each of it makes whoever may create services root of the nodes, which a manager's socket already means. So it is a
//! protection against accidents and copied files, and off at first.

use swarm_proto::v1::{HostDevice, HostOptions, ServiceSpec};
use swarm_store::State;
use tonic::Status;

/// What can be allowed, as people write it.
pub(super) const NAMES: [&str; 5] = [
    "privileged",
    "device",
    "gpus",
    "security-opt",
    "host-namespaces",
];

/// What these options need of the cluster.
pub(super) fn needed(options: &HostOptions) -> Vec<&'static str> {
    let mut devices = options.devices.iter();
    let asked = [
        options.privileged,
        !options.device_cgroup_rules.is_empty() || devices.clone().any(|device| !device.has_name()),
        devices.any(HostDevice::has_name),
        // These only take something away, or nothing.
        (options.security_options.iter()).any(|option| {
            let option = option.replacen(':', "=", 1);
            let harmless = [
                "no-new-privileges",
                "no-new-privileges=true",
                "seccomp=builtin",
            ];
            !harmless.contains(&option.as_str())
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

/// Refuses what the cluster does not allow, unless the service had it before.
pub(super) fn check(
    state: &State,
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
) -> Result<(), Status> {
    let of = |spec: &ServiceSpec| {
        let options = spec.task.as_ref().and_then(|task| task.host.as_ref());
        options.map_or_else(Vec::new, needed)
    };
    let before = old.map_or_else(Vec::new, of);
    let cluster = state.cluster().and_then(|cluster| cluster.spec.as_ref());
    let allowed = cluster.map_or(&[][..], |spec| &spec.allowed);
    let refused = of(new)
        .into_iter()
        .find(|name| !before.contains(name) && !allowed.iter().any(|allowed| allowed == name));
    match refused {
        None => Ok(()),
        Some(name) => Err(Status::failed_precondition(format!(
            "service {} asks for {name}, which this cluster does not allow: `swarm cluster update --allow {name}` allows it to all services",
            new.name()
        ))),
    }
}
