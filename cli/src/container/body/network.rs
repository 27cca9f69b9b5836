//! Converts the flags that attach networks and publish ports. Pure.

use std::collections::BTreeMap;

use swarm_docker_api::engine::config::{KeySet, key_set};
use swarm_docker_api::engine::endpoint::{EndpointIpamConfig, EndpointSettings};
use swarm_docker_api::engine::port::PortBinding;
use swarm_docker_api::serialize::non_default;
use swarm_flag_values::{self as flag_values, NetworkField};

use crate::container::flags::Networking;

/// Returns `ExposedPorts` and `PortBindings`.
pub fn ports(
    networking: &Networking,
) -> Result<(KeySet, BTreeMap<String, Vec<PortBinding>>), String> {
    let mut exposed = Vec::new();
    for text in &networking.expose {
        for port in flag_values::publish(text)? {
            exposed.push(format!("{}/{}", port.target_port, port.protocol().word()));
        }
    }
    let mut bindings: BTreeMap<String, Vec<PortBinding>> = BTreeMap::new();
    for text in &networking.publish {
        for port in flag_values::publish(text)? {
            let name = format!("{}/{}", port.target_port, port.protocol().word());
            bindings.entry(name).or_default().push(PortBinding {
                host_ip: port.address,
                host_port: match port.published_port {
                    0 => String::new(),
                    number => number.to_string(),
                },
            });
        }
    }
    exposed.extend(bindings.keys().cloned());
    Ok((key_set(exposed), bindings))
}

/// Returns the network mode and the endpoints. `--ip` and `--alias` apply to the first network.
pub fn networks(
    networking: &Networking,
) -> Result<(String, BTreeMap<String, EndpointSettings>), String> {
    let mut all = BTreeMap::new();
    let mut mode = String::new();
    for text in &networking.network {
        let (name, endpoint) = endpoint(text)?;
        if mode.is_empty() {
            mode.clone_from(&name);
        }
        all.insert(name, endpoint);
    }
    if !networking.network_alias.is_empty()
        || !networking.ip.is_empty()
        || !networking.ip6.is_empty()
    {
        if mode.is_empty() {
            return Err("--ip and --network-alias require --network".to_owned());
        }
        if let Some(first) = all.get_mut(&mode) {
            let given =
                endpoint_settings(&networking.ip, &networking.ip6, &networking.network_alias);
            first.ipam_config = given.ipam_config.or(first.ipam_config.take());
            first.aliases = given.aliases.or(first.aliases.take());
        }
    }
    let alone =
        |name: &String| matches!(name.as_str(), "host" | "none") || name.starts_with("container:");
    if all.keys().any(alone) {
        match all.len() {
            1 => all.clear(),
            _ => {
                return Err(format!(
                    "the networks host, none and container:NAME cannot be combined with others (first network: {mode:?})"
                ));
            }
        }
    }
    Ok((mode, all))
}

/// Builds the settings for one network. Empty arguments are left unset.
pub fn endpoint_settings(ip: &str, ip6: &str, aliases: &[String]) -> EndpointSettings {
    EndpointSettings {
        ipam_config: non_default(EndpointIpamConfig {
            ipv4_address: ip.to_owned(),
            ipv6_address: ip6.to_owned(),
            ..EndpointIpamConfig::default()
        }),
        aliases: non_default(aliases.to_vec()),
        ..EndpointSettings::default()
    }
}

/// Parses "name" or "name=net,alias=a,ip=10.0.0.5,mac-address=…,driver-opt=k=v".
fn endpoint(text: &str) -> Result<(String, EndpointSettings), String> {
    let (name, fields) = flag_values::network_fields(text)?;
    let mut settings = EndpointSettings::default();
    let mut ipam = EndpointIpamConfig::default();
    for field in fields {
        match field {
            NetworkField::Alias(alias) => settings.aliases.get_or_insert_default().push(alias),
            NetworkField::Ip(address) => ipam.ipv4_address = address,
            NetworkField::Ip6(address) => ipam.ipv6_address = address,
            NetworkField::MacAddress(address) => settings.mac_address = address,
            NetworkField::GatewayPriority(priority) => settings.gw_priority = priority,
            NetworkField::DriverOpt(key, value) => {
                settings
                    .driver_opts
                    .get_or_insert_default()
                    .insert(key, value);
            }
        }
    }
    settings.ipam_config = non_default(ipam);
    Ok((name, settings))
}
