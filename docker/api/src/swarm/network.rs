//! Networks, both swarm-scoped and local.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use swarm_proto::network::option;
use swarm_proto::v1;

use super::endpoint::PortConfig;
use crate::common::ConvertError;
use crate::ordered_map::OrderedMap;
use crate::serialize::{is_default, non_default};
use crate::time::time;

/// A network, as `network inspect` and `network ls` return it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Network {
    pub name: String,
    pub id: String,
    pub created: String,
    pub scope: String,
    pub driver: String,
    #[serde(rename = "EnableIPv4")]
    pub enable_ipv4: bool,
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: bool,
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
    pub internal: bool,
    pub attachable: bool,
    pub ingress: bool,
    pub config_from: ConfigReference,
    pub config_only: bool,
    /// The attached containers by ID.
    pub containers: OrderedMap<NetworkContainer>,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub peers: Vec<Peer>,
    /// The attached services by name; only in verbose output.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub services: Option<BTreeMap<String, NetworkService>>,
    /// Extension: the network policy.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub policy: Option<Policy>,
}

/// A network's address management.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ipam {
    pub driver: String,
    pub options: Option<BTreeMap<String, String>>,
    pub config: Option<Vec<IpamConfig>>,
}

/// One subnet of a network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamConfig {
    #[serde(skip_serializing_if = "is_default")]
    pub subnet: String,
    #[serde(rename = "IPRange", skip_serializing_if = "is_default")]
    pub ip_range: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub auxiliary_addresses: BTreeMap<String, String>,
}

/// The network that another one takes its configuration from.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConfigReference {
    pub network: String,
}

/// A container's endpoint on a network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkContainer {
    pub name: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    pub mac_address: String,
    #[serde(rename = "IPv4Address")]
    pub ipv4_address: String,
    #[serde(rename = "IPv6Address")]
    pub ipv6_address: String,
}

/// A node that has a task on a network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Peer {
    pub name: String,
    #[serde(rename = "IP")]
    pub ip: String,
}

/// A service on a network.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NetworkService {
    #[serde(rename = "VIP")]
    pub vip: String,
    pub ports: Vec<String>,
    #[serde(rename = "LocalLBIndex")]
    pub local_lb_index: u32,
    pub tasks: Vec<NetworkTask>,
    /// Extension: the published ports as structured objects rather than strings.
    #[serde(skip_serializing_if = "is_default")]
    pub port_configs: Vec<PortConfig>,
}

/// A task on a network.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NetworkTask {
    pub name: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    #[serde(rename = "EndpointIP")]
    pub endpoint_ip: String,
    pub info: BTreeMap<&'static str, String>,
}

/// The connections that a network allows.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Policy {
    pub allow: Vec<String>,
}

impl Network {
    /// Returns a local IPv4 network without a name, for use with struct update syntax.
    #[must_use]
    pub fn local() -> Self {
        Self {
            created: time(None),
            scope: "local".to_owned(),
            enable_ipv4: true,
            ..Self::default()
        }
    }

    /// Returns whether the network is swarm-scoped.
    #[must_use]
    pub fn is_swarm_scoped(&self) -> bool {
        self.scope == "swarm"
    }

    /// Converts a swarm-scoped network with its peers and services, for `inspect --verbose`.
    #[must_use]
    pub fn verbose(detail: &v1::NetworkDetail) -> Self {
        let peers = detail.peers.iter().map(|peer| Peer {
            name: peer.hostname.clone(),
            ip: peer.addr.clone(),
        });
        let services = detail
            .services
            .iter()
            .map(|service| (service.name.clone(), service.into()));
        Self {
            peers: peers.collect(),
            services: Some(services.collect()),
            ..Self::from(&detail.network.clone().unwrap_or_default())
        }
    }

    /// Converts a swarm-scoped network, with [extensions](super#extensions).
    #[must_use]
    pub fn extended(network: &v1::Network) -> Self {
        let policy = network.spec.as_ref().and_then(|spec| spec.policy.clone());
        let mut extended = Self {
            policy: policy.map(|policy| Policy {
                allow: policy.allow,
            }),
            ..network.into()
        };
        for subnet in extended.ipam.config.iter_mut().flatten() {
            subnet.gateway.get_or_insert_default();
        }
        // Docker's clients must not see this: Compose refuses a network with options that it has not set.
        if network.is_encrypted() && network.follows_cluster_encryption() {
            let encrypted = option::ENCRYPTED.to_owned();
            extended.options.insert(encrypted, "true".to_owned());
        }
        extended
    }

