//! Converts a service's `ports`.

use std::collections::BTreeMap;

use swarm_flag_values as flag_values;
use swarm_proto::host::{HOST_NETWORK, HOST_PORT_ADDRESS, NO_NETWORK};
use swarm_proto::keyword::Keyword as _;
use swarm_proto::v1::{PortConfig, PublishMode};

use super::fields::{Field, Fields};
use super::yaml::Node;

/// The host address that restricts a port to IPv4.
const ANY_IPV4: &str = "0.0.0.0";

/// Returns the ports that a service with this network mode publishes.
pub fn ports(service: &Fields<'_>, network_mode: &str) -> Vec<PortConfig> {
    let Some(given) = service.get("ports").filter(|it| !it.is_empty_or_false()) else {
        return Vec::new();
    };
    match network_mode {
        HOST_NETWORK if given.items().iter().any(has_address) => given.problem(HOST_PORT_ADDRESS),
        HOST_NETWORK => {
            given.ignore("a service with host networking listens directly on its nodes' ports");
        }
        NO_NETWORK => {
            given.problem("a service with `network_mode: none` cannot publish ports: remove one of the two keys");
        }
        _ => return published_ports(service),
    }
    Vec::new()
}

/// Returns whether an entry, which need not be valid, restricts its port to one address.
fn has_address(entry: &Field<'_>) -> bool {
    let address = match entry.node.text() {
        Some(text) => text.rsplitn(3, ':').nth(2),
        None => entry.node.get("host_ip").and_then(Node::text),
    };
    address.is_some_and(|it| !matches!(it.trim(), "" | ANY_IPV4 | "::" | "[::]"))
}

/// Reads the entries. A duplicate replaces the earlier entry.
fn published_ports(service: &Fields<'_>) -> Vec<PortConfig> {
    let mut all: Vec<PortConfig> = Vec::new();
    let identity = |port: &PortConfig| {
        let numbers = (port.target_port, port.published_port, port.protocol);
        let address = if port.address == ANY_IPV4 {
            ""
        } else {
            &port.address
        };
        // Ports whose number the cluster chooses get one number per mode.
        let mode = (port.published_port == 0).then_some(port.publish_mode);
        (numbers, mode, address.to_owned())
    };
    let mut indices: BTreeMap<_, usize> = BTreeMap::new();
    for field in service.items("ports") {
        let found = if field.is_map() {
            long(&field)
        } else {
            short(&field)
        };
        let found = found.unwrap_or_default();
        let address = found.first().and_then(PortConfig::host_ip);
        if let Some(address) = address.filter(|address| !address.is_unspecified()) {
            field.warn(format!(
                "is published only on {address}, as in Compose; `docker stack deploy` would use all addresses"
            ));
        }
        for port in found {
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
    published(field, text)
}

fn published(field: &Field<'_>, text: &str) -> Option<Vec<PortConfig>> {
    let ports = flag_values::publish(text);
    let ports = ports.map_err(|message| field.problem(message)).ok()?;
    Some(ports.into_iter().map(clear_wildcard_address).collect())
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
    let given = |key, default| {
        fields
            .non_empty(key)
            .map_or(Some(default), |one| plain(&one))
    };
    let Some(target) = fields.non_empty("target") else {
        field.problem("a port must have a target, e.g. target: 80");
        return None;
    };
    let address = match given("host_ip", "")? {
        "" => String::new(),
        address => format!("{address}:"),
    };
    let text = format!(
        "{address}{}:{}/{}",
        given("published", "")?,
        plain(&target)?,
        given("protocol", "tcp")?
    );
    let mode = fields.non_empty("mode");
    let mode = mode.and_then(|mode| mode.keyword_in_any_case(PublishMode::WORDS));
    let name = fields.text("name");
    let port = |port| PortConfig {
        publish_mode: mode.unwrap_or_default().into(),
        name: name.clone(),
        ..port
    };
    let ports = published(field, &text)?;
    Some(ports.into_iter().map(port).collect())
}

/// Reads a string that can be a part of the short syntax.
fn plain<'a>(field: &Field<'a>) -> Option<&'a str> {
    let text = field.text()?.trim();
    if text.is_empty() || text.contains([',', '=', '/']) {
        field.invalid("must be one word or number, e.g. 80");
        return None;
    }
    Some(text)
}
