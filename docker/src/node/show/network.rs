//! Converts a container's endpoints and published ports to Docker's types. Pure.

use std::collections::{BTreeMap, BTreeSet};

use swarm_docker_api::engine::container::NetworkSettings;
use swarm_docker_api::engine::endpoint::{EndpointIpamConfig, EndpointSettings};
use swarm_docker_api::engine::port::{Port, PortBinding, PortMap};
use swarm_docker_api::ordered_map::OrderedMap;
use swarm_docker_api::serialize::non_default;
use swarm_engine::ContainerView;
use swarm_network::mac_of;
use swarm_proto::id::{docker_id, is_id};
use swarm_proto::v1::{ContainerEndpoint, PublishedBinding};

use crate::node::network_names::{NetworkName, NetworkNames};

/// Returns the bound ports as Docker lists them: a port that is bound in both address families
/// appears a second time, at "::".
fn bindings(view: &ContainerView) -> Vec<PublishedBinding> {
    let ports = view.container.networking.iter().flat_map(|one| &one.ports);
    let each = ports.filter(|port| port.bound_port != 0).flat_map(|port| {
        let ipv6 = port.bound_dual_stack.then(|| PublishedBinding {
            host_address: "::".to_owned(),
            ..port.clone()
        });
        std::iter::once(port.clone()).chain(ipv6)
    });
    each.collect()
}

/// Whether the container has ports to show. It must be running and have an address of its own.
fn has_ports(view: &ContainerView) -> bool {
    let networking = view.container.networking.as_ref();
    view.is_running()
        && networking.is_some_and(|networking| match view.task {
            Some(_) => networking.mode != "host",
            None => !networking.endpoints.is_empty(),
        })
}

/// Returns the ports for `docker ps`: the published ones, then those that are only exposed.
pub fn ports<'a>(view: &ContainerView, exposed: impl Iterator<Item = &'a String>) -> Vec<Port> {
    if !has_ports(view) {
        return Vec::new();
    }
    let mut ports: Vec<Port> = bindings(view).iter().map(Port::from).collect();
    let key = |port: &Port| (port.private_port, port.r#type.clone());
    let published: BTreeSet<_> = ports.iter().map(key).collect();
    let exposed = exposed.filter_map(|text| Port::exposed(text));
    ports.extend(exposed.filter(|port| !published.contains(&key(port))));
    ports
}

/// Returns "host", "container:ID", or the name of the container's first network.
pub fn network_mode(view: &ContainerView, names: &NetworkNames) -> String {
    let mode = view.container.networking.clone().unwrap_or_default().mode;
    let known = names.get(&mode).map(|known| known.name.clone());
    known.unwrap_or_else(|| with_docker_id(mode))
}

/// Replaces the internal ID in a namespace mode "container:ID" with the Docker ID.
pub fn with_docker_id(mode: String) -> String {
    match mode.strip_prefix("container:").filter(|id| is_id(id)) {
        Some(id) => format!("container:{}", docker_id(id)),
        None => mode,
    }
}

/// Adds the short ID and the hostname to the aliases on each user-defined network.
pub fn add_implicit_aliases(settings: &mut NetworkSettings, view: &ContainerView, hostname: &str) {
    let short_id = view.docker_id.get(..12).unwrap_or(&view.docker_id);
    for (network, endpoint) in settings.networks.iter_mut() {
        if matches!(network, "bridge" | "host" | "none") {
            continue;
        }
        let aliases = endpoint.aliases.get_or_insert_default();
        for name in [short_id, hostname] {
            if !aliases.iter().any(|alias| alias == name) {
                aliases.push(name.to_owned());
            }
        }
    }
}

/// Builds `NetworkSettings`. `exposed` are the container's exposed ports, such as "80/tcp".
pub fn settings<'a>(
    view: &ContainerView,
    names: &NetworkNames,
    exposed: impl Iterator<Item = &'a String>,
) -> NetworkSettings {
    let networks = networks(view, names);
    let bridge = networks.get("bridge").cloned().unwrap_or_default();
    let mut settings = NetworkSettings {
        endpoint_id: bridge.endpoint_id,
        gateway: bridge.gateway,
        ip_address: bridge.ip_address,
        ip_prefix_len: bridge.ip_prefix_len,
        mac_address: bridge.mac_address,
        networks,
        ..NetworkSettings::default()
    };
    if view.is_running() {
        settings.sandbox_id = endpoint_id(view, "");
    }
    if has_ports(view) {
        settings.ports = port_map(&bindings(view), exposed);
    }
    settings
}

