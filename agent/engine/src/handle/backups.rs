//! What backups and restores need of volumes, beyond [`VolumeCopies`](crate::copies::VolumeCopies).

use std::path::PathBuf;

use swarm_proto::v1::{SlotClaim, Volume};
use swarm_sys::owner::Owner;

use super::{Containers, Result};
use crate::copies::Staged;

impl Containers {
    /// Returns a volume's record. Unlike [`Self::volume`], it includes the secret identity.
    ///
    /// # Errors
    /// Fails if the volume does not exist or is missing.
    pub fn volume_record(&self, name: &str) -> Result<Volume> {
        self.0.volumes.get(name)
    }

    /// Mounts a volume if necessary, and returns the path of its data. The volume is in use until
    /// [`Self::release_volumes`] is called for `user`.
    ///
    /// # Errors
    /// Fails if the volume is missing, being moved or superseded, or cannot be mounted.
    pub async fn acquire_volume(&self, name: &str, user: &Owner) -> Result<PathBuf> {
        self.0
            .volumes
            .acquire_for_backup(name, &user.as_str().into())
            .await
    }

    /// Gives the volume the serial number of a new backup, and returns the record for that backup.
    /// Its claim is `claim`, or else the stored one.
    ///
    /// # Errors
    /// Fails if the volume is missing, or its record cannot be written.
    pub async fn number_backup(&self, name: &str, claim: Option<SlotClaim>) -> Result<Volume> {
        self.0.volumes.number_backup(name, claim).await
    }

    /// Returns an unused path next to the volumes. The next process deletes what is left there.
    #[must_use]
    pub fn temporary_volume_path(&self) -> PathBuf {
        self.0.volumes.trash_path()
    }

    /// Creates a staged copy for the data that is to replace that of the volume of the same name.
    ///
    /// # Errors
    /// Fails like [`Self::replace_data`].
    pub async fn stage_replacement(&self, volume: Volume) -> Result<Staged> {
        self.0.volumes.stage_replacement(volume).await
    }

    /// Gives a volume the data of its staged replacement, which the caller has synced, and returns
    /// the volume's record. The identity stays the same, so its slots still return to the volume. The
    /// former data becomes a superseded volume.
    ///
    /// # Errors
    /// Fails if the volume is mounted, being moved, or not a plain directory.
    pub async fn replace_data(&self, name: &str) -> Result<Volume> {
        self.0.volumes.replace_data(name).await
    }
}
