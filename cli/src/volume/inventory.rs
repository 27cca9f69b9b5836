//! The cluster's records of volumes, with the nodes and moves that determine their state.

use std::collections::BTreeMap;

use swarm_proto::all_pages;
use swarm_proto::v1::{
    ClusterVolume, DataCopy, ListMovesRequest, ListNodesRequest, ListVolumesRequest, Node,
    VolumeBinding, VolumeMove,
};
use swarm_proto::volume_state::VolumeState;
pub use swarm_restore::refers_to_node;
use tonic::Code;

use crate::daemon::Daemon;
use crate::failure::Result;

/// Maximum number of slots that [`slot_names`] lists.
const SLOTS_SHOWN: usize = 3;

/// A selection of the cluster's volumes, with all nodes and active moves.
#[derive(Debug, Default)]
pub struct Inventory {
    pub volumes: Vec<ClusterVolume>,
    /// The standbys and superseded copies that no record lists.
    pub unlisted: Vec<DataCopy>,
    /// By ID.
    pub nodes: BTreeMap<String, Node>,
    pub moves: Vec<VolumeMove>,
}

impl Inventory {
    /// Fetches the volumes that match `request`.
    pub async fn fetch(daemon: &Daemon, request: ListVolumesRequest) -> Result<Self> {
        let (volumes, unlisted) = volumes_and_copies(daemon, request).await?;
        Ok(Self {
            volumes,
            unlisted,
            nodes: nodes(daemon).await?,
            moves: match active_moves(daemon).await {
                // A user who may list volumes but not moves still gets the other states.
                Err(failure) if failure.has_code(Code::PermissionDenied) => Vec::new(),
                moves => moves?,
            },
        })
    }

    /// Returns the active move of the volume.
    pub fn move_of(&self, volume: &ClusterVolume) -> Option<&VolumeMove> {
        self.moves.iter().find(|moving| moving.includes(&volume.id))
    }

    /// Returns the state of the volume's authoritative copy.
    pub fn state(&self, volume: &ClusterVolume) -> VolumeState {
        let node = self.nodes.get(&volume.node_id);
        volume.state(node, self.move_of(volume).is_some())
    }

    /// Like [`Self::state`], as text that names the target of a move.
    pub fn state_text(&self, volume: &ClusterVolume) -> String {
        match (self.state(volume), self.move_of(volume)) {
            (VolumeState::Moving, Some(moving)) => {
                format!("moving to {}", hostname(&self.nodes, &moving.target))
            }
            (state, _) => state.word().to_owned(),
        }
    }
}

/// Fetches all pages of the volumes that match `request`.
pub async fn volumes(daemon: &Daemon, request: ListVolumesRequest) -> Result<Vec<ClusterVolume>> {
    Ok(volumes_and_copies(daemon, request).await?.0)
}

async fn volumes_and_copies(
    daemon: &Daemon,
    request: ListVolumesRequest,
) -> Result<(Vec<ClusterVolume>, Vec<DataCopy>)> {
    let pages = all_pages!(daemon.volume_control(), list_volumes, request).await;
    let (mut volumes, mut copies) = (Vec::new(), Vec::new());
    for page in pages? {
        volumes.extend(page.volumes);
        copies.extend(page.copies);
    }
    Ok((volumes, copies))
}

/// Fetches the standbys and superseded copies that match `request`, and that no record lists.
pub async fn unlisted_copies(
    daemon: &Daemon,
    request: ListVolumesRequest,
) -> Result<Vec<DataCopy>> {
    let first = daemon.volume_control().list_volumes(request).await;
    Ok(first?.into_inner().copies)
}

/// Returns the request for the volumes with this name, or with this ID or prefix of an ID.
pub fn named(reference: &str) -> ListVolumesRequest {
    ListVolumesRequest {
        r#ref: reference.to_owned(),
        ..ListVolumesRequest::default()
    }
}

/// Returns the request for the volumes of one node.
pub fn on_node(node: &str) -> ListVolumesRequest {
    ListVolumesRequest {
        node: node.to_owned(),
        ..ListVolumesRequest::default()
    }
}

/// Fetches the moves that have not ended.
pub async fn active_moves(daemon: &Daemon) -> Result<Vec<VolumeMove>> {
    let listed = daemon.volume_moves().list_moves(ListMovesRequest {}).await;
    let mut moves = listed?.into_inner().moves;
    moves.retain(VolumeMove::is_active);
    Ok(moves)
}

