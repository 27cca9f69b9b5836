//! Nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use swarm_proto::v1::{self, NodeAvailability, NodeRole};
use swarm_text::escape;

use super::keyword::required;
use super::meta::Meta;
use super::resources::Resources;
use super::task_spec::Platform;
use super::tls::TlsInfo;
use crate::common::{ConvertError, log_drivers};
use crate::serialize::{is_default, non_default};

/// A node.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Node {
    #[serde(flatten)]
    pub meta: Meta,
    pub spec: NodeSpec,
    pub description: NodeDescription,
    pub status: NodeStatus,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manager_status: Option<ManagerStatus>,
}

/// The settings of a node that a user can change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeSpec {
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub role: String,
    pub availability: String,
}

/// What a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeDescription {
    pub hostname: String,
    pub platform: Platform,
    pub resources: Resources,
    pub engine: EngineDescription,
    #[serde(rename = "TLSInfo")]
    pub tls_info: TlsInfo,
    /// Extension: the address for VXLAN traffic.
    #[serde(skip_serializing_if = "is_default")]
    pub data_path_addr: String,
    /// Extension: the ports that other programs listen on, such as "8080/tcp: nginx (812)".
    #[serde(skip_serializing_if = "is_default")]
    pub taken_ports: Vec<String>,
}

/// A node's engine.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct EngineDescription {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine_version: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    pub plugins: Vec<Plugin>,
}

/// A built-in log, network or volume driver.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Plugin {
    pub r#type: &'static str,
    pub name: &'static str,
}

/// A node's state, as the managers see it.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeStatus {
    pub state: &'static str,
    #[serde(skip_serializing_if = "is_default")]
    pub message: String,
    pub addr: String,
}

/// A manager's state in the Raft group.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ManagerStatus {
    #[serde(skip_serializing_if = "is_default")]
    pub leader: bool,
    pub reachability: &'static str,
    pub addr: String,
}

impl Node {
    /// Converts a node. `TLSInfo` is left empty if `root_ca` is `None`.
    #[must_use]
    pub fn new(node: &v1::Node, root_ca: Option<&v1::RootCa>) -> Self {
        let description = node.description.clone().unwrap_or_default();
        let status = node.status.clone().unwrap_or_default();
        let [issuer, trusted] = node.roots();
        Self {
            meta: Meta::new(&node.id, node.meta.as_ref()),
            spec: node.spec.clone().unwrap_or_default().into(),
            description: NodeDescription {
                hostname: description.hostname,
                platform: description.platform.unwrap_or_default().into(),
                resources: description.resources.unwrap_or_default().into(),
                engine: EngineDescription {
                    engine_version: non_default(description.engine_version),
                    labels: description.engine_labels,
                    plugins: plugins(),
                },
                tls_info: root_ca
                    .map(|ca| TlsInfo::new(ca, issuer, trusted))
                    .unwrap_or_default(),
                ..NodeDescription::default()
            },
            status: NodeStatus {
                state: status.state().word(),
                message: escape(&status.message).into_owned(),
                addr: status.addr,
            },
            manager_status: node.manager_status.as_ref().map(|manager| ManagerStatus {
                leader: manager.leader,
                reachability: manager.reachability().word(),
                addr: manager.addr.clone(),
            }),
        }
    }

    /// Like [`Self::new`], with [extensions](super#extensions).
    #[must_use]
    pub fn extended(node: &v1::Node, root_ca: Option<&v1::RootCa>) -> Self {
        let mut extended = Self::new(node, root_ca);
        let description = &mut extended.description;
        description.engine.engine_version.get_or_insert_default();
        if let Some(reported) = &node.description {
            description
                .data_path_addr
                .clone_from(&reported.data_path_addr);
            description.taken_ports = reported.taken_ports.iter().map(taken_port).collect();
        }
        extended
    }
}

fn taken_port(taken: &v1::TakenPort) -> String {
    let port = format!(
        "{}/{}: {}",
        taken.port,
        taken.protocol().word(),
        taken.program
    );
    match taken.address.as_str() {
        "" => port,
        address => format!("{address}:{port}"),
    }
}

fn plugins() -> Vec<Plugin> {
    let log_drivers = log_drivers();
    let kinds: [(_, &[_]); 3] = [
        ("Log", &log_drivers),
        ("Network", &["bridge", "host", "null", "overlay"]),
        ("Volume", &["local"]),
    ];
    let plugins = kinds
        .into_iter()
        .flat_map(|(r#type, names)| names.iter().map(move |name| Plugin { r#type, name }));
    plugins.collect()
}

impl From<v1::NodeSpec> for NodeSpec {
    fn from(spec: v1::NodeSpec) -> Self {
        let role = spec.desired_role().word().to_owned();
        let availability = spec.availability().word().to_owned();
        let v1::Annotations { name, labels } = spec.annotations.unwrap_or_default();
        Self {
            name,
            labels,
            role,
            availability,
        }
    }
}

impl TryFrom<NodeSpec> for v1::NodeSpec {
    type Error = ConvertError;

    fn try_from(spec: NodeSpec) -> Result<Self, ConvertError> {
        Ok(Self {
            annotations: Some(v1::Annotations {
                name: spec.name,
                labels: spec.labels,
            }),
            desired_role: required::<NodeRole>("Role", &spec.role)?.into(),
            availability: required::<NodeAvailability>("Availability", &spec.availability)?.into(),
            ..Self::default()
        })
    }
}

/// Parses the availability with which a node joins. An empty string means active.
///
/// # Errors
/// Fails unless the name is "active", "pause" or "drain", in any case.
pub fn initial_availability(name: &str) -> Result<NodeAvailability, ConvertError> {
    match name {
        "" => Ok(NodeAvailability::Active),
        name => required("Availability", name),
    }
}
