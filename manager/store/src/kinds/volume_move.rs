//! Store logic for moves of volumes between nodes.

use std::sync::Arc;

use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{Rejection, VolumeMove};

use crate::draft::{Draft, Kind};
use crate::rejection::{not_found, reject};
use crate::state::State;

impl Kind for VolumeMove {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_new(&self)?;
        for moved in &self.volumes {
            let volume = draft.state.volume(&moved.id);
            let volume = volume.ok_or_else(|| not_found("volume", &moved.name))?;
            if volume.node_id != self.source || draft.state.active_move_of(&moved.id).is_some() {
                let message = format!("volume {} has moved or is already moving", moved.name);
                return Err(reject(Code::OutOfSequence, message));
            }
        }
        self.meta = draft.created_meta();
        draft.put(self);
        Ok(())
    }

    fn update(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        let old = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
        if !old.is_active() {
            return Err(reject(Code::Invalid, "the move has already ended"));
        }
        self.meta = draft.updated_meta(&old.meta);
        draft.put(self);
        Ok(())
    }
}

impl State {
    /// Returns a move by its full ID.
    #[must_use]
    pub fn volume_move(&self, id: &str) -> Option<&Arc<VolumeMove>> {
        self.objects.volume_moves.get(id)
    }

    /// Returns the active moves and the retained ended ones, in ID order.
    pub fn volume_moves(&self) -> impl Iterator<Item = &Arc<VolumeMove>> {
        self.objects.volume_moves.values()
    }

    /// Returns the active move of the volume with this ID.
    #[must_use]
    pub fn active_move_of(&self, volume_id: &str) -> Option<&Arc<VolumeMove>> {
        self.volume_moves()
            .find(|moving| moving.is_active() && moving.includes(volume_id))
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{MovePhase, StoreAction};

    use super::*;
    use crate::testing::{create, transaction, update, volume, volume_move};

    fn apply(state: &State, action: StoreAction) -> Result<State, Code> {
        let applied = state.apply(state.index() + 1, &transaction([action]));
        applied
            .map(|applied| applied.state)
            .map_err(|rejection| rejection.code())
    }

    #[test]
    fn a_volume_has_one_active_move_which_starts_at_its_node_and_ends_once() {
        let start = |id, source| create(volume_move(id, "v", source, "n3"));
        let empty = State::default();
        assert_eq!(apply(&empty, start("m1", "n1")), Err(Code::NotFound));
        let idle = apply(&empty, create(volume("v", "data", "n1", &[]))).unwrap();
        assert_eq!(apply(&idle, start("m1", "n2")), Err(Code::OutOfSequence));
        let moving = apply(&idle, start("m1", "n1")).unwrap();
        assert_eq!(apply(&moving, start("m2", "n1")), Err(Code::OutOfSequence));
        let cancel = |state: &State| {
            update(VolumeMove {
                phase: MovePhase::Cancelled.into(),
                ..VolumeMove::clone(state.volume_move("m1").unwrap())
            })
        };
        let ended = apply(&moving, cancel(&moving)).unwrap();
        assert_eq!(apply(&ended, cancel(&ended)), Err(Code::Invalid));
        apply(&ended, start("m2", "n1")).unwrap();
    }
}
