//! Takes a volume out of the store. [`crate::volume_removal`] supplies the check that it is unused.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::v1::{Volume, VolumeRole};
use swarm_proto::volume_record::is_built_in;

use super::directory::{self, existing};
use super::{REMOVED, Result, Volumes, cannot, mount, rules};
use crate::error::ContainerError;

/// How long a removal waits for a mount or unmount of the volume.
const LOCK_WAIT: Duration = Duration::from_secs(5);

impl Volumes {
    /// Forgets a volume and renames its directory, which the caller must then delete. The rename
    /// ensures that a crash never leaves a partly deleted volume. No container can start to use the
    /// volume after `check` has accepted it. With `force`, an unavailable plugin is not an error.
    ///
    /// # Errors
    /// Fails if a move needs the volume, or another file system is mounted inside it.
    pub async fn detach(
        self: &Arc<Self>,
        name: &str,
        force: bool,
        check: impl Fn(&Volume) -> Result<()>,
    ) -> Result<(Volume, PathBuf)> {
        let checked = || {
            let volume = self.find(name)?.volume;
            rules::check_removable(&volume)?;
            check(&volume).map(|()| volume)
        };
        // Also checked without the lock, which the mount of a container may hold for long.
        checked()?;
        let turn = tokio::time::timeout(LOCK_WAIT, self.locks.lock(name)).await;
        let turn = turn.map_err(|_| {
            ContainerError::conflict(format!(
                "remove {name}: volume is in use - a mount or unmount of it has not finished; check its server or plugin"
            ))
        })?;
        let volume = checked()?;
        let unmounted = self.unmount_unused(&volume).await;
        if is_built_in(&volume.driver) {
            unmounted?;
        } else {
            match self.plugins.remove(&volume).await {
                Ok(()) => {}
                Err(error) if force && !error.is_refusal() => {
                    tracing::warn!(volume = %name, %error, "forgetting a volume that its plugin may still have");
                }
                Err(error) => return Err(error.during("remove", name)),
            }
        }
        // Records are also written in the background, so the last check excludes those writes.
        let recording = self.recording.clone().lock_owned().await;
        let volume = checked()?;
        self.change_holding(recording, move |volumes| {
            let _turn = turn;
            volumes.move_to_trash(&volume).map(|trash| (volume, trash))
        })
        .await
    }

    fn move_to_trash(&self, volume: &Volume) -> Result<PathBuf> {
        let name = &volume.name;
        let failed = |error| cannot("remove", name, error);
        let dir = self.directory(name);
        if let Some(point) = mount::mount_points(dir.path()).map_err(failed)?.first() {
            return Err(ContainerError::conflict(format!(
                "remove {name}: volume is in use - a file system is mounted at {}; unmount it first",
                point.display()
            )));
        }
        // A superseded copy has the ID of the authoritative one, which has not been removed.
        let is_recorded = !volume.anonymous && volume.role() != VolumeRole::Superseded;
        if is_recorded && !volume.identity.is_empty() {
            self.tombstones.add(volume.id());
        }
        let trash = self.trash_path();
        if let Err(error) = existing(dir.rename(&trash)) {
            self.tombstones.remove(&volume.id());
            return Err(failed(error));
        }
        self.remove_from_index(name);
        Ok(trash)
    }

    /// Returns the directories that an earlier process did not finish deleting.
    pub fn leftovers(&self) -> Vec<PathBuf> {
        let removed = directory::names(&self.dir).filter(|name| name.starts_with(REMOVED));
        let removed = removed.map(|name| self.dir.join(name));
        let promoted = self.all().into_iter();
        let scratch = promoted.map(|volume| self.directory(&volume.name).scratch());
        removed.chain(scratch.filter(|dir| dir.exists())).collect()
    }
}
