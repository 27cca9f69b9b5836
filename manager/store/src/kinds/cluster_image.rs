//! Store logic for the records of images that the cluster keeps.

use std::sync::Arc;

use swarm_proto::v1::{ClusterImage, Rejection, Task};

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

    /// Returns the records of the pushed images in ID order.
    pub fn images(&self) -> impl Iterator<Item = &Arc<ClusterImage>> {
        self.all_images().filter(|image| image.is_pushed())
    }

    /// Like [`Self::images`], with those from registries that are kept for services.
    pub fn all_images(&self) -> impl Iterator<Item = &Arc<ClusterImage>> {
        self.objects.images.values()
    }

    /// Returns the records of the task's image that are kept for its service, one per architecture.
    pub fn images_kept_for(&self, task: &Task) -> impl Iterator<Item = &Arc<ClusterImage>> {
        let named = task.container().map_or("", |container| &container.image);
        let pinned = self.all_images().take_while(move |_| named.contains('@'));
        pinned.filter(move |it| it.kept_for.contains(&task.service_id) && it.has_reference(named))
    }
}
