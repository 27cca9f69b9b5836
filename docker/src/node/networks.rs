//! `docker network` for this node's local networks and containers.

use std::collections::BTreeMap;

use http::StatusCode;
use serde_json::Value;
use swarm_docker_api::engine::endpoint::ConnectRequest;
use swarm_docker_api::engine::stored::StoredRequest;
use swarm_docker_api::ordered_map::OrderedMap;
use swarm_docker_api::swarm::network::{Ipam, Network, NetworkContainer};
use swarm_docker_api::time::time;
use swarm_engine::{ContainerView, NetworkDriver, NetworkView};
use swarm_proto::id::docker_id;
use swarm_proto::v1::{BridgeNetwork, ContainerEndpoint, IpamPool};
use swarm_proto::validate::network_option;

use super::show::{addresses, endpoint_id, mac_address};
use crate::request::{ApiRequest, read};
use crate::response::{ApiError, ApiResult, empty};

/// Returns the containers attached to a network, with their addresses. `network` holds every name
/// and ID by which an endpoint may refer to that network.
#[must_use]
pub fn members(containers: &[ContainerView], network: &[&str]) -> OrderedMap<NetworkContainer> {
    let shown = containers.iter().filter_map(|container| {
        let endpoints = &container.container.networking.as_ref()?.endpoints;
        let mut here = endpoints
            .iter()
            .filter(|endpoint| !endpoint.address.is_empty())
            .filter(|endpoint| network.contains(&endpoint.network_id.as_str()));
        let here = here.next()?;
        let [ipv4_address, ipv6_address] = addresses(here).map(str::to_owned);
        let shown = NetworkContainer {
            name: container.container.name.clone(),
            endpoint_id: endpoint_id(container, &here.network_id),
            mac_address: mac_address(here),
            ipv4_address,
            ipv6_address,
        };
        Some((container.docker_id.clone(), shown))
    });
    shown.collect()
}

/// The prefix of the key under which `Containers` lists a node's load balancer on an overlay.
pub const BALANCER_PREFIX: &str = "lb-";

/// Returns Docker's entry for the node's load balancer, which an overlay has while the node has a
/// container on it. The balancer here has no address of its own, so the entry has the subnet's
/// gateway address, which no container gets.
#[must_use]
pub fn balancer(network: &Network) -> OrderedMap<NetworkContainer> {
    if network.driver != "overlay" || network.containers.iter().next().is_none() {
        return OrderedMap::default();
    }
    let address = |is_ipv6: bool| {
        let mut subnets = network.ipam.config.iter().flatten();
        let subnet = subnets.find(|subnet| subnet.subnet.contains(':') == is_ipv6)?;
        let (gateway, (_, prefix)) = (subnet.gateway.as_ref()?, subnet.subnet.split_once('/')?);
        Some(format!("{gateway}/{prefix}"))
    };
    let [ipv4_address, ipv6_address] = [false, true].map(address).map(Option::unwrap_or_default);
    let endpoint = ContainerEndpoint {
        address: ipv4_address.clone(),
        ..ContainerEndpoint::default()
    };
    let shown = NetworkContainer {
        name: format!("{}-endpoint", network.name),
        endpoint_id: docker_id(&format!("balancer on {}", network.id)),
        mac_address: mac_address(&endpoint),
        ipv4_address,
        ipv6_address,
    };
    OrderedMap::from_iter([(format!("{BALANCER_PREFIX}{}", network.name), shown)])
}

/// Converts a local network.
#[must_use]
pub fn from_view(view: &NetworkView) -> Network {
    let network = &view.network;
    let driver = match view.driver {
        NetworkDriver::Bridge => "bridge",
        NetworkDriver::Host => "host",
        NetworkDriver::Null => "null",
    };
    let pool = network.pool.clone().filter(|pool| !pool.subnet.is_empty());
    let is_bridge = matches!(view.driver, NetworkDriver::Bridge);
    let config = is_bridge.then(|| pool.into_iter().map(Into::into).collect());
    let stored: Value = serde_json::from_str(&network.docker_config).unwrap_or_default();
    Network {
        name: network.name.clone(),
        id: view.docker_id.clone(),
        created: time(network.created_at.as_ref()),
        driver: driver.to_owned(),
        ipam: Ipam {
            options: read(stored["IPAM"]["Options"].clone()).unwrap_or_default(),
            ..Ipam::with_default_driver(config)
        },
        internal: network.internal,
        attachable: stored["Attachable"] == true,
        containers: members(
            &view.containers,
            &[&network.id, &network.name, &view.docker_id],
        ),
        options: network.options.clone(),
        labels: network.labels.clone(),
        ..Network::local()
    }
}

/// Builds a bridge network from the fields of a create request.
///
/// # Errors
/// Fails if there is more than one subnet.
pub fn bridge(
    name: String,
    pools: Vec<IpamPool>,
    internal: bool,
    options: BTreeMap<String, String>,
    labels: BTreeMap<String, String>,
) -> Result<BridgeNetwork, ApiError> {
    if pools.len() > 1 {
        return Err(ApiError::unsupported(
            "a bridge with more than one subnet is not supported by this engine",
        ));
    }
    for (option, value) in &options {
        network_option::of_local_bridge(option, value)
            .map_err(|error| ApiError::bad_request(error.to_string()))?;
    }
    Ok(BridgeNetwork {
        name,
        labels,
        options,
        internal,
        pool: pools.into_iter().next(),
        ..BridgeNetwork::default()
    })
}

/// `docker network connect`
pub async fn connect(mut req: ApiRequest) -> ApiResult {
    let given: ConnectRequest = read(req.value().await?)?;
    let network = req.variable("id");
    if network == "host" {
        return Err(ApiError::bad_request(
            "container cannot be disconnected from host network or connected to host network",
        ));
    }
    let settings = given.endpoint_config.unwrap_or_default();
    let mut endpoint = settings.into_endpoint(network)?;
    let handle = req.api.require_containers()?;
    if endpoint.wanted_mac.is_empty()
        && let Ok(view) = handle.find(&given.container)
    {
        // The container-wide MAC address applies only on the network given at container creation.
        let networking = view.container.networking.as_ref();
        if networking.is_some_and(|networking| networking.mode == network) {
            let config = StoredRequest::of(&view.container).decode_config();
            endpoint.wanted_mac = config.mac_address.unwrap_or_default();
        }
    }
    handle.connect(&given.container, endpoint).await?;
    Ok(empty(StatusCode::OK))
}

/// `docker network disconnect`
pub async fn disconnect(mut req: ApiRequest) -> ApiResult {
    let given: ConnectRequest = read(req.value().await?)?;
    let handle = req.api.require_containers()?;
    handle
        .disconnect(&given.container, req.variable("id"), given.force)
        .await?;
    Ok(empty(StatusCode::OK))
}
