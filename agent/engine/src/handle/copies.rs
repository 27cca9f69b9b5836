//! Implements [`VolumeCopies`] on the volume store.

use std::collections::BTreeSet;
use std::path::PathBuf;

use swarm_proto::ContainerId;
use swarm_proto::v1::{PromotedCopy, Volume, VolumeReport, VolumeRole};
use swarm_runtime::ContainerState;
use tokio::sync::watch;

use super::Containers;
use crate::copies::{Assignment, Staged, VolumeCopies};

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

    async fn acknowledge_removed(&self, ids: &[String]) -> Result<(), String> {
        let acknowledged = self.0.volumes.acknowledge_removed(ids).await;
        acknowledged.map_err(|error| error.message)
    }

    async fn renew_identity(&self, name: &str) -> Result<(), String> {
        let renewed = self.0.volumes.renew_identity(name).await;
        renewed.map_err(|error| error.message)
    }

    async fn assign(&self, name: &str, assignment: Assignment) -> Result<(), String> {
        let tolerated = self.users_compatible_with(name, assignment.role).await?;
        let assigned = self.0.volumes.assign(name, assignment, tolerated).await;
        assigned.map_err(|error| error.message)
    }

    fn data_dir(&self, name: &str) -> PathBuf {
        self.0.volumes.path(name)
    }

    async fn stage(&self, volume: Volume) -> Result<Staged, String> {
        let staged = self.0.volumes.stage(volume).await;
        staged.map_err(|error| error.message)
    }

    fn staged(&self) -> Vec<Staged> {
        self.0.volumes.staged()
    }

    async fn promote(&self, name: &str) -> Result<(), String> {
        let promoted = self.0.volumes.promote(name).await;
        promoted.map_err(|error| error.message)
    }

    async fn promote_copies(&self, copies: &[PromotedCopy]) -> Result<(), String> {
        let promoted = self.0.volumes.promote_copies(copies).await;
        promoted.map_err(|error| error.message)
    }

    async fn keep(&self, name: &str) -> Result<String, String> {
        let kept = self.0.volumes.keep(name).await;
        kept.map_err(|error| error.message)
    }

    async fn discard(&self, name: &str) -> Result<(), String> {
        let discarded = self.0.volumes.discard(name).await;
        discarded.map_err(|error| error.message)
    }
}

impl Containers {
    /// Returns the containers that may keep using a volume that is given this role.
    async fn users_compatible_with(
        &self,
        name: &str,
        role: VolumeRole,
    ) -> Result<BTreeSet<ContainerId>, String> {
        let mut users = self.0.volumes.taken().remove(name).unwrap_or_default();
        match role {
            VolumeRole::Frozen if !users.is_empty() => {
                let all = self.0.runtime.list().await;
                let all = all.map_err(|error| error.to_string())?;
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
