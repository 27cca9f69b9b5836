//! Published ports.

use serde::{Deserialize, Serialize};
use swarm_proto::keyword::Keyword as _;
use swarm_proto::v1::{PortProtocol, PublishedBinding};

use crate::common::ConvertError;
use crate::ordered_map::OrderedMap;
use crate::serialize::is_default;

/// The host address of a port that is published on all interfaces.
pub const ANY_ADDRESS: &str = "0.0.0.0";

/// Bindings by container port, such as "80/tcp". A port that is only exposed has `None`.
pub type PortMap = OrderedMap<Option<Vec<PortBinding>>>;

/// The host address and port of a published port. An empty string lets the engine choose.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortBinding {
    pub host_ip: String,
    pub host_port: String,
}

/// A port in a container list. It has a host address and port only if it is published.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Port {
    #[serde(rename = "IP", skip_serializing_if = "is_default")]
    pub ip: Option<String>,
    pub private_port: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub public_port: Option<u32>,
    pub r#type: String,
}

impl Port {
    /// Converts a port that is only exposed, such as "80/tcp". Returns `None` if it is invalid.
    #[must_use]
    pub fn exposed(text: &str) -> Option<Self> {
        let port = parse(text).ok()?;
        Some(Self {
            ip: None,
            public_port: None,
            ..Self::from(&port)
        })
    }
}

impl From<&PublishedBinding> for Port {
    fn from(port: &PublishedBinding) -> Self {
        Self {
            ip: Some(host_address(port)),
            private_port: port.target_port,
            public_port: Some(port.bound_port),
            r#type: port.protocol().word().to_owned(),
        }
    }
}

impl From<&PublishedBinding> for PortBinding {
    fn from(port: &PublishedBinding) -> Self {
        Self {
            host_ip: host_address(port),
            host_port: port.bound_port.to_string(),
        }
    }
}

impl PortBinding {
    /// Returns a copy of `port` with this binding's host address and host port, which may be a
    /// range such as "8000-8010".
    pub(super) fn publish(
        &self,
        port: &PublishedBinding,
    ) -> Result<PublishedBinding, ConvertError> {
        let text = self.host_port.as_str();
        let number = |part: &str| part.parse::<u16>().map_err(|_| invalid(text));
        let (first, last) = match text.split_once('-') {
            _ if text.is_empty() => (0, 0),
            Some((first, last)) => (number(first)?, number(last)?),
            None => (number(text)?, number(text)?),
        };
        if last < first {
            return Err(invalid(text));
        }
        Ok(PublishedBinding {
            host_address: self.host_ip.clone(),
            host_port: first.into(),
            host_port_end: if last == first { 0 } else { last.into() },
            ..port.clone()
        })
    }
}

fn host_address(port: &PublishedBinding) -> String {
    match port.host_address.as_str() {
        "" => ANY_ADDRESS.to_owned(),
        address => address.to_owned(),
    }
}

/// Parses a container port such as "80/tcp". The protocol defaults to TCP.
pub(super) fn parse(text: &str) -> Result<PublishedBinding, ConvertError> {
    let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = PortProtocol::from_word(&protocol.to_ascii_lowercase());
    let protocol = protocol.ok_or_else(|| invalid(text))?;
    let number: u16 = number.parse().map_err(|_| invalid(text))?;
    Ok(PublishedBinding {
        target_port: number.into(),
        protocol: protocol.into(),
        ..PublishedBinding::default()
    })
}

fn invalid(text: &str) -> ConvertError {
    ConvertError::Invalid(format!("invalid port specification: {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_port_is_a_number_or_a_range() {
        let publish = |text: &str| {
            let binding = PortBinding {
                host_port: text.to_owned(),
                ..PortBinding::default()
            };
            let port = binding.publish(&PublishedBinding::default());
            port.ok().map(|port| (port.host_port, port.host_port_end))
        };
        assert_eq!(publish(""), Some((0, 0)));
        assert_eq!(publish("80"), Some((80, 0)));
        assert_eq!(publish("80-80"), Some((80, 0)));
        assert_eq!(publish("8000-8010"), Some((8000, 8010)));
        for bad in ["90-80", "80-", "-1", "1-70000", "1-2-3"] {
            assert_eq!(publish(bad), None, "{bad}");
        }
    }
}
