//! The nodes and volumes among which a backup or restore chooses.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_backup::selection::unavailable;
use swarm_proto::v1::{ClusterVolume, GetNodeRequest, InfoResponse, Node, ObjectKind};
use tonic::Code;

use super::inventory;
use crate::daemon::Daemon;
use crate::failure::Result;

/// How long the managers have to say that a name is ambiguous, which is enough for an election.
const AMBIGUITY_TIMEOUT: Duration = Duration::from_secs(5);

/// What the connected node knows. Only a manager knows other nodes and the records of volumes.
#[derive(Default)]
pub struct Locations {
    pub own: InfoResponse,
    pub volumes: Vec<ClusterVolume>,
    /// By ID.
    pub nodes: BTreeMap<String, Node>,
}

impl Locations {
    /// Fetches the nodes, and the volumes with this name; all volumes if it is empty.
    pub async fn fetch(daemon: &Daemon, name: &str) -> Result<Self> {
        let mut known = Self::of_nodes(daemon).await?;
        if known.own.control_available {
            known.volumes = records(daemon, name).await?;
        }
        Ok(known)
    }

    /// Fetches only the nodes.
    pub async fn of_nodes(daemon: &Daemon) -> Result<Self> {
        let mut known = Self::local(daemon).await?;
        if known.own.control_available {
            known.nodes = inventory::nodes(daemon).await?;
        }
        Ok(known)
    }

    /// Like [`Self::fetch`], but needs no quorum if `node` is the connected node.
    pub async fn fetch_for(daemon: &Daemon, name: &str, node: Option<&str>) -> Result<Self> {
        let known = Self::local(daemon).await?;
        if node.is_some_and(|node| known.is_own(node)) {
            Ok(known)
        } else {
            Self::fetch(daemon, name).await
        }
    }

    /// Fetches only what the connected node knows about itself. Needs no quorum.
    pub async fn local(daemon: &Daemon) -> Result<Self> {
        Ok(Self {
            own: daemon.info().await?,
            ..Self::default()
        })
    }

    fn is_own(&self, node: &str) -> bool {
        node == "self" || inventory::refers_to_node(node, &self.own.node_id, &self.own.hostname)
    }

    /// Fails if the managers know several nodes by this name of the connected node. Passes if they
    /// cannot be asked, as on a worker or without a quorum.
    async fn check_unique(&self, daemon: &Daemon, node: &str) -> Result {
        if node == "self" || node == self.own.node_id || !self.own.control_available {
            return Ok(());
        }
        let (mut control, request) = (daemon.control(), GetNodeRequest { r#ref: node.into() });
        match tokio::time::timeout(AMBIGUITY_TIMEOUT, control.get_node(request)).await {
            Ok(Err(status)) if status.code() == Code::InvalidArgument => {
                let cause = status.message();
                Err(format!("{cause}: give the node's ID, which `swarm node ls` shows").into())
            }
            _ => Ok(()),
        }
    }

    /// Returns the ID of the node that the user has named. Fails if the name is ambiguous.
    pub async fn resolve(&self, daemon: &Daemon, node: &str) -> Result<String> {
        if self.is_own(node) {
            self.check_unique(daemon, node).await?;
            return Ok(self.own.node_id.clone());
        }
        if !self.own.control_available {
            return Err(format!(
                "cannot reach node {node}: this node is not a swarm manager; run the command on a manager, or on that node"
            )
            .into());
        }
        let request = GetNodeRequest { r#ref: node.into() };
        Ok(daemon.control().get_node(request).await?.into_inner().id)
    }

    /// Returns the `node_id` of a request for this node: empty for the connected one.
    pub fn address(&self, node_id: &str) -> String {
        if node_id == self.own.node_id {
            String::new()
        } else {
            node_id.to_owned()
        }
    }

    pub fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a ClusterVolume> {
        self.volumes.iter().filter(move |one| one.name() == name)
    }

    /// Returns why the volume cannot be read at present.
    pub fn problem(&self, volume: &ClusterVolume) -> Option<&'static str> {
        unavailable(volume, self.nodes.get(&volume.node_id))
    }
}

/// Fetches the records of the volumes with this name, if there are any.
pub async fn records(daemon: &Daemon, name: &str) -> Result<Vec<ClusterVolume>> {
    match inventory::volumes(daemon, inventory::named(name)).await {
        Err(error) if error.has_code(Code::NotFound) => Ok(Vec::new()),
        listed => listed,
    }
}

/// Lists the nodes of these volumes.
pub fn hostnames(volumes: &[&ClusterVolume]) -> String {
    let names: Vec<&str> = volumes.iter().map(|one| one.hostname.as_str()).collect();
    names.join(", ")
}

/// Waits until the cluster has a record of a volume `name` for which `is_meant` is true.
pub async fn wait_for_record(
    daemon: &Daemon,
    name: &str,
    is_meant: impl Fn(&ClusterVolume) -> bool,
) -> Result {
    let pending = async || {
        let is_recorded = records(daemon, name).await?.iter().any(&is_meant);
        Ok(Vec::from_iter((!is_recorded).then(String::new)))
    };
    daemon
        .follow(&[ObjectKind::ClusterVolume], true, pending)
        .await
}
