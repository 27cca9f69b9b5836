//! Keeps static addresses, which `docker stack deploy` ignores, from failing a deployment.

use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::network::{Driver, SLOT_ADDRESSES};
use swarm_proto::v1::{IpamPool, NetworkSpec, ServiceSpec};
use swarm_store::State;

/// Restricts the dynamic addresses of a new network to the upper half of each subnet that has
/// static addresses at its start. Otherwise the virtual IP of one service could take the static
/// address of the next. Returns a warning for each such subnet.
pub(super) fn keep_clear(network: &mut NetworkSpec, services: &[ServiceSpec]) -> Vec<String> {
    let name = network.name().to_owned();
    let tasks = services.iter().flat_map(|spec| &spec.task);
    let statics: Vec<IpAddr> = tasks
        .flat_map(|task| &task.networks)
        .filter(|attachment| attachment.target == name)
        .flat_map(|attachment| attachment.slot_addresses())
        .filter_map(|(_, address)| address.parse().ok())
        .collect();
    // Allocation starts after the network address and the gateway, and skips static addresses.
    let reach = 2 + services.len() + statics.len();
    let is_in_reach = |pool: &IpamPool| {
        let subnet = pool.subnet.parse::<IpNet>();
        subnet.is_ok_and(|subnet| subnet.hosts().take(reach).any(|one| statics.contains(&one)))
    };
    let is_overlay = network.kind() == Driver::Overlay;
    let mut warnings = Vec::new();
    for pool in network.ipam.iter_mut().flat_map(|ipam| &mut ipam.configs) {
        if is_overlay
            && is_in_reach(pool)
            && let Some(narrow) = narrowed(pool)
        {
            *pool = narrow;
            warnings.push(format!(
                "network {name}: dynamic addresses come only from {}, to keep the static ones free: set `ip_range` to choose another range",
                pool.ip_range
            ));
        }
    }
    warnings
}

/// Returns the pool with the upper half of its subnet as its range, unless it has a range.
pub(super) fn narrowed(pool: &IpamPool) -> Option<IpamPool> {
    let subnet: IpNet = pool.subnet.parse().ok()?;
    let upper = subnet.subnets(subnet.prefix_len() + 1).ok()?.nth(1)?;
    pool.ip_range.is_empty().then(|| IpamPool {
        ip_range: upper.to_string(),
        ..pool.clone()
    })
}

/// Removes the static addresses of each network on which the service cannot have all of them.
/// Returns a warning for each such network. `id` is empty for a new service.
pub(super) fn drop_unavailable(state: &State, id: &str, spec: &mut ServiceSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    for attachment in spec.task.iter_mut().flat_map(|task| &mut task.networks) {
        let Some(network) = state.network_by_name(&attachment.target) else {
            continue;
        };
        let unavailable = attachment
            .slot_addresses()
            .find(|(slot, address)| !state.can_hold_address(&network.id, address, (id, *slot)));
        if let Some((_, address)) = unavailable {
            warnings.push(format!(
                "its static addresses on network {} are ignored, because {address} is in use or outside the network's subnets",
                network.name()
            ));
            attachment.driver_opts.remove(SLOT_ADDRESSES);
        }
    }
    warnings
}
