//! Parses `--network` and the entries for `/etc/hosts`.

use swarm_proto::extra_host::Address;
use swarm_proto::v1::NetworkAttachmentConfig;

use super::csv;
use super::pairs::key_value;

/// A field of `--network`, other than the network's name.
pub enum NetworkField {
    /// `alias`: a further DNS name.
    Alias(String),
    /// `ip`: a fixed IPv4 address.
    Ip(String),
    /// `ip6`: a fixed IPv6 address.
    Ip6(String),
    /// `mac-address`: a fixed MAC address.
    MacAddress(String),
    /// `driver-opt`: the key and value of a driver option.
    DriverOpt(String, String),
    /// `gw-priority`: the network's rank as the default gateway.
    GatewayPriority(i64),
}

/// Splits "name" or "name=net,alias=a,ip=10.0.1.5,driver-opt=k=v" into the network's name and the
/// other fields, in the order given.
pub fn network_fields(text: &str) -> Result<(String, Vec<NetworkField>), String> {
    if !text.contains('=') {
        return Ok((text.to_owned(), Vec::new()));
    }
    let (mut name, mut fields) = (String::new(), Vec::new());
    for field in &csv::fields(text)? {
        let (key, value) = field.split_once('=').ok_or_else(|| {
            format!("invalid field {field:?} of network {text:?}: expected key=value")
        })?;
        match key.trim().to_lowercase().as_str() {
            "name" => value.clone_into(&mut name),
            "alias" => fields.push(NetworkField::Alias(value.to_owned())),
            "ip" => fields.push(NetworkField::Ip(value.to_owned())),
            "ip6" => fields.push(NetworkField::Ip6(value.to_owned())),
            "mac-address" => fields.push(NetworkField::MacAddress(value.to_owned())),
            "driver-opt" => {
                let (key, value) = key_value(value)?;
                fields.push(NetworkField::DriverOpt(key, value));
            }
            "gw-priority" => {
                let priority = value.trim().parse().map_err(|_| {
                    format!(
                        "invalid gw-priority {value:?} of network {text:?}: expected an integer"
                    )
                })?;
                fields.push(NetworkField::GatewayPriority(priority));
            }
            other => return Err(format!("invalid field key {other} of network {text:?}")),
        }
    }
    if name.is_empty() {
        Err(format!("network name/id is not specified in {text:?}"))
    } else {
        Ok((name, fields))
    }
}

/// Parses `--network` for a service. Each `ip` or `ip6` field is one replica's static address.
pub fn network(text: &str) -> Result<NetworkAttachmentConfig, String> {
    let (name, fields) = network_fields(text)?;
    let mut attachment = NetworkAttachmentConfig {
        target: name,
        ..NetworkAttachmentConfig::default()
    };
    for field in fields {
        match field {
            NetworkField::Alias(alias) => attachment.aliases.push(alias.to_lowercase()),
            NetworkField::Ip(address) | NetworkField::Ip6(address) => {
                attachment.add_slot_address(&address);
            }
            NetworkField::MacAddress(address) => {
                return Err(format!(
                    "invalid field key mac-address of network {text:?}: the tasks of a service cannot share the MAC address {address}"
                ));
            }
            NetworkField::GatewayPriority(_) => {
                return Err(format!(
                    "invalid field key gw-priority of network {text:?}: only a standalone container can choose its default gateway"
                ));
            }
            NetworkField::DriverOpt(key, value) => attachment.driver_opts.extend([(key, value)]),
        }
    }
    Ok(attachment)
}

/// Parses "name:address" or "name=address" into an entry of `ContainerSpec.hosts`. The address is
/// "host-gateway" or an IP address, which may be in brackets.
pub fn extra_host(text: &str) -> Result<String, String> {
    let (name, address) = text
        .split_once(['=', ':'])
        .filter(|(name, _)| !name.is_empty())
        .ok_or_else(|| format!("bad format for add-host: {text:?}"))?;
    let bare = address.strip_prefix('[').and_then(|a| a.strip_suffix(']'));
    let address = bare.unwrap_or(address);
    match Address::parse(address) {
        Some(_) => Ok(format!("{name}:{address}")),
        None => Err(format!(
            "invalid IP address in add-host: {address:?}; expected an IP address, or \"host-gateway\" for the node that runs the task"
        )),
    }
}
