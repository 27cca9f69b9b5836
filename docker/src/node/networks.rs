//! `docker network`, as far as it is about this node's own networks and containers.

use std::collections::BTreeMap;

use http::StatusCode;
use serde_json::{Map, Value, json};
use swarm_agent::containers::{ContainerView, NetworkDriver, NetworkView};
use swarm_proto::v1::{BridgeNetwork, IpamPool};

use super::create::endpoint;
use super::input::Connect;
use super::show::{addresses, endpoint_id, mac_address};
use crate::answer::{Refusal, Reply, empty};
use crate::call::{Call, read};
use crate::fields::{Fields, time};

/// Those of the containers that are on a network, which has these names and IDs, with their addresses there.
#[must_use]
pub fn members(containers: &[ContainerView], network: &[&str]) -> Map<String, Value> {
    let shown = containers.iter().filter_map(|container| {
        let endpoints = &container.container.networking.as_ref()?.endpoints;
        let mut here = (endpoints.iter())
            .filter(|endpoint| !endpoint.address.is_empty())
            .filter(|endpoint| network.contains(&endpoint.network_id.as_str()));
        let here = here.next()?;
        let [ipv4, ipv6] = addresses(here);
        let shown = json!({
            "Name": container.container.name,
            "EndpointID": endpoint_id(container, &here.network_id),
            "MacAddress": mac_address(here),
            "IPv4Address": ipv4,
            "IPv6Address": ipv6,
        });
        Some((container.docker_id.clone(), shown))
    });
    shown.collect()
}

/// A network of this node.
#[must_use]
pub fn shown(view: &NetworkView) -> Value {
    let network = &view.network;
    let driver = match view.driver {
        NetworkDriver::Bridge => "bridge",
        NetworkDriver::Host => "host",
        NetworkDriver::Null => "null",
    };
    let pool = network.pool.clone().filter(|pool| !pool.subnet.is_empty());
    let pools = pool.iter().map(|pool| {
        Value::from(
            Fields::new()
                .put("Subnet", pool.subnet.as_str())
                .some("IPRange", pool.ip_range.as_str())
                .some("Gateway", pool.gateway.as_str())
                .some("AuxiliaryAddresses", json!(pool.auxiliary_addresses)),
        )
    });
    let pools: Vec<Value> = pools.collect();
    let config = match view.driver {
        NetworkDriver::Bridge => pools.into(),
        _ => Value::Null,
    };
    let kept: Value = serde_json::from_str(&network.docker_config).unwrap_or_default();
    let containers = members(
        &view.containers,
        &[&network.id, &network.name, &view.docker_id],
    );
    json!({
        "Name": network.name,
        "Id": view.docker_id,
        "Created": time(network.created_at.as_ref()),
        "Scope": "local",
        "Driver": driver,
        "EnableIPv4": true,
        "EnableIPv6": false,
        "IPAM": {"Driver": "default", "Options": kept["IPAM"]["Options"], "Config": config},
        "Internal": network.internal,
        "Attachable": false,
        "Ingress": false,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": false,
        "Containers": containers,
        "Options": network.options,
        "Labels": network.labels,
    })
}

/// A bridge that a client asks for.
///
/// # Errors
/// It has more than one subnet.
pub fn bridge(
    name: String,
    pools: Vec<IpamPool>,
    internal: bool,
    options: BTreeMap<String, String>,
    labels: BTreeMap<String, String>,
) -> Result<BridgeNetwork, Refusal> {
    if pools.len() > 1 {
        return Err(Refusal::unsupported(
            "a bridge with more than one subnet is not supported by this engine",
        ));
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
pub async fn connect(mut call: Call) -> Reply {
    let given: Connect = read(call.value().await?)?;
    let network = call.variable("id");
    if network == "host" {
        return Err(Refusal::bad(
            "container cannot be disconnected from host network or connected to host network",
        ));
    }
    let mut endpoint = endpoint(network, given.endpoint_config.unwrap_or_default())?;
    let own = super::containers(&call.api)?;
    if endpoint.wanted_mac.is_empty()
        && let Ok(view) = own.find(&given.container)
    {
        // The address of the container itself is for the network that it was made for.
        let kept: Value = serde_json::from_str(&view.container.docker_config).unwrap_or_default();
        let networking = view.container.networking.as_ref();
        let mac = kept["Config"]["MacAddress"].as_str();
        if let (Some(mac), true) = (mac, networking.is_some_and(|one| one.mode == network)) {
            mac.clone_into(&mut endpoint.wanted_mac);
        }
    }
    own.connect(&given.container, endpoint).await?;
    Ok(empty(StatusCode::OK))
}

/// `docker network disconnect`
pub async fn disconnect(mut call: Call) -> Reply {
    let given: Connect = read(call.value().await?)?;
    let own = super::containers(&call.api)?;
    own.disconnect(&given.container, call.variable("id"), given.force)
        .await?;
    Ok(empty(StatusCode::OK))
}
