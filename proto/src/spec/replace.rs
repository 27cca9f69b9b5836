//! Decides which changes to a service's spec require new containers.
//!
//! Containers are kept across changes to the restart policy, registry credentials, pull rules,
//! names, labels, ingress ports and constraints (the constraint enforcer moves a task that violates
//! them). The Raft state machine also uses these functions, so changing them needs a new feature level.

use crate::v1::{ContainerSpec, PortConfig, PublishMode, TaskSpec};

/// Whether a task created from `old` also satisfies `new`.
#[must_use]
pub fn same_container(old: &TaskSpec, new: &TaskSpec) -> bool {
    let container = |spec: &TaskSpec| {
        spec.container.as_ref().map(|container| ContainerSpec {
            pull_auth: None,
            pull_policy: 0,
            image_restricted: false,
            ..container.clone()
        })
    };
    let placement = |spec: &TaskSpec| {
        let placement = spec.placement.as_ref();
        placement
            .map(|placement| (placement.preferences.clone(), placement.max_replicas))
            .unwrap_or_default()
    };
    old.resources == new.resources
        && old.networks == new.networks
        && old.force_update == new.force_update
        && old.host == new.host
        && old.stops_after() == new.stops_after()
        && old.log_driver == new.log_driver
        && old.generic_resources == new.generic_resources
        && placement(old) == placement(new)
        && container(old) == container(new)
}

/// Whether the specs are equal apart from `pull_policy` and `image_restricted`.
#[must_use]
pub fn same_except_pull_rules(old: &TaskSpec, new: &TaskSpec) -> bool {
    let mut old = old.clone();
    if let (Some(old), Some(new)) = (&mut old.container, &new.container) {
        old.pull_policy = new.pull_policy;
        old.image_restricted = new.image_restricted;
    }
    old == *new
}

/// Whether the host-mode ports are equal. They cannot change once a container has started.
#[must_use]
pub fn same_host_ports(old: &[PortConfig], new: &[PortConfig]) -> bool {
    fn host(ports: &[PortConfig]) -> Vec<(i32, u32, u32, &str, bool)> {
        let mut host: Vec<_> = ports
            .iter()
            .filter(|port| port.publish_mode() == PublishMode::Host)
            .map(|port| {
                let address = port.address.as_str();
                (
                    port.protocol,
                    port.target_port,
                    port.published_port,
                    address,
                    port.dual_stack,
                )
            })
            .collect();
        host.sort_unstable();
        host
    }
    host(old) == host(new)
}
