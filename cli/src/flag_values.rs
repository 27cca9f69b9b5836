//! Parsers for structured flag values: labels, environment variables, networks, mounts, ports and
//! command lines. Shared by the service commands, `run` and the Compose loader.

use std::net::Ipv4Addr;

use swarm_proto::v1::{
    Mount, MountType, NetworkAttachmentConfig, PlacementPreference, PortConfig, PortProtocol,
    PublishMode, SpreadOver, placement_preference,
};

use crate::output::human;

/// Maximum number of ports in one `--publish` range.
const RANGE_MAX: u32 = 1000;

/// Parses "key=value" or "key".
pub fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() {
        return Err(format!("invalid argument {text:?}: the key is empty"));
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses an environment variable. A bare name takes its value from the local environment, if set.
pub fn env(text: &str) -> Result<String, String> {
    if text.is_empty() || text.starts_with('=') {
        return Err(format!("invalid environment variable: {text}"));
    }
    if text.contains('=') {
        return Ok(text.to_owned());
    }
    Ok(std::env::var(text).map_or_else(|_| text.to_owned(), |value| format!("{text}={value}")))
}

/// Reads the variables of an `--env-file`.
pub fn env_file(path: &str) -> Result<Vec<String>, String> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("open {path}: {error}"))?;
    text.lines()
        .map(str::trim_start)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(env)
        .collect()
}

/// Parses "name" or "name=net,alias=a,ip=10.0.1.5,driver-opt=k=v".
pub fn network(text: &str) -> Result<NetworkAttachmentConfig, String> {
    let mut attachment = NetworkAttachmentConfig::default();
    if !text.contains('=') {
        attachment.target = text.to_owned();
        return Ok(attachment);
    }
    for field in text.split(',') {
        let (key, value) = field
            .split_once('=')
            .ok_or_else(|| format!("invalid field {field:?} of network {text:?}"))?;
        match key.trim().to_lowercase().as_str() {
            "name" => attachment.target = value.to_owned(),
            "alias" => attachment.aliases.push(value.to_lowercase()),
            "ip" | "ip6" => attachment.add_slot_address(value),
            "driver-opt" => {
                let (key, value) = key_value(value)?;
                attachment.driver_opts.insert(key, value);
            }
            other => return Err(format!("invalid field key {other} of network {text:?}")),
        }
    }
    if attachment.target.is_empty() {
        return Err(format!("network name/id is not specified in {text:?}"));
    }
    Ok(attachment)
}

/// Parses a placement preference, e.g. "spread=node.labels.zone".
pub fn preference(text: &str) -> Result<PlacementPreference, String> {
    let (strategy, descriptor) = text
        .split_once('=')
        .ok_or("placement preference must be of the format \"<strategy>=<arg>\"")?;
    if strategy != "spread" {
        return Err(format!(
            "unsupported placement preference {strategy} (only spread is supported)"
        ));
    }
    Ok(PlacementPreference {
        preference: Some(placement_preference::Preference::Spread(SpreadOver {
            spread_descriptor: descriptor.to_owned(),
        })),
    })
}

