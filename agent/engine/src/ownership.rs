//! Records volume owners and checks tasks' access to volumes. See `swarm_proto::volumes`.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_proto::v1::{MountType, Task, Volume};
use swarm_proto::volumes::assign_command;

use crate::shared::{Shared, volumes_of};

/// Checks that the task may mount a named volume, and records its service as an owner if
/// applicable.
///
/// # Errors
/// Fails if the task may not mount the volume. The message includes the command that grants access.
pub(super) async fn admit(shared: &Shared, task: &Task, volume: &Volume) -> Result<(), String> {
    let name = &volume.name;
    for claim in (task.volume_claims.iter()).filter(|claim| claim.source == *name) {
        let standalone = (shared.registry.standalone().iter())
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

/// Records owners for the volumes of adopted tasks, since an older swarmd may have recorded none.
pub(super) async fn derive(shared: &Shared, tasks: &[Arc<Task>]) {
    let mut users: BTreeMap<&str, Vec<&Task>> = BTreeMap::new();
    for task in tasks {
        // Skip volumes with a claim that is not inherited: such a claim is checked, and may be
        // rejected, when the task acquires the volume.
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
