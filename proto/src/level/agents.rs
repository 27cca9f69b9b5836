//! The feature level that an agent needs for a task or a network.

use super::specs::{
    has_cluster_image, has_start_interval, has_tmpfs_options, is_at_ipv6, needs_deployments,
    needs_level_4, needs_level_5, needs_proxy, port_needs_level_2, port_needs_level_3, sends_gelf,
};
use super::{
    DEPLOYMENTS, DUAL_STACK, IMAGES, NETWORKS, OPERATIONS, OWNERSHIP, PULL_POLICY, REGIONS,
    RESTORES, TOOLS,
};
use crate::names::is_attachment;
use crate::network::Driver;
use crate::v1::{Network, Task};

/// Returns the feature level that a node must have to run this task.
#[must_use]
pub fn to_run(task: &Task) -> u32 {
    if task.isolated {
        return RESTORES;
    }
    if task.spec.as_deref().is_some_and(sends_gelf) {
        return TOOLS;
    }
    if task.networks.iter().any(|network| network.level >= REGIONS) {
        return REGIONS;
    }
    if task.is_one_off() || task.spec.as_deref().is_some_and(needs_deployments) {
        return DEPLOYMENTS;
    }
    // Routes need no level here: an older agent opens their ports like published ones.
    if task.spec.as_deref().is_some_and(has_cluster_image) {
        return IMAGES;
    }
    // An older agent ignores `pull_policy` and `image_restricted` and pulls as it always did, so they
    // need no level here.
    let mut containers = task.spec.iter().flat_map(|spec| &spec.container);
    if containers.any(has_tmpfs_options) {
        return PULL_POLICY;
    }
    // `dual_stack` needs no level here: an older agent ignores it and publishes the port on IPv4.
    let mut ports = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    if ports.any(needs_proxy) {
        return DUAL_STACK;
    }
    // An older agent does not check mount grants. It may therefore run the task only
    // if all grants are inherited, meaning that the service already had access to those volumes.
    if task.mount_grants.iter().any(|grant| !grant.inherited) {
        return OWNERSHIP;
    }
    if task
        .spec
        .as_ref()
        .is_some_and(|spec| spec.stops_after().is_some())
    {
        return OPERATIONS;
    }
    let mut ports = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    if task
        .networks
        .iter()
        .any(|network| network.level >= NETWORKS)
        || ports.any(is_at_ipv6)
    {
        return NETWORKS;
    }
    if task.spec.as_ref().is_some_and(|spec| needs_level_5(spec)) {
        return 5;
    }
    if task.spec.as_ref().is_some_and(|spec| needs_level_4(spec)) {
        return 4;
    }
    let ports = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    if is_attachment(task) || ports.clone().any(port_needs_level_3) {
        return 3;
    }
    let second = task.networks.iter().any(|network| network.ingress)
        || task
            .spec
            .as_ref()
            .is_some_and(|spec| has_start_interval(spec))
        || ports.into_iter().any(port_needs_level_2);
    if second { 2 } else { 1 }
}

/// Returns the feature level that a node needs to join this network; 0 = any. An older node would
/// send unencrypted traffic or ignore the network's policy.
#[must_use]
pub fn to_join(network: &Network) -> u32 {
    if network.follows_cluster_encryption() && network.has_tunnel() {
        return REGIONS;
    }
    let is_new = network.is(|spec| {
        let pools = spec.ipam.as_ref().map_or(&[][..], |ipam| &ipam.configs);
        spec.ipv6
            || spec.asks_for_encryption()
            || spec.policy.is_some()
            || spec.kind() != Driver::Overlay
            || network.subnets.len() > pools.len().max(1)
            || pools
                .iter()
                .any(|pool| !pool.auxiliary_addresses.is_empty())
    });
    if is_new { NETWORKS } else { 0 }
}