/// Parses a mount, e.g. "type=bind,source=/a,target=/b,readonly".
pub fn mount(text: &str) -> Result<Mount, String> {
    let mut mount = Mount {
        r#type: MountType::Volume.into(),
        ..Mount::default()
    };
    for field in text.split(',') {
        let (key, value) = match field.split_once('=') {
            Some((key, value)) => (key.trim(), Some(value)),
            None => (field.trim(), None),
        };
        let key = key.to_lowercase();
        if value.is_none() {
            match key.as_str() {
                "volume-nocopy" => mount.no_copy = true,
                "bind-create-src" => mount.create_source = true,
                "bind-nonrecursive" => "disabled".clone_into(&mut mount.bind_recursive),
                "readonly" | "ro" => mount.read_only = true,
                _ => return Err(format!("invalid field '{field}' must be a key=value pair")),
            }
            continue;
        }
        let value = value.unwrap_or_default().to_owned();
        match key.as_str() {
            "readonly" | "ro" => mount.read_only = truth(&key, &value)?,
            "type" => {
                let kind = match value.to_lowercase().as_str() {
                    "bind" => MountType::Bind,
                    "volume" => MountType::Volume,
                    "tmpfs" => MountType::Tmpfs,
                    other => return Err(format!("invalid mount type: {other}")),
                };
                mount.r#type = kind.into();
            }
            "source" | "src" => mount.source = value,
            "target" | "dst" | "destination" => mount.target = value,
            "volume-nocopy" => {
                mount.no_copy = truth(&key, &value)?;
            }
            "bind-create-src" => mount.create_source = truth(&key, &value)?,
            "bind-nonrecursive" if truth(&key, &value)? => {
                "disabled".clone_into(&mut mount.bind_recursive);
            }
            "bind-nonrecursive" => {}
            "bind-recursive" => mount.bind_recursive = value,
            "volume-subpath" => mount.sub_path = value,
            "volume-driver" => mount.volume_driver = value,
            "volume-label" => mount.volume_labels.extend([key_value(&value)?]),
            "volume-opt" => mount.volume_options.extend([key_value(&value)?]),
            "bind-propagation" => mount.bind_propagation = value.to_lowercase(),
            "tmpfs-size" => {
                mount.tmpfs_size_bytes = human::parse_size(&value)
                    .map_err(|_| format!("invalid value for {key}: {value}"))?;
            }
            "tmpfs-mode" => {
                mount.tmpfs_mode = u32::from_str_radix(&value, 8)
                    .map_err(|_| format!("invalid value for {key}: {value}"))?;
            }
            _ => return Err(format!("unexpected key '{key}' in '{field}'")),
        }
    }
    if mount.target.is_empty() {
        return Err("target is required".to_owned());
    }
    if mount.r#type() == MountType::Bind && mount.source.is_empty() {
        return Err("source is required when specifying a bind mount".to_owned());
    }
    let of_bind = mount.create_source
        || !mount.bind_recursive.is_empty()
        || !mount.bind_propagation.is_empty();
    if mount.r#type() != MountType::Bind && of_bind {
        return Err("bind options are only for mounts of type bind".to_owned());
    }
    let of_volume = mount.no_copy
        || !mount.sub_path.is_empty()
        || !mount.volume_driver.is_empty()
        || !mount.volume_labels.is_empty()
        || !mount.volume_options.is_empty();
    if mount.r#type() != MountType::Volume && of_volume {
        return Err("volume options are only for mounts of type volume".to_owned());
    }
    if mount.r#type() != MountType::Tmpfs && (mount.tmpfs_size_bytes != 0 || mount.tmpfs_mode != 0)
    {
        return Err("tmpfs options are only for mounts of type tmpfs".to_owned());
    }
    Ok(mount)
}

fn truth(key: &str, value: &str) -> Result<bool, String> {
    match value {
        "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(format!("invalid value for {key}: {value}")),
    }
}

/// Parses "published=8080,target=80,protocol=tcp,mode=host" or the short form "8080:80/tcp".
pub fn publish(text: &str) -> Result<Vec<PortConfig>, String> {
    if text.contains('=') {
        Ok(vec![publish_long(text)?])
    } else {
        publish_short(text)
    }
}

fn port(text: &str, whole: &str) -> Result<u32, String> {
    text.parse::<u16>()
        .map(u32::from)
        .map_err(|_| match text.parse::<Ipv4Addr>() {
            Ok(_) => {
                format!("{whole:?} has no published port after the address {text}: write it as {text}:8080:80")
            }
            Err(_) => {
                format!("invalid port {text:?} in {whole:?}: it must be a number from 1 to 65535")
            }
        })
}

fn protocol(text: &str) -> Result<PortProtocol, String> {
    match text.to_lowercase().as_str() {
        "tcp" => Ok(PortProtocol::Tcp),
        "udp" => Ok(PortProtocol::Udp),
        "sctp" => Ok(PortProtocol::Sctp),
        other => Err(format!(
            "invalid protocol value {other}: must be \"tcp\" or \"udp\""
        )),
    }
}

