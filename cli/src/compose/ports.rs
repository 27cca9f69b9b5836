//! Converts a service's `ports` and `networks`.

use std::collections::BTreeMap;

use swarm_proto::v1::{NetworkAttachmentConfig, PortConfig};

use super::fields::{Field, Fields};
use super::objects::{HOST, Network};
use super::yaml::Value;
use crate::flag_values;

/// The host address that restricts a port to IPv4.
const ANY_IPV4: &str = "0.0.0.0";

/// Returns the published ports. A duplicate replaces the earlier entry.
pub fn ports(service: &Fields<'_>) -> Vec<PortConfig> {
    let mut all: Vec<PortConfig> = Vec::new();
    let identity = |port: &PortConfig| {
        let numbers = (port.target_port, port.published_port, port.protocol);
        let address = if port.address == ANY_IPV4 {
            ""
        } else {
            &port.address
        };
        (numbers, address.to_owned())
    };
    let mut indices: BTreeMap<_, usize> = BTreeMap::new();
    for field in service.items("ports") {
        let found = match field.is_map() {
            true => long(&field),
            false => short(&field),
        };
        for port in found.unwrap_or_default() {
            match indices.get(&identity(&port)) {
                // An entry for each address family adds up to all addresses.
                Some(index) if all[*index].address != port.address => {
                    all[*index] = PortConfig {
                        address: String::new(),
                        ..port
                    };
                }
                Some(index) => all[*index] = port,
                None => {
                    indices.insert(identity(&port), all.len());
                    all.push(port);
                }
            }
        }
    }
    all
}

/// Reads the short syntax: "8080:80", "127.0.0.1:5432:5432", "53:53/udp" or "3000-3005".
fn short(field: &Field<'_>) -> Option<Vec<PortConfig>> {
    let text = field.text()?.trim();
    if text.contains('=') {
        field.invalid("must be PUBLISHED:TARGET, e.g. 8080:80");
        return None;
    }
    let ports = published(field, text)?;
    Some(ports.into_iter().map(clear_wildcard_address).collect())
}

fn published(field: &Field<'_>, text: &str) -> Option<Vec<PortConfig>> {
    let ports = flag_values::publish(text);
    ports.map_err(|message| field.problem(message)).ok()
}

/// Treats "::" as no address, that is, all addresses of both families.
fn clear_wildcard_address(mut port: PortConfig) -> PortConfig {
    if port.address == "::" {
        port.address.clear();
    }
    port
}

fn long(field: &Field<'_>) -> Option<Vec<PortConfig>> {
    let fields = field.map(&[
        "app_protocol",
        "host_ip",
        "mode",
        "name",
        "protocol",
        "published",
        "target",
    ]);
    let mut line = Vec::new();
    for key in ["target", "protocol", "mode", "name"] {
        if let Some(given) = fields.get(key) {
            line.push(format!("{key}={}", plain(&given)?));
        }
    }
    let given = |key| match fields.get(key) {
        Some(field) => plain(&field).map(Some),
        None => Some(None),
    };
    match (given("host_ip")?, given("published")?) {
        (None, None) => {}
        (None, Some(port)) => line.push(format!("published={port}")),
        (Some(address), port) => line.push(format!("published={address}:{}", port.unwrap_or("0"))),
    }
    let text = line.join(",");
    if fields.get("target").is_none() {
        field.problem("a port must have a target, e.g. target: 80");
        return None;
    }
    Some(
        published(field, &text)?
            .into_iter()
            .map(clear_wildcard_address)
            .collect(),
    )
}

/// Reads a non-empty string without "," or "=", so that it is safe in a `key=value,…` list.
fn plain<'a>(field: &Field<'a>) -> Option<&'a str> {
    let text = field.text()?.trim();
    if text.is_empty() || text.contains([',', '=']) {
        field.invalid("must be one word or number, e.g. 80");
        return None;
    }
    Some(text)
}

