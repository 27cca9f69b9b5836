//! A container's attachments to networks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use swarm_proto::v1::ContainerEndpoint;

use crate::common::{ConvertError, reject_if_set};
use crate::serialize::is_default;

/// A container's settings on one network. The engine sets `NetworkID` and all later fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSettings {
    #[serde(rename = "IPAMConfig")]
    pub ipam_config: Option<EndpointIpamConfig>,
    pub links: Option<Vec<String>>,
    pub aliases: Option<Vec<String>>,
    pub mac_address: String,
    pub driver_opts: Option<BTreeMap<String, String>>,
    pub gw_priority: i64,
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    pub gateway: String,
    #[serde(rename = "IPAddress")]
    pub ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    pub ip_prefix_len: u32,
    #[serde(rename = "IPv6Gateway")]
    pub ipv6_gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    pub global_ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    pub global_ipv6_prefix_len: u32,
    #[serde(rename = "DNSNames")]
    pub dns_names: Option<Vec<String>>,
}

/// The static addresses requested for an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointIpamConfig {
    #[serde(rename = "IPv4Address", skip_serializing_if = "is_default")]
    pub ipv4_address: String,
    #[serde(rename = "IPv6Address", skip_serializing_if = "is_default")]
    pub ipv6_address: String,
    #[serde(rename = "LinkLocalIPs", skip_serializing_if = "is_default")]
    pub link_local_ips: Value,
}

/// The endpoints of a new container, by network name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkingConfig {
    pub endpoints_config: BTreeMap<String, EndpointSettings>,
}

/// The body of `docker network connect` and `disconnect`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConnectRequest {
    pub container: String,
    #[serde(skip_serializing_if = "is_default")]
    pub endpoint_config: Option<EndpointSettings>,
    #[serde(skip_serializing_if = "is_default")]
    pub force: bool,
}

impl EndpointSettings {
    /// Converts the endpoint settings that a client requested for the given network to protobuf.
    ///
    /// # Errors
    /// Fails if the settings use an unsupported feature.
    pub fn into_endpoint(self, network: &str) -> Result<ContainerEndpoint, ConvertError> {
        let ipam = self.ipam_config.unwrap_or_default();
        reject_if_set("--link-local-ip", &ipam.link_local_ips)?;
        Ok(ContainerEndpoint {
            network_id: network.to_owned(),
            aliases: self.aliases.unwrap_or_default(),
            wanted_address: ipam.ipv4_address,
            wanted_address6: ipam.ipv6_address,
            wanted_mac: self.mac_address,
            driver_opts: self.driver_opts.unwrap_or_default(),
            gateway_priority: self.gw_priority,
            links: self.links.unwrap_or_default(),
            ..ContainerEndpoint::default()
        })
    }
}
