//! Assigns volumes to owners, and lists the volumes whose access is restricted.

use std::collections::BTreeMap;

use swarm_proto::v1::{VolumeAccess, VolumeOwnership};

use super::Containers;
use crate::error::ContainerError;

impl Containers {
    /// Replaces the ownership of a volume. Running tasks keep their mounts until they end.
    ///
    /// # Errors
    /// Fails if the volume does not exist or its record cannot be written.
    pub async fn assign_volume(
        &self,
        name: &str,
        ownership: VolumeOwnership,
    ) -> Result<(), ContainerError> {
        let volumes = &self.shared().volumes;
        volumes.set_ownership(name, |_| Some(ownership)).await
    }

    /// Returns the ownership of each admin-only or admin-assigned volume, keyed by volume name.
    #[must_use]
    pub fn restricted_volumes(&self) -> BTreeMap<String, VolumeOwnership> {
        let all = self.shared().volumes.all().into_iter();
        all.filter_map(|volume| {
            let restriction = volume.restriction()?;
            // Skip anonymous volumes unless an admin assigned them: they are removed with their
            // containers.
            (!volume.anonymous || restriction.access() == VolumeAccess::Assigned)
                .then_some((volume.name, restriction))
        })
        .collect()
    }

    /// Waits until the access restriction of any volume changes. Only one caller may wait at once.
    pub async fn restricted_volumes_changed(&self) {
        self.shared().volumes.restrictions_changed.notified().await;
    }
}