/// Returns a service's network attachments, keyed by the network names in the Compose file.
pub fn attachments(
    name: &str,
    service: &Fields<'_>,
    networks: &BTreeMap<String, Network>,
) -> BTreeMap<String, NetworkAttachmentConfig> {
    let mut all = by_networks(name, service, networks);
    // In Compose, other containers can resolve `container_name` through DNS. Keep that working by
    // adding the name as a network alias of the service.
    if let Some(field) = service
        .get("container_name")
        .filter(|field| !field.is_empty_or_false())
    {
        let own = field.text().unwrap_or_default();
        for attachment in all
            .values_mut()
            .filter(|one| !one.aliases.iter().any(|a| a == own))
        {
            attachment.aliases.push(own.to_owned());
        }
        field.warn(format!(
            "is used only as a network alias; the containers are named {}_{name}.1 and so on",
            field.context.stack
        ));
    }
    all
}

fn by_networks(
    name: &str,
    service: &Fields<'_>,
    networks: &BTreeMap<String, Network>,
) -> BTreeMap<String, NetworkAttachmentConfig> {
    let given = service
        .get("networks")
        .filter(|field| !field.is_empty_or_false());
    let mode = service
        .get("network_mode")
        .filter(|field| !field.is_empty_or_false());
    if let Some(mode) = mode {
        if mode.node.text() != Some(HOST) {
            mode.invalid("must be host; use `networks` to attach any other network");
        }
        if given.is_some() {
            mode.problem("cannot be combined with `networks`");
        }
        return [(HOST.to_owned(), attached(HOST.to_owned(), name, Vec::new()))].into();
    }
    let Some(given) = given else {
        let target = networks.get("default").map(|network| network.name.clone());
        let attachment = attached(target.unwrap_or_default(), name, Vec::new());
        return [("default".to_owned(), attachment)].into();
    };
    let named: Vec<(&str, Field<'_>)> = match &given.node.value {
        Value::Map(_) => given.entries(),
        _ => {
            let items = given.items().into_iter();
            items
                .filter_map(|item| Some((item.text()?, item)))
                .collect()
        }
    };
    let mut all = BTreeMap::new();
    for (short, field) in named {
        let Some(network) = networks.get(short) else {
            field.problem(format!(
                "the network {short:?} is not declared in the top-level `networks:`: add it there"
            ));
            continue;
        };
        let mut attachment = attached(network.name.clone(), name, Vec::new());
        // Only the map form of `networks` has options; in the list form, the value is the name.
        if field.node.text() != Some(short) {
            let fields = options(&field);
            attachment = attached(network.name.clone(), name, fields.texts("aliases"));
            attachment.driver_opts = fields.labels("driver_opts");
            for address in ["ipv4_address", "ipv6_address"].map(|key| fields.text(key)) {
                if !address.is_empty() {
                    attachment.add_slot_address(&address);
                }
            }
        }
        all.insert(short.to_owned(), attachment);
    }
    all
}

fn options<'a>(field: &Field<'a>) -> Fields<'a> {
    let fields = field.map(&[
        "aliases",
        "driver_opts",
        "gw_priority",
        "interface_name",
        "ipv4_address",
        "ipv6_address",
        "link_local_ips",
        "mac_address",
        "priority",
    ]);
    for key in ["interface_name", "link_local_ips", "mac_address"] {
        if let Some(field) = fields.get(key).filter(|field| !field.is_empty_or_false()) {
            field.problem(
                "is not supported: tasks are replaced over time, so address the service by name",
            );
        }
    }
    fields
}

/// Builds a network attachment. Its aliases are the service's Compose name and `others`.
fn attached(target: String, name: &str, others: Vec<String>) -> NetworkAttachmentConfig {
    let mut aliases = vec![name.to_owned()];
    for other in others {
        if !aliases.contains(&other) {
            aliases.push(other);
        }
    }
    NetworkAttachmentConfig {
        target,
        aliases,
        ..NetworkAttachmentConfig::default()
    }
}
