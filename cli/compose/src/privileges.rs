//! Applies the cluster's policy to the host options that `docker stack deploy` ignores.
//!
//! Under Docker, a file with `privileged: true` runs without the privilege. Here the key takes
//! effect if the cluster allows it; otherwise it is dropped, so that the file runs as it did. A
//! security profile is never dropped: the managers reject it if the cluster does not allow it.

use std::mem::take;

use swarm_proto::host::{HOST_NETWORK, SecurityOption};
use swarm_proto::privileges::needed;
use swarm_proto::v1::{HostOptions, ServiceSpec};

use super::context::Problem;
use super::places::{GPU_RESERVATION, Places};

/// Moves the value that a key has set from the first options into the second.
type Extract = fn(&mut HostOptions, &mut HostOptions);

/// The keys that need a privilege and that `docker stack deploy` ignores.
const KEYS: [(&str, Extract); 6] = [
    ("privileged", |from, to| {
        to.privileged = take(&mut from.privileged)
    }),
    ("pid", |from, to| to.pid_mode = take(&mut from.pid_mode)),
    ("ipc", |from, to| to.ipc_mode = take(&mut from.ipc_mode)),
    ("cgroupns_mode", |from, to| {
        to.cgroupns_mode = take(&mut from.cgroupns_mode)
    }),
    ("devices", |from, to| to.devices = take(&mut from.devices)),
    ("security_opt", |from, to| {
        let options = take(&mut from.security_options).into_iter();
        (from.security_options, to.security_options) = options.partition(|option| {
            let alone = HostOptions {
                security_options: vec![option.clone()],
                ..HostOptions::default()
            };
            needed(&alone).is_empty()
                || SecurityOption::parse(option).is_some_and(SecurityOption::may_confine)
        });
    }),
];

/// Removes from `spec` the options that need a privilege which neither the cluster allows nor the
/// `deployed` service has. Returns a warning for each such key, and for each key that takes
/// effect here but not under Docker.
pub fn restrict(
    spec: &mut ServiceSpec,
    deployed: Option<&ServiceSpec>,
    allowed: &[String],
    places: &Places,
) -> Vec<Problem> {
    let Some(mut host) = host_of(spec).cloned() else {
        return Vec::new();
    };
    let granted = deployed.and_then(host_of).map(needed).unwrap_or_default();
    let is_denied = |name: &&str| !granted.contains(name) && !allowed.iter().any(|one| one == name);
    let place = |key: &str| places.of_key(spec.name(), key);
    // GPUs share a field with `devices`. Docker rejects their keys, so they are never dropped.
    let has_gpus = place("gpus").or(place(GPU_RESERVATION)).is_some();
    let (mut warnings, mut applied) = (Vec::new(), Vec::new());
    for (key, extract) in KEYS {
        let Some(place) = place(key) else { continue };
        let (mut rest, mut own) = (host.clone(), HostOptions::default());
        extract(&mut rest, &mut own);
        if has_gpus {
            rest.devices
                .extend(own.devices.extract_if(.., |device| device.has_name()));
        }
        let denied: Vec<&str> = needed(&own).into_iter().filter(is_denied).collect();
        if denied.is_empty() {
            applied.extend((!needed(&own).is_empty()).then_some(key));
            continue;
        }
        host = rest;
        let message = format!(
            "is ignored, because this cluster does not allow it: `swarm cluster update --allow {}` allows it for all services",
            denied.join(" --allow ")
        );
        warnings.push(Problem {
            message,
            ..place.clone()
        });
    }
    if host.network_mode == HOST_NETWORK && place("network_mode").is_some() {
        applied.push("network_mode");
    }
    warnings.extend(applied.into_iter().filter_map(place).map(|place| Problem {
        message: "takes effect, as in Compose; `docker stack deploy` would ignore it".to_owned(),
        ..place.clone()
    }));
    if host_of(spec) != Some(&host) {
        spec.task.get_or_insert_default().host = (host != HostOptions::default()).then_some(host);
    }
    warnings
}

fn host_of(spec: &ServiceSpec) -> Option<&HostOptions> {
    spec.task.as_ref()?.host.as_ref()
}