/// Fetches all nodes, by ID.
pub async fn nodes(daemon: &Daemon) -> Result<BTreeMap<String, Node>> {
    let nodes = daemon.nodes(ListNodesRequest::default()).await?.into_iter();
    Ok(nodes.map(|node| (node.id.clone(), node)).collect())
}

/// Returns a node's hostname, or its ID if the node has been removed.
pub fn hostname<'a>(nodes: &'a BTreeMap<String, Node>, id: &'a str) -> &'a str {
    nodes.get(id).map_or(id, Node::hostname)
}

/// Replaces "self" with the ID of the node that the CLI is connected to. `None` becomes empty.
pub async fn node_reference(daemon: &Daemon, given: Option<String>) -> Result<String> {
    match given.as_deref() {
        Some("self") => Ok(daemon.info().await?.node_id),
        _ => Ok(given.unwrap_or_default()),
    }
}

/// Lists the first few slots: "db.1, db.2, db.3 and 4 more".
pub fn slot_names(bindings: &[VolumeBinding]) -> String {
    slot_list(bindings, VolumeBinding::slot_name)
}

/// Like [`slot_names`], with `describe` producing the text for each slot.
pub fn slot_list(
    bindings: &[VolumeBinding],
    describe: impl Fn(&VolumeBinding) -> String,
) -> String {
    let names: Vec<String> = bindings.iter().take(SLOTS_SHOWN).map(describe).collect();
    match bindings.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

#[cfg(test)]
pub mod tests {
    use swarm_proto::v1::{MovedVolume, NodeDescription, NodeState, NodeStatus, VolumeDetails};

    use super::*;

    /// Builds a volume on `host` to which slot 1 of the service "db" returns.
    pub fn volume(name: &str, host: &str) -> ClusterVolume {
        ClusterVolume {
            id: format!("{name}-{host}"),
            node_id: format!("id-{host}"),
            hostname: host.to_owned(),
            details: Some(VolumeDetails {
                name: name.to_owned(),
                driver: "local".to_owned(),
                in_use: true,
                ..VolumeDetails::default()
            }),
            bindings: vec![VolumeBinding {
                service_name: "db".to_owned(),
                slot: 1,
                ..VolumeBinding::default()
            }],
            ..ClusterVolume::default()
        }
    }

    /// Builds an inventory in which h1 and h2 are ready and h3 is down.
    pub fn inventory(volumes: Vec<ClusterVolume>) -> Inventory {
        let states = [NodeState::Ready, NodeState::Ready, NodeState::Down];
        let nodes = (1..).zip(states).map(|(number, state)| Node {
            id: format!("id-h{number}"),
            description: Some(NodeDescription {
                hostname: format!("h{number}"),
                ..NodeDescription::default()
            }),
            status: Some(NodeStatus {
                state: state.into(),
                ..NodeStatus::default()
            }),
            ..Node::default()
        });
        Inventory {
            volumes,
            nodes: nodes.map(|node| (node.id.clone(), node)).collect(),
            ..Inventory::default()
        }
    }

    /// Builds a move of `volume` to h2 that is still copying.
    pub fn moving(volume: &ClusterVolume) -> VolumeMove {
        VolumeMove {
            id: "m".to_owned(),
            volumes: vec![MovedVolume {
                id: volume.id.clone(),
                name: volume.name().to_owned(),
            }],
            source: volume.node_id.clone(),
            target: "id-h2".to_owned(),
            ..VolumeMove::default()
        }
    }

    #[test]
    fn the_state_follows_from_the_record_its_node_and_its_move() {
        let mut all = inventory(Vec::new());
        all.moves.push(moving(&volume("logs", "h1")));
        let state = |volume: &ClusterVolume| all.state_text(volume);
        assert_eq!(state(&volume("logs", "h1")), "moving to h2");
        assert_eq!(state(&volume("data", "h3")), "node down");
        assert_eq!(state(&volume("data", "h4")), "node removed");
        let mut data = volume("data", "h1");
        assert_eq!(state(&data), "in use");
        data.details.get_or_insert_default().in_use = false;
        assert_eq!(state(&data), "unused");
        data.missing = true;
        assert_eq!(state(&data), "missing");
    }
}
