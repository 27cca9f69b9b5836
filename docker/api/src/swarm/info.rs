//! The `Swarm` section of `docker info`.

use serde::Serialize;
use swarm_proto::v1;

use super::cluster::Cluster;
use crate::serialize::non_default;
use crate::time::time;

/// A node's swarm membership.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SwarmInfo {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub node_addr: String,
    pub local_node_state: &'static str,
    pub control_available: bool,
    pub error: String,
    pub remote_managers: Option<Vec<RemoteManager>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managers: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterInfo>,
    #[serde(flatten)]
    pub extensions: Option<InfoExtensions>,
}

/// A manager that the node knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct RemoteManager {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub addr: String,
}

/// What a node knows about its cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub enum ClusterInfo {
    Full(Box<Cluster>),
    /// Only the cluster ID, which is all that a worker knows. Not part of Docker's API.
    Id {
        #[serde(rename = "ID")]
        id: String,
    },
}

/// The fields of [`SwarmInfo`] that Docker lacks.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct InfoExtensions {
    /// `NodeAddr` with its port.
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub feature_level: u32,
    pub certificate_expires: Option<String>,
}

impl SwarmInfo {
    /// Converts a node's information. `nodes` and `cluster` are available only on a manager.
    /// `nodes` is used to look up the IDs of the remote managers.
    #[must_use]
    pub fn new(info: &v1::InfoResponse, nodes: &[v1::Node], cluster: Option<&v1::Cluster>) -> Self {
        let address = info.advertise_addr.rsplit_once(':');
        let managers = info.managers.iter().map(|addr| {
            let node = nodes.iter().find(|node| {
                node.manager_status
                    .as_ref()
                    .is_some_and(|status| status.addr == *addr)
            });
            RemoteManager {
                node_id: node.map(|node| node.id.clone()).unwrap_or_default(),
                addr: addr.clone(),
            }
        });
        Self {
            node_id: info.node_id.clone(),
            node_addr: address
                .map_or("", |(host, _)| host.trim_matches(['[', ']']))
                .to_owned(),
            local_node_state: info.state().word(),
            control_available: info.control_available,
            error: info.error.clone(),
            remote_managers: (!info.managers.is_empty()).then(|| managers.collect()),
            nodes: non_default(info.node_count),
            managers: non_default(info.manager_count),
            cluster: cluster.map(|cluster| ClusterInfo::Full(Box::new(cluster.into()))),
            extensions: None,
        }
    }

    /// Like [`Self::new`], with [extensions](super#extensions).
    #[must_use]
    pub fn extended(
        info: &v1::InfoResponse,
        nodes: &[v1::Node],
        cluster: Option<&v1::Cluster>,
    ) -> Self {
        let mut extended = Self {
            nodes: Some(info.node_count),
            managers: Some(info.manager_count),
            extensions: Some(InfoExtensions {
                advertise_addr: info.advertise_addr.clone(),
                data_path_addr: info.data_path_addr.clone(),
                feature_level: info.feature_level,
                certificate_expires: info.certificate_expires.map(|at| time(Some(&at))),
            }),
            ..Self::new(info, nodes, cluster)
        };
        extended.cluster.get_or_insert_with(|| ClusterInfo::Id {
            id: info.cluster_id.clone(),
        });
        extended
    }
}
