//! Keeps a task's anonymous volumes for as long as the task is in the cluster's history.
//!
//! The only state is `Volume.created_for`, which is stored with the data.

use std::collections::BTreeSet;

use swarm_proto::ContainerId;
use swarm_proto::v1::{MountType, Task, Volume};

use super::spec::{container_spec, volume_name};
use crate::shared::Shared;
use crate::volume_removal::{self, Reason};
use crate::volumes::retained_for;

/// Returns the IDs of the tasks that have anonymous volumes.
pub(super) fn tasks(shared: &Shared) -> BTreeSet<String> {
    let all = shared.volumes.all();
    all.iter()
        .filter_map(retained_for)
        .map(str::to_owned)
        .collect()
}

/// Ties to a task the anonymous volumes that an older swarmd created for it.
pub(super) async fn adopt(shared: &Shared, task: &Task) {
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

/// Deletes the anonymous volumes of these ended tasks, or detaches those that are in use.
pub(super) async fn end(shared: &Shared, tasks: &BTreeSet<String>) {
    for volume in shared.volumes.all() {
        let Some(task) = retained_for(&volume).filter(|task| tasks.contains(*task)) else {
            continue;
        };
        let (name, task) = (&volume.name, ContainerId::from(task));
        let Err(mut error) = volume_removal::remove(shared, name, Reason::Leaving(&task)).await
        else {
            continue;
        };
        let users = volume_removal::users(shared).remove(name);
        if users.is_some_and(|users| users.iter().any(|user| *user != task)) {
            match shared.volumes.set_created_for(name, "").await {
                Ok(_) => continue,
                Err(detaching) => error = detaching,
            }
        }
        tracing::info!(volume = name, %error, "cannot remove the anonymous volume of an ended task");
    }
}
