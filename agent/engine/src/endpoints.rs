//! Resolves and checks the network endpoints that a client requests for a container.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use swarm_network::{EndpointOptions, bridges, mac_of, parse_mac};
use swarm_proto::network::Driver;
use swarm_proto::v1::{ContainerEndpoint, ContainerNetworking, Network};

use crate::error::{ContainerError, ErrorKind};
use crate::links;
use crate::networks::PREDEFINED;
use crate::shared::Shared;

/// Replaces network and container names with IDs, and puts the endpoint of the primary network
/// (the one given as the network mode) first.
pub(crate) async fn resolve_networking(
    shared: &Shared,
    mut networking: ContainerNetworking,
) -> Result<ContainerNetworking, ContainerError> {
    if let Some(other) = networking.mode.strip_prefix("container:") {
        // A container that does not exist yet is looked up again at the start.
        let found = shared.registry.find(other);
        let other = found.as_ref().map_or(other, |found| &found.container.id);
        if !networking.ports.is_empty() {
            let text = "conflicting options: port publishing and the container type network mode";
            return Err(ContainerError::invalid(text));
        }
        return Ok(ContainerNetworking {
            mode: format!("container:{other}"),
            ..ContainerNetworking::default()
        });
    }
    if matches!(networking.mode.as_str(), "host" | "none") {
        // Drop the ports: host networking needs no publishing, and "none" cannot publish any.
        return Ok(ContainerNetworking {
            mode: networking.mode,
            ..ContainerNetworking::default()
        });
    }
    if matches!(networking.mode.as_str(), "" | "default") {
        let first = networking.endpoints.first();
        networking.mode = first.map_or(bridges::DEFAULT.to_owned(), |one| one.network_id.clone());
    }
    // Containers that an earlier release created lack this flag, and stay IPv4-only.
    for port in &mut networking.ports {
        port.dual_stack = port.host_address.is_empty();
    }
    let mut first = ContainerEndpoint {
        network_id: networking.mode.clone(),
        ..ContainerEndpoint::default()
    };
    resolve_or_defer(shared, &mut first).await?;
    networking.mode.clone_from(&first.network_id);
    for mut endpoint in std::mem::take(&mut networking.endpoints) {
        resolve_or_defer(shared, &mut endpoint).await?;
        check_endpoint(&endpoint)?;
        // A request may refer to one network both by name and by ID.
        set_endpoint(&mut networking, endpoint);
    }
    links::resolve(&shared.registry, &mut networking)?;
    let endpoints = &mut networking.endpoints;
    match endpoints
        .iter()
        .position(|one| one.network_id == networking.mode)
    {
        Some(at) => endpoints[..=at].rotate_right(1),
        None => endpoints.insert(0, first),
    }
    Ok(networking)
}

/// Adds an endpoint, or replaces the one on the same network. The links and the MAC address of a
/// replaced endpoint stay unless the new one has its own, because they may be container-wide
/// settings.
pub(crate) fn set_endpoint(networking: &mut ContainerNetworking, mut new: ContainerEndpoint) {
    let mut endpoints = networking.endpoints.iter_mut();
    let Some(old) = endpoints.find(|old| old.network_id == new.network_id) else {
        networking.endpoints.push(new);
        return;
    };
    if new.links.is_empty() {
        new.links = std::mem::take(&mut old.links);
    }
    if new.wanted_mac.is_empty() {
        new.wanted_mac = std::mem::take(&mut old.wanted_mac);
    }
    *old = new;
}

/// Like [`resolve_network`], but keeps the reference to a network that does not exist yet. It is
/// looked up again when the container starts.
pub(crate) async fn resolve_or_defer(
    shared: &Shared,
    endpoint: &mut ContainerEndpoint,
) -> Result<(), ContainerError> {
    let name = endpoint.network_id.as_str();
    let may_appear = !name.is_empty() && !PREDEFINED.contains(&name);
    match resolve_network(shared, endpoint).await {
        Err(error) if error.kind == ErrorKind::NotFound => {
            if may_appear {
                Ok(())
            } else {
                Err(ContainerError::invalid(error.message))
            }
        }
        resolved => resolved,
    }
}

