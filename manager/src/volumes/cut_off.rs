//! Moves that were active in a restored state. The nodes may have completed such a move, and only
//! its target can tell.

use swarm_proto::v1::{ClusterVolume, Node, VolumeMove};
use swarm_store::State;

use super::record;

fn moves(state: &State) -> impl Iterator<Item = &VolumeMove> {
    let moves = state.volume_moves().map(|moving| &**moving);
    moves.filter(|moving| {
        if moving.version() < state.epoch() {
            moving.is_active()
        } else {
            moving.message == record::MOVE_CUT_OFF
        }
    })
}

/// Returns the target's ID, if a move of the volume from its recorded node was cut off.
pub(super) fn target_of<'a>(state: &'a State, volume: &ClusterVolume) -> Option<&'a str> {
    let moving = moves(state).find(|one| one.source == volume.node_id && one.includes(&volume.id));
    moving.map(|moving| moving.target.as_str())
}

/// Returns the IDs of the volumes whose move to `node` was cut off.
pub(super) fn bound_for<'a>(state: &'a State, node: &'a Node) -> impl Iterator<Item = &'a str> {
    let arriving = moves(state).filter(|moving| moving.target == node.id);
    arriving.flat_map(|moving| moving.volumes.iter().map(|moved| moved.id.as_str()))
}

/// Notes that `node` has no newer copy of the volume. If it is the target of a move that was cut
/// off, this confirms the record, and the source's frozen copy becomes usable again.
pub(super) fn note_absence(state: &State, node: &Node, volume: &mut ClusterVolume) {
    if !volume.missing && target_of(state, volume) == Some(&node.id) {
        volume.epoch = state.epoch();
    }
}
