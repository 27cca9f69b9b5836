//! Parses `--publish` and `--expose`.

use std::net::Ipv4Addr;

use swarm_proto::keyword::Keyword as _;
use swarm_proto::v1::{PortConfig, PortProtocol, PublishMode};

use super::csv;
use super::keyword::choices;

/// Maximum number of ports in one range, which is also the most that a service can publish.
const RANGE_MAX: u32 = 1024;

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
                format!("invalid port {text:?} in {whole:?}: must be a number from 1 to 65535")
            }
        })
}

/// Parses a protocol name, ignoring case.
pub fn protocol(text: &str) -> Result<PortProtocol, String> {
    let word = text.to_lowercase();
    PortProtocol::from_word(&word).ok_or_else(|| {
        format!(
            "invalid protocol value {word}: must be {}",
            choices(PortProtocol::WORDS)
        )
    })
}

fn publish_mode(text: &str) -> Result<PublishMode, String> {
    PublishMode::from_word(text).ok_or_else(|| {
        format!(
            "invalid publish mode value ({text}): must be either {}",
            choices(PublishMode::WORDS)
        )
    })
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
    for field in &csv::fields(text)? {
        let (key, value) = field
            .split_once('=')
            .filter(|(_, value)| !value.is_empty())
            .ok_or_else(|| format!("invalid field: {field}"))?;
        match key.trim().to_lowercase().as_str() {
            "protocol" => config.protocol = protocol(value)?.into(),
            "mode" => config.publish_mode = publish_mode(value)?.into(),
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
    let kind = protocol(if kind.is_empty() { "tcp" } else { kind })?;
    let (address, published, target) = match ports.rsplit_once(':') {
        Some((published, target)) => {
            let (address, published) = at_address(published);
            // An empty published port, as in "127.0.0.1::80" or ":80", is assigned automatically.
            let published = match published {
                "" => None,
                published => Some(range(published, text)?),
            };
            (address, published, range(target, text)?)
        }
        None => ("", None, range(ports, text)?),
    };
    if target.as_slice() == [0] {
        return Err(format!(
            "invalid port 0 in {text:?}: the container port must be from 1 to 65535"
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
    if first > last || (first == 0 && last > 0) {
        return Err(format!(
            "invalid range {text} in {whole:?}: expected an ascending range, starting at 1 or above"
        ));
    }
    if last - first >= RANGE_MAX {
        return Err(format!(
            "the range {text} has {} ports, more than the limit of {RANGE_MAX} published ports: use the network host for more",
            last - first + 1
        ));
    }
    Ok((first..=last).collect::<Vec<_>>().into_iter())
}
