//! `ports` and `networks` of a service.

use std::collections::BTreeMap;

use swarm_proto::v1::{NetworkAttachmentConfig, PortConfig};

use super::fields::{Field, Fields};
use super::objects::{HOST, Network};
use super::yaml::Value;
use crate::service::flags;

/// All published ports. Of two that are one and the same, the later counts.
pub fn ports(service: &Fields<'_>) -> Vec<PortConfig> {
    let mut all: Vec<PortConfig> = Vec::new();
    let identity = |port: &PortConfig| {
        let numbers = (port.target_port, port.published_port, port.protocol);
        (numbers, port.address.clone())
    };
    let mut places = BTreeMap::new();
    for field in service.items("ports") {
        let found = match field.is_map() {
            true => long(&field),
            false => short(&field),
        };
        for port in found.unwrap_or_default() {
            match places.get(&identity(&port)) {
                Some(place) => all[*place] = port,
                None => {
                    places.insert(identity(&port), all.len());
                    all.push(port);
                }
            }
        }
    }
    all
}

/// "8080:80", "127.0.0.1:5432:5432", "53:53/udp", "3000-3005"
fn short(field: &Field<'_>) -> Option<Vec<PortConfig>> {
    let text = field.text()?.trim();
    if text.contains('=') {
        field.wrong("must be PUBLISHED:TARGET, e.g. 8080:80");
        return None;
    }
    let ports = published(field, text)?;
    // This address is all addresses.
    Some(ports.into_iter().map(everywhere).collect())
}

fn published(field: &Field<'_>, text: &str) -> Option<Vec<PortConfig>> {
    let ports = flags::publish(text);
    ports.map_err(|message| field.problem(message)).ok()
}

fn everywhere(mut port: PortConfig) -> PortConfig {
    if ["0.0.0.0", "::"].contains(&port.address.as_str()) {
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
        field.problem("must have a target, e.g. target: 80");
        return None;
    }
    Some(
        published(field, &text)?
            .into_iter()
            .map(everywhere)
            .collect(),
    )
}

/// A text that can stand in a line of fields.
fn plain<'a>(field: &Field<'a>) -> Option<&'a str> {
    let text = field.text()?.trim();
    if text.is_empty() || text.contains([',', '=']) {
        field.wrong("must be one word or number, e.g. 80");
        return None;
    }
    Some(text)
}

/// The networks of a service, by the names that the file gives them.
pub fn attachments(
    name: &str,
    service: &Fields<'_>,
    networks: &BTreeMap<String, Network>,
) -> BTreeMap<String, NetworkAttachmentConfig> {
    let mut all = by_networks(name, service, networks);
    // Others look for the container by this name: its service has it, too.
    if let Some(field) = service
        .get("container_name")
        .filter(|field| !field.asks_nothing())
    {
        let own = field.text().unwrap_or_default();
        for attachment in all
            .values_mut()
            .filter(|one| !one.aliases.iter().any(|a| a == own))
        {
            attachment.aliases.push(own.to_owned());
        }
        field.warn(format!(
            "names the service on its networks; the containers are {}_{name}.1 and so on",
            field.all.stack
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
        .filter(|field| !field.asks_nothing());
    let mode = service
        .get("network_mode")
        .filter(|field| !field.asks_nothing());
    if let Some(mode) = mode {
        if mode.node.text() != Some(HOST) {
            mode.wrong("must be host; for all else use `networks`");
        }
        if given.is_some() {
            mode.problem("a service has either this or `networks`");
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
                "the network {short:?} is not below `networks:` of the file: add it there"
            ));
            continue;
        };
        let mut attachment = attached(network.name.clone(), name, Vec::new());
        // A member of a list has nothing but its name.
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
        if let Some(field) = fields.get(key).filter(|field| !field.asks_nothing()) {
            field.problem("cannot be honoured: tasks come and go, use the name of the service");
        }
    }
    fields
}

/// The service is known by its short name, and by others.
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
