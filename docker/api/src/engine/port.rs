//! Published ports.

use serde::{Deserialize, Serialize};
use swarm_proto::keyword::Keyword as _;
use swarm_proto::v1::{PortProtocol, PublishedBinding};

use crate::common::ConvertError;
use crate::ordered_map::OrderedMap;
use crate::serialize::{is_default, non_default};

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

/// A port in a container list. It has a host address and port only while the container runs.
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
    /// Converts a published port. The host address and port are included only if `running` is true.
    #[must_use]
    pub fn new(port: &PublishedBinding, running: bool) -> Self {
        Self {
            ip: running.then(|| host_address(port)),
            private_port: port.target_port,
            public_port: non_default(host_port(port)).filter(|_| running),
            r#type: port.protocol().word().to_owned(),
        }
    }
}

impl From<&PublishedBinding> for PortBinding {
    fn from(port: &PublishedBinding) -> Self {
        Self {
            host_ip: host_address(port),
            host_port: host_port(port).to_string(),
        }
    }
}

impl PortBinding {
    /// Returns a copy of `port` with this binding's host address and host port.
    pub(super) fn publish(
        &self,
        port: &PublishedBinding,
    ) -> Result<PublishedBinding, ConvertError> {
        let host_port: u16 = match self.host_port.as_str() {
            "" => 0,
            text => text.parse().map_err(|_| invalid(text))?,
        };
        Ok(PublishedBinding {
            host_address: self.host_ip.clone(),
            host_port: host_port.into(),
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

/// Returns the bound host port, or the requested one if none is bound.
fn host_port(port: &PublishedBinding) -> u32 {
    match port.bound_port {
        0 => port.host_port,
        bound => bound,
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
