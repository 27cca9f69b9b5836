//! The step that drains a task's connections before its container stops.

use swarm_proto::v1::{Task, VolumeRole};
use swarm_sys::owner::Owner;

use super::Deps;
use crate::assignments::state::networks_of;
use crate::tasks::spec::stop_grace;
use crate::timing::MOVE_DRAIN_TIMEOUT;

/// Waits until the task's connections have ended. `on_wait` gets their number if that takes long.
pub(super) async fn drain(
    deps: &Deps,
    owner: &Owner,
    task: &Task,
    on_wait: &(dyn Fn(usize) + Sync),
) {
    let drained = (deps.dataplane).drain_sandbox(owner, stop_grace(task), on_wait);
    if has_moving_volume(deps, task) && !others_serve(deps, task) {
        // New connections fail until the task's successor runs, and a database's clients never end
        // their connections.
        let _ = tokio::time::timeout(MOVE_DRAIN_TIMEOUT, drained).await;
    } else {
        drained.await;
    }
}

fn has_moving_volume(deps: &Deps, task: &Task) -> bool {
    (task.named_volumes())
        .filter_map(|mount| deps.volumes.find(&mount.source))
        .any(|volume| volume.role() == VolumeRole::Moving)
}

/// Whether another task of the same service gets new connections.
fn others_serve(deps: &Deps, task: &Task) -> bool {
    let (programmed, networks) = (deps.programmed.borrow(), networks_of(task));
    (networks.iter())
        .filter_map(|id| programmed.networks.get(id))
        .flat_map(|view| view.endpoints.values())
        .any(|row| row.ready && row.service_id == task.service_id && row.task_id != task.id)
}
