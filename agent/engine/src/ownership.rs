//! Records volume owners and checks tasks' access to volumes. See `swarm_proto::volumes`.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_proto::v1::{MountType, Task, Volume};
use swarm_proto::volumes::assign_command;

use crate::error::ContainerError;
use crate::shared::{Shared, volumes_of};

/// Checks that the task may mount a named volume, and updates the volume's recorded owners.
///
/// # Errors
/// Fails if the task may not mount the volume. The message includes the command that grants access.
pub(super) async fn admit(
    shared: &Shared,
    task: &Task,
    volume: &Volume,
) -> Result<(), ContainerError> {
    let name = &volume.name;
    for grant in task
        .mount_grants
        .iter()
        .filter(|grant| grant.source == *name)
    {
        let standalone = shared
            .registry
            .standalone()
            .iter()
            .any(|container| volumes_of(container).any(|used| used == name));
        let checked = volume.check_grant(grant, &task.service_id, standalone);
        checked.map_err(|why| {
            ContainerError::failed(format!(
                "permission denied: volume {name} {why}: use another name, or have an admin run {} on this node, or elsewhere with --node",
                assign_command(name, &grant.limits)
            ))
        })?;
    }
    let recorded = shared
        .volumes
        .set_ownership(name, |known| known.ownership_with(&[task]));
    recorded.await
}

/// Records the owners of the volumes that tasks already mount when swarmd starts. An older swarmd
/// may have started those tasks without recording owners.
pub(super) async fn derive(shared: &Shared, tasks: &[Arc<Task>]) {
    let mut users: BTreeMap<&str, Vec<&Task>> = BTreeMap::new();
    for task in tasks {
        // Skip volumes that a non-admin deployer newly added to the service. Access to those is
        // checked, and may be denied, when the task mounts the volume.
        let is_granted = |name: &str| {
            let mut grants = task.mount_grants.iter();
            grants.any(|grant| grant.source == name && !grant.inherited)
        };
        let containers = task.spec.iter().flat_map(|spec| &spec.container);
        for mount in containers.flat_map(|container| &container.mounts) {
            if mount.r#type() == MountType::Volume && !is_granted(&mount.source) {
                users.entry(&mount.source).or_default().push(task);
            }
        }
    }
    users.retain(|name, _| shared.volumes.get(name).is_ok());
    for (name, tasks) in users {
        let recorded = shared
            .volumes
            .set_ownership(name, |known| known.ownership_with(&tasks));
        if let Err(error) = recorded.await {
            tracing::warn!(volume = name, %error, "cannot record the owner of a volume");
        }
    }
}
