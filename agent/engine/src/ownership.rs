//! Records volume owners and checks tasks' access to volumes. See `swarm_proto::volumes`.

use swarm_proto::v1::{Task, Volume};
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
