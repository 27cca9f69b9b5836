//! Store logic for the records of images that were pushed to the cluster.

use std::sync::Arc;

use swarm_proto::v1::{ClusterImage, Rejection};

use crate::draft::{Draft, Kind};
use crate::state::State;

impl Kind for ClusterImage {
    fn create(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        draft.check_new(&self)?;
        self.meta = draft.created_meta();
        draft.put(self);
        Ok(())
    }

    fn update(mut self, draft: &mut Draft) -> Result<(), Rejection> {
        let old = draft.get_checked::<Self>(&self.id, Some(self.version()))?;
        self.meta = draft.updated_meta(&old.meta);
        draft.put(self);
        Ok(())
    }
}

impl State {
    /// Returns the record of an image by its full ID.
    #[must_use]
    pub fn image(&self, id: &str) -> Option<&Arc<ClusterImage>> {
        self.objects.images.get(id)
    }

    /// Returns the records of all images in ID order.
    pub fn images(&self) -> impl Iterator<Item = &Arc<ClusterImage>> {
        self.objects.images.values()
    }
}
