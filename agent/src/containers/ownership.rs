//! Records who owns this node's volumes, and checks tasks' claims against that. The rules are in `swarm_proto::volumes`.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_proto::v1::{MountType, Task, Volume, VolumeAccess, VolumeOwnership};
use swarm_proto::volumes::assign_command;

use super::shared::{Shared, volumes_of};
use super::{ContainerError, Containers};

/// Checks the task's claims on a volume that it mounts by name, and records the task's service as owner where that is due.
///
/// # Errors
/// Why the task may not mount it, and what an admin can do.
pub(super) async fn admit(shared: &Shared, task: &Task, volume: &Volume) -> Result<(), String> {
    let name = &volume.name;
    for claim in (task.volume_claims.iter()).filter(|claim| claim.source == *name) {
        let standalone = (shared.roster.own().iter())
            .any(|container| volumes_of(container).any(|used| used == name));
        let checked = volume.check_claim(claim, &task.service_id, standalone);
        checked.map_err(|why| {
            format!(
                "permission denied: volume {name} {why}: use another name, or have an admin run {} on this node",
                assign_command(name, &claim.limits)
            )
        })?;
    }
    let recorded = (shared.volumes).set_ownership(name, |known| known.ownership_with(&[task]));
    recorded.await.map_err(|error| error.message)
}

/// Gives owners to the volumes of tasks that an earlier process has started, which may not have recorded any.
pub(super) async fn derive(shared: &Shared, tasks: &[Arc<Task>]) {
    let mut users: BTreeMap<&str, Vec<&Task>> = BTreeMap::new();
    for task in tasks {
        // Such a claim is checked, and may have been refused, when the task takes the volume.
        let is_claimed = |name: &str| {
            let mut claims = task.volume_claims.iter();
            claims.any(|claim| claim.source == name && !claim.inherited)
        };
        let containers = task.spec.iter().flat_map(|spec| &spec.container);
        for mount in containers.flat_map(|container| &container.mounts) {
            if mount.r#type() == MountType::Volume && !is_claimed(&mount.source) {
                users.entry(&mount.source).or_default().push(task);
            }
        }
    }
    users.retain(|name, _| shared.volumes.get(name).is_ok());
    for (name, tasks) in users {
        let recorded = (shared.volumes).set_ownership(name, |known| known.ownership_with(&tasks));
        if let Err(error) = recorded.await {
            tracing::warn!(volume = name, %error, "cannot record the owner of a volume");
        }
    }
}

impl Containers {
    /// Replaces the ownership of a volume. Tasks that have mounted it keep it until they end.
    ///
    /// # Errors
    /// There is no such volume, or its record cannot be written.
    pub async fn assign_volume(
        &self,
        name: &str,
        ownership: VolumeOwnership,
    ) -> Result<(), ContainerError> {
        let (containers, name) = (self.clone(), name.to_owned());
        // In a task of its own, so that a client that disconnects cannot leave disk and memory apart.
        let assigned = tokio::spawn(async move {
            let shared = containers.shared();
            let _uses = shared.uses.read().await;
            let assigned = shared.volumes.set_ownership(&name, |_| Some(ownership));
            assigned.await
        });
        (assigned.await).map_err(|error| ContainerError::failed(error.to_string()))?
    }

    /// Returns the volumes that are reserved for admins or were assigned by one, by name.
    #[must_use]
    pub fn restricted_volumes(&self) -> BTreeMap<String, VolumeOwnership> {
        let all = self.shared().volumes.all().into_iter();
        all.filter_map(|volume| {
            let restriction = volume.restriction()?;
            // Anonymous volumes come and go with their containers.
            (!volume.anonymous || restriction.access() == VolumeAccess::Assigned)
                .then_some((volume.name, restriction))
        })
        .collect()
    }

    /// Returns when a volume has become restricted, or its restriction has changed. For one waiter.
    pub async fn restricted_volumes_changed(&self) {
        self.shared().volumes.restrictions_changed.notified().await;
    }
}