    /// Like [`Self::verbose`], with [extensions](super#extensions).
    #[must_use]
    pub fn extended_verbose(detail: &v1::NetworkDetail) -> Self {
        let services = detail.services.iter().map(|service| {
            let port_configs = service.ports.iter().map(PortConfig::extended).collect();
            (
                service.name.clone(),
                NetworkService {
                    port_configs,
                    ..service.into()
                },
            )
        });
        Self {
            peers: Self::verbose(detail).peers,
            services: Some(services.collect()),
            ..Self::extended(&detail.network.clone().unwrap_or_default())
        }
    }
}

impl From<&v1::Network> for Network {
    fn from(network: &v1::Network) -> Self {
        let spec = network.spec.clone().unwrap_or_default();
        let v1::Annotations { name, labels } = spec.annotations.unwrap_or_default();
        let mut ipam = Ipam::with_default_driver(Some(subnets(network)));
        if let Some(given) = spec.ipam.filter(|ipam| !ipam.driver.is_empty()) {
            ipam.driver = given.driver;
        }
        Self {
            name,
            id: network.id.clone(),
            created: time(network.meta.and_then(|meta| meta.created_at).as_ref()),
            scope: "swarm".to_owned(),
            driver: spec.driver,
            enable_ipv4: !spec.no_ipv4,
            enable_ipv6: spec.ipv6,
            ipam,
            internal: spec.internal,
            attachable: spec.attachable,
            ingress: spec.ingress,
            options: driver_options(network),
            labels,
            ..Self::default()
        }
    }
}

/// Converts a local network that the agent manages, such as the gateway bridge.
impl From<&v1::LocalNetwork> for Network {
    fn from(network: &v1::LocalNetwork) -> Self {
        let subnets = network.subnets.iter().map(|subnet| IpamConfig {
            subnet: subnet.clone(),
            ..IpamConfig::default()
        });
        Self {
            name: network.name.clone(),
            id: network.id.clone(),
            driver: network.driver.clone(),
            ipam: Ipam::with_default_driver(Some(subnets.collect())),
            internal: network.internal,
            ..Self::local()
        }
    }
}

impl From<&v1::NetworkService> for NetworkService {
    fn from(service: &v1::NetworkService) -> Self {
        let ports = service.ports.iter().map(|port| {
            format!(
                "Target: {}, Publish: {}",
                port.target_port, port.published_port
            )
        });
        let tasks = service.tasks.iter().map(|task| NetworkTask {
            name: task.name.clone(),
            endpoint_id: task.task_id.clone(),
            endpoint_ip: task.addr.clone(),
            info: BTreeMap::from([("Host IP", task.vtep.clone())]),
        });
        Self {
            vip: service.vip.clone(),
            ports: ports.collect(),
            tasks: tasks.collect(),
            ..Self::default()
        }
    }
}

impl Ipam {
    /// Returns the default IPAM driver with the given subnets and no options.
    #[must_use]
    pub fn with_default_driver(config: Option<Vec<IpamConfig>>) -> Self {
        Self {
            driver: "default".to_owned(),
            options: None,
            config,
        }
    }
}

impl From<v1::IpamPool> for IpamConfig {
    fn from(pool: v1::IpamPool) -> Self {
        Self {
            subnet: pool.subnet,
            ip_range: pool.ip_range,
            gateway: non_default(pool.gateway),
            auxiliary_addresses: pool.auxiliary_addresses,
        }
    }
}

impl From<IpamConfig> for v1::IpamPool {
    fn from(config: IpamConfig) -> Self {
        Self {
            subnet: config.subnet,
            ip_range: config.ip_range,
            gateway: config.gateway.unwrap_or_default(),
            auxiliary_addresses: config.auxiliary_addresses,
        }
    }
}

/// Returns a network's allocated subnets.
pub(super) fn subnets(network: &v1::Network) -> Vec<IpamConfig> {
    let pools = network
        .subnets
        .iter()
        .filter_map(|subnet| subnet.pool.clone());
    pools.map(Into::into).collect()
}

