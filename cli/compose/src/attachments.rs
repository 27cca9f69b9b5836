//! Converts a service's `networks` and `network_mode` into network attachments.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::host::{HOST_NETWORK, NO_NETWORK};
use swarm_proto::v1::NetworkAttachmentConfig;
use swarm_proto::validate::{Invalid, text};

use super::deploy::Deploy;
use super::fields::{Field, Fields};
use super::objects::{BRIDGE, DEFAULT, Network, named_in};

/// Returns a service's network attachments, and the names in the Compose file of the networks that
/// they need. A network mode is an attachment to the predefined network of that name.
pub fn attachments(
    name: &str,
    deploy: &Deploy<'_>,
    networks: &BTreeMap<String, Network>,
) -> (Vec<String>, Vec<NetworkAttachmentConfig>) {
    let service = deploy.service;
    let given = service.get("networks");
    let given = given.filter(|field| !field.is_empty_or_false());
    if let Some(mode) = network_mode(service, given.is_some()) {
        // A task without networks is on its node's bridge.
        let attachment = (mode != BRIDGE).then(|| attached(mode));
        return (Vec::new(), Vec::from_iter(attachment));
    }
    let named: Vec<(&str, Field<'_>)> = match &given {
        Some(given) if given.is_map() => given.entries(),
        Some(given) => given
            .items()
            .into_iter()
            .filter_map(|item| Some((item.text()?, item)))
            .collect(),
        None => vec![(DEFAULT, service.field.clone())],
    };
    let has_options = given.as_ref().is_some_and(Field::is_map);
    let own_name = service
        .field
        .context
        .tolerate(|| service.field.check(alias(name)));
    let own_name = own_name.map(|()| name.to_owned());
    let container_name = container_name(name, service);
    let mut all = BTreeMap::new();
    for (short, field) in named {
        let Some(network) = networks.get(short) else {
            field.problem(format!(
                "the network {short:?} is not declared in the top-level `networks:`: add it there"
            ));
            continue;
        };
        let mut attachment = attached(&network.name);
        let mut aliases = Vec::from_iter(own_name.clone());
        if has_options {
            let fields = options(&field);
            aliases.extend(fields.valid_texts("aliases", alias));
            attachment.driver_opts = fields.labels("driver_opts");
            for key in ["ipv4_address", "ipv6_address"] {
                let given = fields.non_empty(key);
                let read = |field: &Field<'_>| address(field, deploy, network);
                if let Some(address) = given.and_then(|field| field.or_ignore(read)) {
                    attachment.add_slot_address(&address);
                }
            }
        }
        for alias in aliases.into_iter().chain(container_name.clone()) {
            if !attachment.aliases.contains(&alias) {
                attachment.aliases.push(alias);
            }
        }
        all.insert(short.to_owned(), attachment);
    }
    all.into_iter().unzip()
}

fn attached(network: &str) -> NetworkAttachmentConfig {
    NetworkAttachmentConfig {
        target: network.to_owned(),
        ..NetworkAttachmentConfig::default()
    }
}

fn alias(name: &str) -> Result<(), Invalid> {
    text::domain("the network alias", name)
}

/// Returns the predefined network that `network_mode` selects, and reports any other value.
fn network_mode(service: &Fields<'_>, has_networks: bool) -> Option<&'static str> {
    let field = service.get("network_mode");
    let field = field.filter(|field| !field.is_empty_or_false())?;
    match field.text()? {
        HOST_NETWORK if has_networks => {
            field.ignore("the service is attached to its `networks` instead");
        }
        HOST_NETWORK => return Some(HOST_NETWORK),
        _ if has_networks => {
            field.problem("cannot be combined with `networks`: remove one of them");
        }
        NO_NETWORK => return Some(NO_NETWORK),
        BRIDGE | "default" if !service.items("links").is_empty() => {
            field.problem(
                "keeps the service off the stack's networks, so its `links` would not resolve: remove this key from it and from the linked services, or remove `links`",
            );
        }
        BRIDGE | "default" => {
            field.warn(
                "keeps the service off the stack's networks, as in Compose; `docker stack deploy` would attach it to the default one",
            );
            return Some(BRIDGE);
        }
        mode if mode.starts_with("service:") || mode.starts_with("container:") => {
            field.problem(
                "is not supported: a task cannot use another container's network. To send all its traffic through that container, run both programs in one service; to give it a network of its own, with direct access to the outside, remove this key",
            );
        }
        _ => field.invalid("must be host, none or bridge: list any other network under `networks`"),
    }
    None
}

/// Returns the names in the Compose file of a service's networks, without checking its keys.
pub fn network_names<'a>(service: &Fields<'a>) -> Vec<&'a str> {
    let named = named_in(service.field.node, "networks");
    if named.is_empty() && service.non_empty("network_mode").is_none() {
        vec![DEFAULT]
    } else {
        named
    }
}

/// Reads `container_name`, which becomes an alias because Compose lets other containers resolve it.
fn container_name(name: &str, service: &Fields<'_>) -> Option<String> {
    let field = service.get("container_name");
    let field = field.filter(|field| !field.is_empty_or_false())?;
    let given = field.or_ignore(|field| field.validated(alias))?;
    field.warn(format!(
        "is used only as a network alias; the containers are named {}_{name}.1 and so on",
        field.context.stack
    ));
    Some(given)
}

/// Reads the static address of the first replica, and reports it if the service cannot have it.
fn address(field: &Field<'_>, deploy: &Deploy<'_>, network: &Network) -> Option<String> {
    let address: IpAddr = field.read("must be an IP address", str::parse)?;
    // The subnets of an external network are not known here.
    let is_outside = network.spec.as_ref().is_ok_and(|spec| {
        let pools = spec.ipam.iter().flat_map(|ipam| &ipam.configs);
        let mut subnets = pools.filter_map(|pool| pool.subnet.parse::<IpNet>().ok());
        !subnets.any(|subnet| subnet.contains(&address))
    });
    if !deploy.has_one_task_per_slot() {
        field.problem("a static address needs a replicated service with the order stop-first");
    } else if is_outside {
        field.problem(format!(
            "{address} is in no subnet under the network's `ipam.config`"
        ));
    }
    Some(address.to_string())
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
            field.problem(if key == "interface_name" {
                "is not supported: only a standalone container can name its interfaces; remove it"
            } else {
                "is not supported: tasks are replaced over time, so address the service by name"
            });
        }
    }
    for (key, reason) in [
        (
            "gw_priority",
            "only a standalone container can choose its default gateway",
        ),
        (
            "priority",
            "a task cannot choose the order of its interfaces",
        ),
    ] {
        if let Some(field) = fields.get(key).filter(|field| !field.is_empty_or_false()) {
            field.ignore(reason);
        }
    }
    fields
}
