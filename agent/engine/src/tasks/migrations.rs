//! Completes the volume records of tasks that earlier releases have started.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_proto::v1::{MountType, Task, Volume};

use super::spec::{container_spec, volume_name};
use crate::shared::Shared;

/// Migrates the volumes of the tasks that the node has when swarmd starts.
pub(super) async fn run(shared: &Shared, tasks: &[Arc<Task>]) {
    record_owners(shared, tasks).await;
    for task in tasks {
        tie_anonymous_volumes(shared, task).await;
    }
}

/// Records the owners of the volumes that tasks already mount when swarmd starts. An older swarmd
/// may have started those tasks without recording owners.
async fn record_owners(shared: &Shared, tasks: &[Arc<Task>]) {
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

/// Ties to a task the anonymous volumes that an older swarmd created for it.
async fn tie_anonymous_volumes(shared: &Shared, task: &Task) {
    let mounts = container_spec(task)
        .into_iter()
        .flat_map(|spec| &spec.mounts);
    let unnamed =
        mounts.filter(|mount| mount.r#type() == MountType::Volume && mount.source.is_empty());
    let names: Vec<String> = unnamed.map(|mount| volume_name(task, mount)).collect();
    for name in names {
        // A volume with an owner has been mounted by name, and so was detached on purpose.
        let is_untied = |volume: Volume| {
            volume.anonymous && volume.created_for.is_empty() && volume.ownership.is_none()
        };
        if shared.volumes.get(&name).is_ok_and(is_untied)
            && let Err(error) = shared.volumes.set_created_for(&name, &task.id).await
        {
            tracing::warn!(volume = name, %error, "cannot record the task of an anonymous volume");
        }
    }
}