/// Returns a network's driver options, with the list of its VNIs unless the options include one.
pub(super) fn driver_options(network: &v1::Network) -> BTreeMap<String, String> {
    let vnis: Vec<_> = network
        .subnets
        .iter()
        .map(|subnet| subnet.vni.to_string())
        .collect();
    let mut options = network.spec.clone().unwrap_or_default().driver_opts;
    let requested = options.entry(option::VXLAN_IDS.to_owned());
    requested.or_insert_with(|| vnis.join(","));
    options
}

/// The request body of `network create`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateNetwork {
    pub name: String,
    pub driver: String,
    pub scope: String,
    #[serde(rename = "EnableIPv4")]
    pub enable_ipv4: Option<bool>,
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: Option<bool>,
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
    pub internal: bool,
    pub attachable: bool,
    pub ingress: bool,
    pub config_only: bool,
    pub config_from: ConfigReference,
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
}

/// The response to `network create`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkCreated {
    pub id: String,
    pub warning: String,
}

/// The response to `network prune`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworksPruned {
    pub networks_deleted: Option<Vec<String>>,
}

impl From<Vec<String>> for NetworksPruned {
    fn from(names: Vec<String>) -> Self {
        Self {
            networks_deleted: non_default(names),
        }
    }
}

impl CreateNetwork {
    /// Validates the request for a network with the given scope, and converts it to a spec.
    ///
    /// # Errors
    /// Fails if the request names another scope or an unsupported feature.
    pub fn into_spec(self, scope: &str) -> Result<v1::NetworkSpec, ConvertError> {
        let unsupported = |what: &str| Err(ConvertError::unsupported(what));
        if self.config_only || !self.config_from.network.is_empty() {
            return unsupported(
                "a configuration-only network (pass --subnet and -o parent to the macvlan network itself: the cluster allocates its addresses)",
            );
        }
        let ipv6 = self.enable_ipv6 == Some(true);
        let no_ipv4 = self.enable_ipv4 == Some(false);
        if scope != "swarm" && (ipv6 || no_ipv4) {
            return unsupported("IPv6 on a node-local bridge (swarm-scoped networks support it)");
        }
        // The default IPAM driver takes no options. A local bridge accepts IPAM options anyway, and
        // stores them only to show them in `inspect`.
        let has_options = self.ipam.options.is_some_and(|options| !options.is_empty());
        if !matches!(self.ipam.driver.as_str(), "" | "default") || (scope == "swarm" && has_options)
        {
            return unsupported("a custom IPAM driver or IPAM option");
        }
        if !self.scope.is_empty() && self.scope != scope {
            return Err(ConvertError::invalid(format!(
                "a network with driver {:?} must have scope {scope}, not {:?}",
                self.driver, self.scope
            )));
        }
        Ok(v1::NetworkSpec {
            annotations: Some(v1::Annotations {
                name: self.name,
                labels: self.labels,
            }),
            driver: self.driver,
            driver_opts: self.options,
            internal: self.internal,
            attachable: self.attachable,
            ipam: Some(v1::IpamOptions {
                driver: self.ipam.driver,
                configs: self
                    .ipam
                    .config
                    .into_iter()
                    .flatten()
                    .map(Into::into)
                    .collect(),
            }),
            ingress: self.ingress,
            ipv6,
            no_ipv4,
            policy: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::common::read;

    #[test]
    fn unsupported_overlay_options_are_rejected() {
        let spec = |body: Value| read::<CreateNetwork>(body).unwrap().into_spec("swarm");
        let refused = |body: Value| spec(body).unwrap_err().to_string();
        assert!(refused(json!({"IPAM": {"Driver": "mine"}})).contains("IPAM"));
        assert!(refused(json!({"ConfigOnly": true})).contains("configuration"));
        // As the docker CLI sends it.
        let body = json!({"Driver": "overlay", "Scope": "", "IPAM": {"Driver": "default", "Options": {},
                "Config": [{"Subnet": "10.50.0.0/16"}]}, "ConfigFrom": null, "Options": {}, "Name": "n"});
        assert_eq!(
            spec(body).unwrap().ipam.unwrap().configs[0].subnet,
            "10.50.0.0/16"
        );
    }
}
