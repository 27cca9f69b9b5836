//! Finds the fields of specs that came with a feature level.

use crate::network::SLOT_ADDRESSES;
use crate::v1::{ContainerSpec, MountType, PortConfig, PublishMode, ServiceSpec, TaskSpec};

pub(super) fn is_at_ipv6(port: &PortConfig) -> bool {
    port.address.parse::<std::net::Ipv6Addr>().is_ok()
}

/// Whether the port has an IPv6 host address that agents below [`super::DUAL_STACK`] cannot publish on.
pub(super) fn needs_proxy(port: &PortConfig) -> bool {
    port.host_ip().is_some_and(|ip| {
        let is_host_mode = port.publish_mode() == PublishMode::Host;
        ip.is_ipv6() && (is_host_mode || ip.is_unspecified() || ip.is_loopback())
    })
}

pub(super) fn has_slot_addresses(spec: &ServiceSpec) -> bool {
    let mut networks = spec.task.iter().flat_map(|task| &task.networks);
    networks.any(|network| network.driver_opts.contains_key(SLOT_ADDRESSES))
}

/// Whether the spec uses secrets, configs or named volumes.
pub(super) fn needs_level_4(spec: &TaskSpec) -> bool {
    spec.container.as_ref().is_some_and(|container| {
        !container.secrets.is_empty() || !container.configs.is_empty() || has_volumes(container)
    })
}

/// Whether the spec uses host options, a log driver, generic resources or newer mount options.
pub(super) fn needs_level_5(spec: &TaskSpec) -> bool {
    let mounts = spec
        .container
        .iter()
        .flat_map(|container| &container.mounts);
    spec.host.is_some()
        || spec.log_driver.is_some()
        || !spec.generic_resources.is_empty()
        || mounts.into_iter().any(|mount| {
            !mount.sub_path.is_empty()
                || !mount.bind_recursive.is_empty()
                || mount.create_source
                || mount.bind_propagation.ends_with("shared")
        })
}

/// Whether the service is a job, has dependencies, or has a task spec that needs level 5.
pub(super) fn service_needs_level_5(spec: &ServiceSpec) -> bool {
    spec.schedule.is_some()
        || !spec.depends_on.is_empty()
        || spec.is_job()
        || spec.task.as_ref().is_some_and(|task| needs_level_5(task))
}

/// Whether the container mounts a volume, which is local to one node.
#[must_use]
pub fn has_volumes(container: &ContainerSpec) -> bool {
    let mut mounts = container.mounts.iter();
    mounts.any(|mount| mount.r#type() == MountType::Volume)
}

/// Whether the health check has a start interval.
pub(super) fn has_start_interval(spec: &TaskSpec) -> bool {
    let container = spec.container.as_ref();
    let health = container.and_then(|container| container.healthcheck.as_ref());
    health.is_some_and(|health| health.start_interval.is_some())
}

/// Whether the port is published in ingress mode or on a specific address.
pub(super) fn port_needs_level_2(port: &PortConfig) -> bool {
    port.publish_mode() == PublishMode::Ingress || !port.address.is_empty()
}

/// Whether the port is published in host mode on a specific address.
pub(super) fn port_needs_level_3(port: &PortConfig) -> bool {
    port.publish_mode() == PublishMode::Host && !port.address.is_empty()
}

/// Whether the service has a port that needs feature level [`super::DUAL_STACK`].
pub(super) fn has_address_families(spec: &ServiceSpec) -> bool {
    let mut ports = spec.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    ports.any(|port| port.dual_stack || needs_proxy(port))
}

/// Whether a tmpfs mount has an option that differs from what older agents always set.
pub(super) fn has_tmpfs_options(container: &ContainerSpec) -> bool {
    let mut options = container
        .mounts
        .iter()
        .flat_map(|mount| &mount.tmpfs_options);
    options.any(|option| !matches!(option.as_str(), "noexec" | "nosuid" | "nodev"))
}

/// Whether the spec has a field that managers below [`super::PULL_POLICY`] would drop.
pub(super) fn needs_level_11(spec: &TaskSpec) -> bool {
    spec.container.as_ref().is_some_and(|container| {
        container.pull_policy != 0
            || container.image_restricted
            || container
                .mounts
                .iter()
                .any(|mount| !mount.tmpfs_options.is_empty())
    })
}

pub(super) fn has_cluster_image(spec: &TaskSpec) -> bool {
    spec.container
        .as_ref()
        .is_some_and(|container| container.image_in_cluster)
}

pub(super) fn has_secret_env(spec: &TaskSpec) -> bool {
    let mut secrets = spec
        .container
        .iter()
        .flat_map(|container| &container.secrets);
    secrets.any(|secret| secret.variable().is_some())
}

pub(super) fn has_consistency(spec: &TaskSpec) -> bool {
    spec.mounts().iter().any(|mount| mount.consistency != 0)
}

/// Whether an agent below [`super::DEPLOYMENTS`] would run the spec wrongly.
pub(super) fn needs_deployments(spec: &TaskSpec) -> bool {
    has_secret_env(spec) || spec.has_port_check()
}

pub(super) fn has_shared_bind(spec: &TaskSpec) -> bool {
    spec.mounts().iter().any(|mount| mount.shared)
}

/// Whether the task has the log driver `gelf`.
pub(super) fn sends_gelf(task: &TaskSpec) -> bool {
    task.log_driver.iter().any(|driver| driver.name == "gelf")
}
