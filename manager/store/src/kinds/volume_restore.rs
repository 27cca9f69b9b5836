//! Store logic for restores and promotions of volumes.

use std::sync::Arc;

use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{Rejection, VolumeRestore};

use crate::draft::{Draft, Kind};
use crate::rejection::reject;
use crate::state::State;

impl Kind for VolumeRestore {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_new(&self)?;
        if draft
            .state
            .volume_restores()
            .any(|other| other.competes_with(&self))
        {
            let message = format!("volume {} is already being restored", self.names());
            return Err(reject(Code::OutOfSequence, message));
        }
        self.meta = draft.created_meta();
        draft.put(self);
        Ok(())
    }

    fn update(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        let old = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
        if !old.is_active() {
            return Err(reject(Code::Invalid, "the restore has already ended"));
        }
        self.meta = draft.updated_meta(&old.meta);
        draft.put(self);
        Ok(())
    }
}

impl State {
    /// Returns a restore by its full ID.
    #[must_use]
    pub fn volume_restore(&self, id: &str) -> Option<&Arc<VolumeRestore>> {
        self.objects.volume_restores.get(id)
    }

    /// Returns the active restores and the retained ended ones, in ID order.
    pub fn volume_restores(&self) -> impl Iterator<Item = &Arc<VolumeRestore>> {
        self.objects.volume_restores.values()
    }
}
