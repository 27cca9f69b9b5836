//! Converts a service's `networks` and `network_mode` into network attachments.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::v1::NetworkAttachmentConfig;
use swarm_proto::validate::{Invalid, text};

use super::deploy::Deploy;
use super::fields::{Field, Fields};
use super::objects::{DEFAULT, HOST, Network};

/// Returns a service's network attachments, keyed by the network names in the Compose file.
pub fn attachments(
    name: &str,
    deploy: &Deploy<'_>,
    networks: &BTreeMap<String, Network>,
) -> BTreeMap<String, NetworkAttachmentConfig> {
    let service = deploy.service;
    let given = service.get("networks");
    let given = given.filter(|field| !field.is_empty_or_false());
    if is_on_host(service, given.is_some()) {
        return [(HOST.to_owned(), attached(HOST))].into();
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
    all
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

/// Returns whether `network_mode` selects the host's network. Warns about any other use of the key.
fn is_on_host(service: &Fields<'_>, has_networks: bool) -> bool {
    let mode = service.get("network_mode");
    let Some(mode) = mode.filter(|field| !field.is_empty_or_false()) else {
        return false;
    };
    match mode.text() {
        None => {}
        Some(_) if has_networks => mode.ignore("the service is attached to its `networks` instead"),
        Some(HOST) => return true,
        Some(other) => mode.ignore(&format!(
            "only host is supported, not {}, so the service is attached to the stack's default network",
            text::quoted(other)
        )),
    }
    false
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
