//! Stores the managers' decisions about this node's copies of volumes.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_proto::ContainerId;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{Volume, VolumeRole};

use super::{Ending, Result, Volumes, rules};
use crate::copies::{Assignment, records};
use crate::error::ContainerError;

impl Volumes {
    /// Gives a copy a new identity and generation 0, unless it is superseded.
    pub async fn renew_identity(self: &Arc<Self>, name: &str) -> Result<()> {
        let name = name.to_owned();
        self.change(move |volumes| match volumes.get(&name)? {
            volume if volume.role() == VolumeRole::Superseded => Ok(()),
            volume => volumes.record(&Volume {
                reserved_for: records::left(&volume).reserved_for,
                ..rules::renewed(volume)
            }),
        })
        .await
    }

    /// Stores an assignment.
    ///
    /// # Errors
    /// A change to the role moving or frozen fails if a backup, or a container other than those in
    /// `tolerated`, has acquired the volume.
    pub async fn assign(
        self: &Arc<Self>,
        name: &str,
        assignment: Assignment,
        tolerated: BTreeSet<ContainerId>,
    ) -> Result<()> {
        let name = name.to_owned();
        self.change(move |volumes| {
            let volume = volumes.get(&name)?;
            let found = (volume.id(), volume.generation);
            if assignment
                .subject
                .as_ref()
                .is_some_and(|subject| *subject != found)
            {
                return Ok(());
            }
            let role = assignment.role;
            if role != volume.role() && matches!(role, VolumeRole::Moving | VolumeRole::Frozen) {
                let users = volumes.taken.lock().get(&name).cloned().unwrap_or_default();
                if !users.is_disjoint(&volumes.backups.lock()) {
                    return Err(ContainerError::conflict(format!(
                        "volume {name} is being backed up: move it when the backup has finished"
                    )));
                }
                if let Some(user) = users.difference(&tolerated).next() {
                    return Err(ContainerError::conflict(format!(
                        "volume {name} is in use by container {:.12}: stop that container first",
                        docker_id(user)
                    )));
                }
            }
            let assigned = Volume {
                role: role.into(),
                reserved_for: assignment.reserved_for,
                moved_to: assignment.moved_to,
                claim: assignment.claim.or_else(|| volume.claim.clone()),
                thawed: false,
                ..volume.clone()
            };
            volumes.update(&volume, &assigned)
        })
        .await
    }

    fn update(&self, old: &Volume, new: &Volume) -> Result<()> {
        if old == new { Ok(()) } else { self.record(new) }
    }

    /// Ends the reservations and moves of a swarm that the node has left, as in [`records::left`].
    /// Deletes nothing.
    ///
    /// A staged copy may be incomplete or authoritative, so it is kept until a user removes it. A
    /// standby becomes a superseded copy.
    pub async fn leave_swarm(self: &Arc<Self>) -> Result<()> {
        for id in self.standby_ids() {
            if let Err(error) = self.end_standby(&id, Ending::Supersede).await {
                tracing::warn!(volume_id = id, %error, "cannot end a standby");
            }
        }
        self.change(|volumes| {
            for volume in volumes.present() {
                volumes.update(&volume, &records::left(&volume))?;
            }
            volumes.receiving.lock().clear();
            Ok(())
        })
        .await
    }
}
