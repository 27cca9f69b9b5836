//! Keeps a task's anonymous volumes for as long as the task is in the cluster's history.
//!
//! The only state is `Volume.created_for`, which is stored with the data.

use std::collections::BTreeSet;

use swarm_proto::ContainerId;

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