/// Lists the published ports, followed by those that are only exposed.
fn port_map<'a>(
    published: &[PublishedBinding],
    exposed: impl Iterator<Item = &'a String>,
) -> PortMap {
    let mut bindings: BTreeMap<String, Vec<PortBinding>> = BTreeMap::new();
    for port in published {
        let key = format!("{}/{}", port.target_port, port.protocol().word());
        bindings.entry(key).or_default().push(port.into());
    }
    let unpublished = exposed.filter(|port| !bindings.contains_key(*port));
    let unpublished: Vec<_> = unpublished.map(|port| (port.clone(), None)).collect();
    let published = bindings.into_iter().map(|(port, all)| (port, Some(all)));
    published.chain(unpublished).collect()
}

/// Returns the container's endpoints by network name.
pub fn networks(view: &ContainerView, names: &NetworkNames) -> OrderedMap<EndpointSettings> {
    let networking = view.container.networking.clone().unwrap_or_default();
    if networking.endpoints.is_empty() && matches!(networking.mode.as_str(), "host" | "none") {
        let settings = endpoint_settings(view, &ContainerEndpoint::default(), None);
        return OrderedMap::from_iter([(networking.mode, settings)]);
    }
    let named = networking.endpoints.iter().map(|endpoint| {
        let network = names.get(&endpoint.network_id);
        let name = match network {
            Some(network) => &network.name,
            // The network is unknown because no manager is reachable. Use the network name that
            // was recorded when the container was attached.
            None if !endpoint.network_name.is_empty() => &endpoint.network_name,
            None => &endpoint.network_id,
        };
        (name.clone(), endpoint_settings(view, endpoint, network))
    });
    named.collect()
}

fn endpoint_settings(
    view: &ContainerView,
    endpoint: &ContainerEndpoint,
    network: Option<&NetworkName>,
) -> EndpointSettings {
    let [v4, v6] = addresses(endpoint).map(|address| {
        let (address, prefix) = address.split_once('/').unwrap_or((address, "0"));
        (address.to_owned(), prefix.parse().unwrap_or_default())
    });
    let short_id = view.docker_id.get(..12).unwrap_or(&view.docker_id);
    let mut dns_names = vec![view.container.name.clone()];
    dns_names.extend(endpoint.aliases.iter().cloned());
    dns_names.push(short_id.to_owned());
    let mut settings = EndpointSettings {
        ipam_config: non_default(EndpointIpamConfig {
            ipv4_address: endpoint.wanted_address.clone(),
            ipv6_address: endpoint.wanted_address6.clone(),
            ..EndpointIpamConfig::default()
        }),
        // The links on the default bridge are shown in `HostConfig`.
        links: non_default(endpoint.links.clone()).filter(|_| endpoint.network_id != "bridge"),
        aliases: non_default(endpoint.aliases.clone()),
        mac_address: mac_address(endpoint),
        driver_opts: non_default(endpoint.driver_opts.clone()),
        gw_priority: endpoint.gateway_priority,
        network_id: match network {
            Some(network) => network.id.clone(),
            // The endpoint has the name of a network that does not exist.
            None if view.task.is_none() && endpoint.network_name.is_empty() => String::new(),
            None => endpoint.network_id.clone(),
        },
        ip_address: v4.0,
        ip_prefix_len: v4.1,
        global_ipv6_address: v6.0,
        global_ipv6_prefix_len: v6.1,
        dns_names: (endpoint.network_id != "bridge").then_some(dns_names),
        ..EndpointSettings::default()
    };
    if !endpoint.address.is_empty() {
        settings.endpoint_id = endpoint_id(view, &endpoint.network_id);
        settings.gateway = network.map_or_else(String::new, |network| network.gateway.clone());
    }
    settings
}

/// Derives an endpoint ID that is unique to the pair of container and network.
#[must_use]
pub fn endpoint_id(view: &ContainerView, network_id: &str) -> String {
    docker_id(&format!("{} on {network_id}", view.docker_id))
}

/// Returns the requested MAC address, or else the one derived from the IP address.
#[must_use]
pub fn mac_address(endpoint: &ContainerEndpoint) -> String {
    let address = endpoint.address.split('/').next().unwrap_or_default();
    match address.parse() {
        Ok(_) if !endpoint.wanted_mac.is_empty() => endpoint.wanted_mac.clone(),
        Ok(address) => mac_of(address).map(|byte| format!("{byte:02x}")).join(":"),
        Err(_) => endpoint.wanted_mac.clone(),
    }
}

/// Returns the IPv4 and IPv6 addresses with prefix lengths; empty strings if absent.
pub fn addresses(endpoint: &ContainerEndpoint) -> [&str; 2] {
    if endpoint.address.contains(':') {
        ["", &endpoint.address]
    } else {
        [&endpoint.address, &endpoint.address6]
    }
}
