//! A service's published ports and virtual IPs.

use serde::{Deserialize, Serialize};
use swarm_proto::v1::{self, EndpointMode, PortProtocol, PublishMode};

use super::keyword::parse;
use crate::common::ConvertError;
use crate::serialize::is_default;

/// The ports and addresses that the managers allocated to a service.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Endpoint {
    pub spec: EndpointSpec,
    #[serde(skip_serializing_if = "is_default")]
    pub ports: Vec<PortConfig>,
    #[serde(rename = "VirtualIPs", skip_serializing_if = "is_default")]
    pub virtual_ips: Vec<VirtualIp>,
}

/// A service's address on one network.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct VirtualIp {
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    pub addr: String,
}

impl From<&v1::Endpoint> for Endpoint {
    fn from(endpoint: &v1::Endpoint) -> Self {
        let virtual_ips = endpoint.virtual_ips.iter().map(|vip| VirtualIp {
            network_id: vip.network_id.clone(),
            addr: vip.addr.clone(),
        });
        Self {
            spec: endpoint.spec.as_ref().map(Into::into).unwrap_or_default(),
            ports: endpoint.ports.iter().map(Into::into).collect(),
            virtual_ips: virtual_ips.collect(),
        }
    }
}

impl Endpoint {
    pub(super) fn extended(endpoint: &v1::Endpoint) -> Self {
        Self {
            spec: EndpointSpec::extended(&endpoint.spec.clone().unwrap_or_default()),
            ports: endpoint.ports.iter().map(PortConfig::extended).collect(),
            ..endpoint.into()
        }
    }
}

/// A service's endpoint mode and the ports to publish.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSpec {
    #[serde(skip_serializing_if = "is_default")]
    pub mode: String,
    #[serde(skip_serializing_if = "is_default")]
    pub ports: Vec<PortConfig>,
}

impl From<&v1::EndpointSpec> for EndpointSpec {
    fn from(spec: &v1::EndpointSpec) -> Self {
        Self {
            mode: spec.mode().word().to_owned(),
            ports: spec.ports.iter().map(Into::into).collect(),
        }
    }
}

impl EndpointSpec {
    pub(super) fn extended(spec: &v1::EndpointSpec) -> Self {
        Self {
            ports: spec.ports.iter().map(PortConfig::extended).collect(),
            ..spec.into()
        }
    }
}

impl TryFrom<EndpointSpec> for v1::EndpointSpec {
    type Error = ConvertError;

    fn try_from(spec: EndpointSpec) -> Result<Self, ConvertError> {
        let ports = spec.ports.into_iter().map(TryInto::try_into);
        Ok(Self {
            mode: parse::<EndpointMode>("resolution mode", &spec.mode)?.into(),
            ports: ports.collect::<Result<_, _>>()?,
        })
    }
}

/// A published port.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortConfig {
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    pub protocol: String,
    pub target_port: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub published_port: u32,
    pub publish_mode: String,
    /// Extension: the host address that the port is bound to.
    #[serde(skip_deserializing, skip_serializing_if = "is_default")]
    pub address: String,
}

impl From<&v1::PortConfig> for PortConfig {
    fn from(port: &v1::PortConfig) -> Self {
        Self {
            name: port.name.clone(),
            protocol: port.protocol().word().to_owned(),
            target_port: port.target_port,
            published_port: port.published_port,
            publish_mode: port.publish_mode().word().to_owned(),
            address: String::new(),
        }
    }
}

impl PortConfig {
    pub(super) fn extended(port: &v1::PortConfig) -> Self {
        Self {
            address: port.address.clone(),
            ..port.into()
        }
    }
}

impl TryFrom<PortConfig> for v1::PortConfig {
    type Error = ConvertError;

    fn try_from(port: PortConfig) -> Result<Self, ConvertError> {
        Ok(Self {
            name: port.name,
            protocol: parse::<PortProtocol>("protocol", &port.protocol.to_ascii_lowercase())?
                .into(),
            target_port: port.target_port,
            published_port: port.published_port,
            publish_mode: parse::<PublishMode>("publish mode", &port.publish_mode)?.into(),
            ..Self::default()
        })
    }
}
