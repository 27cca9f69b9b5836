//! Converts networks to Docker's JSON. Pure.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use swarm_proto::v1::{IpamPool, LocalNetwork, Network, NetworkDetail};

use crate::fields::{Fields, time};
use crate::swarm::write;

fn pools(pools: impl Iterator<Item = IpamPool>) -> Value {
    let shown = pools.map(|pool| {
        Value::from(
            Fields::new()
                .some("Subnet", pool.subnet)
                .some("IPRange", pool.ip_range)
                .some("Gateway", pool.gateway)
                .some("AuxiliaryAddresses", json!(pool.auxiliary_addresses)),
        )
    });
    shown.collect()
}

/// Returns a network's allocated subnets.
fn subnets(network: &Network) -> Value {
    pools((network.subnets.iter()).filter_map(|subnet| subnet.pool.clone()))
}

fn options(network: &Network) -> BTreeMap<String, String> {
    let spec = network.spec.clone().unwrap_or_default();
    let numbers = network.subnets.iter().map(|subnet| subnet.vni.to_string());
    let mut options = spec.driver_opts;
    options.insert(
        "com.docker.network.driver.overlay.vxlanid_list".to_owned(),
        numbers.collect::<Vec<_>>().join(","),
    );
    options
}

/// Converts a swarm-scoped network to Docker's JSON.
pub(super) fn to_json(detail: &NetworkDetail, verbose: bool) -> Value {
    let network = detail.network.clone().unwrap_or_default();
    let spec = network.spec.clone().unwrap_or_default();
    let annotations = spec.annotations.unwrap_or_default();
    let ipam = spec.ipam.unwrap_or_default();
    let driver = match ipam.driver.as_str() {
        "" => "default",
        driver => driver,
    };
    let peers = detail.peers.iter();
    let peers = peers.map(|peer| json!({"Name": peer.hostname, "IP": peer.addr}));
    let services = detail.services.iter().map(|service| {
        let tasks = service.tasks.iter().map(|task| {
            json!({
                "Name": task.name,
                "EndpointID": task.task_id,
                "EndpointIP": task.addr,
                "Info": {"Host IP": task.vtep},
            })
        });
        let ports = service.ports.iter().map(|port| {
            format!(
                "Target: {}, Publish: {}",
                port.target_port, port.published_port
            )
        });
        let shown = json!({
            "VIP": service.vip,
            "Ports": ports.collect::<Vec<_>>(),
            "LocalLBIndex": 0,
            "Tasks": tasks.collect::<Vec<_>>(),
        });
        (service.name.clone(), shown)
    });
    let services: Option<serde_json::Map<_, _>> = verbose.then(|| services.collect());
    let created = network.meta.as_ref().and_then(|meta| meta.created_at);
    Fields::new()
        .put("Name", annotations.name)
        .put("Id", network.id.as_str())
        .put("Created", time(created.as_ref()))
        .put("Scope", "swarm")
        .put("Driver", spec.driver)
        .put("EnableIPv4", !spec.no_ipv4)
        .put("EnableIPv6", spec.ipv6)
        .put(
            "IPAM",
            json!({"Driver": driver, "Options": null, "Config": subnets(&network)}),
        )
        .put("Internal", spec.internal)
        .put("Attachable", spec.attachable)
        .put("Ingress", spec.ingress)
        .put("ConfigFrom", json!({"Network": ""}))
        .put("ConfigOnly", false)
        .put("Containers", json!({}))
        .put("Options", json!(options(&network)))
        .put("Labels", json!(annotations.labels))
        .some("Peers", peers.collect::<Vec<_>>())
        .maybe("Services", services)
        .into()
}

/// Converts a network to the JSON used in a task's network attachments.
#[must_use]
pub fn of_task(network: &Network) -> Value {
    let spec = network.spec.clone().unwrap_or_default();
    let annotations = spec.annotations.unwrap_or_default();
    let ipam = json!({"Driver": {"Name": "default"}, "Configs": subnets(network)});
    write::head(&network.id, network.meta.as_ref())
        .put(
            "Spec",
            Fields::new()
                .put("Name", annotations.name)
                .put("Labels", json!(annotations.labels))
                .put("DriverConfiguration", json!({"Name": spec.driver}))
                .some("Internal", spec.internal)
                .some("Attachable", spec.attachable)
                .some("Ingress", spec.ingress)
                .put("Scope", "swarm"),
        )
        .put(
            "DriverState",
            json!({"Name": spec.driver, "Options": options(network)}),
        )
        .put("IPAMOptions", ipam)
        .into()
}

/// Converts a node-local network that the agent manages to Docker's JSON.
pub(super) fn local(network: &LocalNetwork) -> Value {
    let subnets = network.subnets.iter().map(|subnet| IpamPool {
        subnet: subnet.clone(),
        ..IpamPool::default()
    });
    json!({
        "Name": network.name,
        "Id": network.id,
        "Created": time(None),
        "Scope": network.scope,
        "Driver": network.driver,
        "EnableIPv4": true,
        "EnableIPv6": false,
        "IPAM": {"Driver": "default", "Options": null, "Config": pools(subnets)},
        "Internal": network.internal,
        "Attachable": false,
        "Ingress": false,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": false,
        "Containers": {},
        "Options": {},
        "Labels": {},
    })
}
