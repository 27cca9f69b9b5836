//! Store actions for volume records, and queries about a record's node and owners.

use prost::Message as _;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{ClusterVolume, Node, Rights, StoreAction, VolumeAccess};
use swarm_store::State;

/// Maximum size of one transaction in bytes, unless a single action is larger.
const BATCH_BYTES: usize = 256 << 10;

/// The message of a move that has failed because it was active in a recovered state.
/// It serves as a code in stored data, and must not be reworded.
pub(crate) const MOVE_CUT_OFF: &str = "the cluster was recovered or restored: start the move again";

/// Returns the action that stores `new`, or `None` if the state already has it. An update is
/// conditional on the version in `new`.
pub(crate) fn save(state: &State, new: ClusterVolume) -> Option<StoreAction> {
    let action = match state.volume(&new.id) {
        Some(old) if **old == new => return None,
        Some(_) => Action::Update(new.into()),
        None => Action::Create(new.into()),
    };
    Some(action.into())
}

/// Splits independent actions into transactions of bounded size, keeping their order.
pub(super) fn batches(actions: impl IntoIterator<Item = StoreAction>) -> Vec<Vec<StoreAction>> {
    let mut batches: Vec<Vec<StoreAction>> = Vec::new();
    let mut size = 0;
    for action in actions {
        let length = action.encoded_len();
        size += length;
        match batches.last_mut() {
            Some(last) if size <= BATCH_BYTES => last.push(action),
            _ => {
                batches.push(vec![action]);
                size = length;
            }
        }
    }
    batches
}

/// Whether the node is a member of the cluster and Ready.
pub(crate) fn is_ready(state: &State, node_id: &str) -> bool {
    state.node(node_id).is_some_and(|node| node.is_ready())
}

/// Whether a Ready node has the volume's data.
#[must_use]
pub fn is_available(state: &State, volume: &ClusterVolume) -> bool {
    !volume.missing && is_ready(state, &volume.node_id)
}

/// Returns the hostname of the volume's node, which may have left the cluster.
pub(super) fn hostname<'a>(state: &'a State, volume: &'a ClusterVolume) -> &'a str {
    let node = state.node(&volume.node_id).map(|node| &**node);
    node.map_or(&volume.hostname, Node::hostname)
}

/// Whether the volume is within a user's access scope. An admin's assignment overrides its labels.
pub(crate) fn is_visible(volume: &ClusterVolume, rights: &Rights) -> bool {
    let is_within = volume.details.as_ref().is_some_and(|details| {
        let ownership = details.ownership.as_ref();
        let is_assigned = ownership.is_some_and(|owned| owned.access() == VolumeAccess::Assigned);
        ownership.is_some_and(|owned| owned.has_owner_within(&rights.labels))
            || (!is_assigned && rights.cover(&details.labels))
    });
    is_within || !rights.are_limited()
}
