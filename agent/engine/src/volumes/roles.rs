//! Stores the managers' decisions about this node's copies of volumes.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_proto::ContainerId;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{Volume, VolumeRole};

use super::{Result, Volumes, rules};
use crate::copies::Assignment;
use crate::error::ContainerError;

impl Volumes {
    /// Gives a copy a new identity and generation 0.
    pub async fn renew_identity(self: &Arc<Self>, name: &str) -> Result<()> {
        let name = name.to_owned();
        self.change(move |volumes| volumes.record(&rules::renewed(volumes.get(&name)?)))
            .await
    }

    /// Stores an assignment.
    ///
    /// # Errors
    /// A change to the role moving or frozen fails if a container other than those in `tolerated`
    /// has acquired the volume.
    pub async fn assign(
        self: &Arc<Self>,
        name: &str,
        assignment: Assignment,
        tolerated: BTreeSet<ContainerId>,
    ) -> Result<()> {
        let name = name.to_owned();
        self.change(move |volumes| {
            let volume = volumes.get(&name)?;
            let role = assignment.role;
            if role != volume.role() && matches!(role, VolumeRole::Moving | VolumeRole::Frozen) {
                let users = volumes.taken.lock().get(&name).cloned().unwrap_or_default();
                if let Some(user) = users.difference(&tolerated).next() {
                    return Err(ContainerError::conflict(format!(
                        "volume {name} is in use by container {:.12}: stop that container first",
                        docker_id(user)
                    )));
                }
            }
            volumes.apply(&volume, assignment)
        })
        .await
    }

    fn apply(&self, volume: &Volume, assignment: Assignment) -> Result<()> {
        let assigned = Volume {
            role: assignment.role.into(),
            reserved_for: assignment.reserved_for,
            moved_to: assignment.moved_to,
            ..volume.clone()
        };
        match assigned == *volume {
            true => Ok(()),
            false => self.record(&assigned),
        }
    }

    /// Ends the reservations and moves of a swarm that the node has left. Deletes nothing.
    ///
    /// A frozen copy becomes usable, because it may be the only complete one. If its move did
    /// complete, its older generation gets it superseded when the node joins again. A staged copy
    /// may be incomplete or authoritative, so it is kept until a user removes it.
    pub async fn leave_swarm(self: &Arc<Self>) -> Result<()> {
        self.change(|volumes| {
            for volume in volumes.present() {
                if volume.role() != VolumeRole::Superseded {
                    volumes.apply(&volume, Assignment::default())?;
                }
            }
            volumes.receiving.lock().clear();
            Ok(())
        })
        .await
    }
}