/// Resolves the endpoint's network reference to a local bridge or, failing that, a cluster network.
pub(crate) async fn resolve_network(
    shared: &Shared,
    endpoint: &mut ContainerEndpoint,
) -> Result<(), ContainerError> {
    shared.networks.ensure_default().await?;
    let missing = match shared.networks.find(&endpoint.network_id) {
        Ok(network) => {
            endpoint.network_id = network.id;
            return Ok(());
        }
        Err(error) => error,
    };
    let networks = shared.attachments.networks().await;
    let networks = networks.map_err(|status| ContainerError::unavailable(status.message()))?;
    let named = |network: &&Network| network.name() == endpoint.network_id;
    let begins = |network: &&Network| network.id.starts_with(&endpoint.network_id);
    let mut begin = networks.iter().filter(begins);
    let found = match networks.iter().find(named) {
        Some(found) => found,
        None => match (begin.next(), begin.next()) {
            (Some(found), None) => found,
            _ => return Err(missing),
        },
    };
    let name = found.name();
    if !found.spec.as_ref().is_some_and(|spec| spec.attachable) {
        return Err(not_attached(
            name,
            &format!("network {name} not manually attachable"),
        ));
    }
    // A malformed address is kept, for `check_endpoint` to reject.
    if let Ok(Some(mac)) = parse_mac(&endpoint.wanted_mac)
        && !takes_mac(found, mac)
    {
        endpoint.wanted_mac.clear();
    }
    name.clone_into(&mut endpoint.network_name);
    endpoint.network_id.clone_from(&found.id);
    Ok(())
}

/// Whether a container gets the MAC address that it asks for on a cluster network. Only a macvlan
/// network does not derive it from the IP address. Even there a derived one is not taken: clients
/// that recreate a container copy it from `inspect`, and the new container may get another IP address.
fn takes_mac(network: &Network, mac: [u8; 6]) -> bool {
    let ipv4 = IpAddr::from([mac[2], mac[3], mac[4], mac[5]]);
    let is_derived = if network.cidrs().any(|subnet| subnet.addr().is_ipv4()) {
        mac == mac_of(ipv4) && network.cidrs().any(|subnet| subnet.contains(&ipv4))
    } else {
        // Those of IPv6 addresses are hashes, which share only their first byte.
        network
            .cidrs()
            .any(|subnet| mac[0] == mac_of(subnet.addr())[0])
    };
    network.kind() == Driver::Macvlan && !is_derived
}

/// Returns Docker's error for a failed network attachment.
pub(crate) fn not_attached(network: &str, reason: &str) -> ContainerError {
    ContainerError::forbidden(format!("Could not attach to network {network}: {reason}"))
}

/// Rejects malformed addresses, with Docker's messages.
fn check_addresses(endpoint: &ContainerEndpoint) -> Result<(), ContainerError> {
    let (ipv4, ipv6) = (&endpoint.wanted_address, &endpoint.wanted_address6);
    if !ipv4.is_empty() && ipv4.parse::<Ipv4Addr>().is_err() {
        return Err(ContainerError::invalid(format!(
            "invalid IPv4 address: {ipv4}"
        )));
    }
    if !ipv6.is_empty() && ipv6.parse::<Ipv6Addr>().is_err() {
        return Err(ContainerError::invalid(format!(
            "invalid IPv6 address: {ipv6}"
        )));
    }
    let mac = &endpoint.wanted_mac;
    parse_mac(mac).map(drop).map_err(|_| {
        ContainerError::invalid(format!(
            "invalid MAC address {mac}: expected a unicast address such as 02:42:ac:11:00:02"
        ))
    })
}

/// Rejects malformed addresses and driver options, and what the default bridge does not support.
pub(crate) fn check_endpoint(endpoint: &ContainerEndpoint) -> Result<(), ContainerError> {
    check_addresses(endpoint)?;
    EndpointOptions::parse(&endpoint.driver_opts)
        .map_err(|error| ContainerError::invalid(error.to_string()))?;
    let default = endpoint.network_id == bridges::DEFAULT;
    if default && !endpoint.wanted_address.is_empty() {
        let text = "user specified IP address is supported on user defined networks only";
        return Err(ContainerError::invalid(text));
    }
    if default && !endpoint.aliases.is_empty() {
        let text = "network-scoped alias is supported only for containers in user defined networks";
        return Err(ContainerError::invalid(text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{IpamPool, NetworkSpec, SubnetState};

    use super::*;

    #[test]
    fn only_a_macvlan_network_takes_a_mac_address() {
        let takes = |driver: &str, mac: &str| {
            let pool = IpamPool {
                subnet: "10.0.1.0/24".to_owned(),
                ..IpamPool::default()
            };
            let network = Network {
                spec: Some(NetworkSpec {
                    driver: driver.to_owned(),
                    ..NetworkSpec::default()
                }),
                subnets: vec![SubnetState {
                    pool: Some(pool),
                    ..SubnetState::default()
                }],
                ..Network::default()
            };
            takes_mac(&network, parse_mac(mac).unwrap().unwrap())
        };
        let (chosen, copied) = ("02:42:ac:11:00:02", "02:42:0a:00:01:07");
        assert!(takes("macvlan", chosen) && !takes("overlay", chosen));
        assert!(!takes("macvlan", copied) && !takes("overlay", copied));
    }
}