/// Splits "ADDRESS:PORT". The address is optional: an IP address ("127.0.0.1:5432"), or a node
/// label that holds one ("node.labels.public:5432").
fn at_address(text: &str) -> (&str, &str) {
    let (address, port) = text.rsplit_once(':').unwrap_or(("", text));
    let bare = address.strip_prefix('[').and_then(|a| a.strip_suffix(']'));
    (bare.unwrap_or(address), port)
}

fn publish_long(text: &str) -> Result<PortConfig, String> {
    let mut config = PortConfig::default();
    for field in text.split(',') {
        let (key, value) = field
            .split_once('=')
            .filter(|(_, value)| !value.is_empty())
            .ok_or_else(|| format!("invalid field: {field}"))?;
        match key.trim().to_lowercase().as_str() {
            "protocol" => config.protocol = protocol(value)?.into(),
            "mode" => {
                config.publish_mode = match value {
                    "host" => PublishMode::Host,
                    "ingress" => PublishMode::Ingress,
                    _ => return Err(format!("invalid publish mode value ({value}): must be either \"ingress\" or \"host\"")),
                }
                .into();
            }
            "target" => config.target_port = port(value, text)?,
            "published" => {
                let (address, number) = at_address(value);
                address.clone_into(&mut config.address);
                config.published_port = port(number, text)?;
            }
            "name" => config.name = value.to_owned(),
            other => {
                return Err(format!(
                    "invalid field key: {other}: must be published, target, protocol, mode or name"
                ));
            }
        }
    }
    if config.target_port == 0 {
        return Err(format!("missing mandatory field \"target\" in {text:?}"));
    }
    Ok(config)
}

fn publish_short(text: &str) -> Result<Vec<PortConfig>, String> {
    let (ports, kind) = text.split_once('/').unwrap_or((text, "tcp"));
    let kind = protocol(kind)?;
    let (address, published, target) = match ports.rsplit_once(':') {
        Some((published, target)) => {
            let (address, published) = at_address(published);
            // "127.0.0.1::80" lets the published port be assigned automatically.
            let published = match published {
                "" if !address.is_empty() => None,
                published => Some(range(published, text)?),
            };
            (address, published, range(target, text)?)
        }
        None => ("", None, range(ports, text)?),
    };
    if target.as_slice() == [0] {
        return Err(format!(
            "invalid port 0 in {text:?}: a container listens on 1 to 65535"
        ));
    }
    // Several published ports may map to one target port.
    let several = published.as_ref().map_or(0, ExactSizeIterator::len);
    let target = match (target.len(), several) {
        (1, 2..) => vec![target.as_slice()[0]; several].into_iter(),
        _ => target,
    };
    if let Some(published) = &published
        && published.len() != target.len()
    {
        return Err(format!(
            "invalid ranges specified for container and host ports: {text}"
        ));
    }
    Ok(target
        .enumerate()
        .map(|(position, target_port)| PortConfig {
            protocol: kind.into(),
            target_port,
            published_port: published
                .clone()
                .and_then(|mut range| range.nth(position))
                .unwrap_or(0),
            publish_mode: PublishMode::Ingress.into(),
            address: address.to_owned(),
            ..PortConfig::default()
        })
        .collect())
}

/// Parses a port ("80") or a port range ("80-90").
fn range(text: &str, whole: &str) -> Result<std::vec::IntoIter<u32>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (port(first, whole)?, port(last, whole)?);
    // Port 0 means "any port", so it is valid alone but cannot start a range.
    if first > last || last - first >= RANGE_MAX || (first == 0 && last > 0) {
        return Err(format!("invalid range {text} in {whole:?}"));
    }
    Ok((first..=last).collect::<Vec<_>>().into_iter())
}

/// Splits a command line as a shell does: spaces, quotes, backslashes.
pub fn words(text: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        match (quote, next) {
            (Some(open), _) if next == open => quote = None,
            (None, '\'' | '"') => {
                quote = Some(next);
                word.get_or_insert_default();
            }
            (None | Some('"'), '\\') => {
                let escaped = chars.next().ok_or("EOF found after escape character")?;
                word.get_or_insert_default().push(escaped);
            }
            (None, space) if space.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(next),
        }
    }
    if quote.is_some() {
        return Err("EOF found when expecting closing quote".to_owned());
    }
    words.extend(word);
    Ok(words)
}

#[cfg(test)]
mod tests;
