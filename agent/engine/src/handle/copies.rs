//! Implements [`VolumeCopies`] on the volume store.

use std::collections::BTreeSet;
use std::path::PathBuf;

use swarm_proto::ContainerId;
use swarm_proto::v1::{PromotedCopy, Volume, VolumeReport, VolumeRole};
use swarm_runtime::ContainerState;
use tokio::sync::watch;

use super::Containers;
use crate::copies::{Assignment, Staged, VolumeCopies};
use crate::error::ContainerError;

#[async_trait::async_trait]
impl VolumeCopies for Containers {
    fn volumes(&self) -> Vec<Volume> {
        self.0.volumes.present()
    }

    fn report(&self) -> VolumeReport {
        self.0.volumes.report()
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.0.volumes.changes()
    }

    async fn acknowledge_removed(&self, ids: &[String]) -> Result<(), ContainerError> {
        self.0.volumes.acknowledge_removed(ids).await
    }

    async fn renew_identity(&self, name: &str) -> Result<(), ContainerError> {
        self.0.volumes.renew_identity(name).await
    }

    async fn assign(&self, name: &str, assignment: Assignment) -> Result<(), ContainerError> {
        let tolerated = self.users_compatible_with(name, assignment.role).await?;
        self.0.volumes.assign(name, assignment, tolerated).await
    }

    fn data_dir(&self, name: &str) -> PathBuf {
        self.0.volumes.path(name)
    }

    async fn stage(&self, volume: Volume) -> Result<Staged, ContainerError> {
        self.0.volumes.stage(volume).await
    }

    fn staged(&self) -> Vec<Staged> {
        self.0.volumes.staged()
    }

    async fn promote(&self, name: &str) -> Result<(), ContainerError> {
        self.0.volumes.promote(name).await
    }

    async fn promote_copies(&self, copies: &[PromotedCopy]) -> Result<(), ContainerError> {
        self.0.volumes.promote_copies(copies).await
    }

    async fn keep(&self, name: &str) -> Result<String, ContainerError> {
        self.0.volumes.keep(name).await
    }

    async fn discard(&self, name: &str) -> Result<(), ContainerError> {
        self.0.volumes.discard(name).await
    }
}

impl Containers {
    /// Returns the containers that may keep using a volume that is given this role.
    async fn users_compatible_with(
        &self,
        name: &str,
        role: VolumeRole,
    ) -> Result<BTreeSet<ContainerId>, ContainerError> {
        let mut users = self.0.volumes.taken().remove(name).unwrap_or_default();
        match role {
            VolumeRole::Frozen if !users.is_empty() => {
                let all = self.0.runtime.list().await;
                let all = all.map_err(|error| ContainerError::failed(error.to_string()))?;
                // A task starts at most once, so one that has exited cannot write again.
                let ended: BTreeSet<&str> = all
                    .iter()
                    .filter(|one| matches!(one.state, ContainerState::Exited { .. }))
                    .filter(|one| !matches!(one.owner, swarm_sys::owner::Owner::Container(_)))
                    .map(|one| one.owner.as_str())
                    .collect();
                users.retain(|user| ended.contains(user.as_str()));
            }
            _ => {
                let creating = self.0.volumes.wanted().remove(name).unwrap_or_default();
                users.retain(|user| {
                    self.0.registry.entry(user).is_none() && !creating.contains(user)
                });
            }
        }
        Ok(users)
    }
}
