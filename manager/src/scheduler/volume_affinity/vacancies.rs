//! Finds the data that a service has left to another, as in a rename.

use swarm_proto::time::since_epoch;
use swarm_proto::v1::{ClusterVolume, Service, Task};
use swarm_store::State;

use super::{is_excluded, mounts, mounts_volume, next_task};
use crate::orchestrator::view::is_lost;

/// Returns the service of this name, unless it was removed or the slot no longer mounts the volume.
pub(crate) fn user<'a>(
    state: &'a State,
    service: &str,
    slot: u64,
    volume: &ClusterVolume,
) -> Option<&'a Service> {
    let service = state.service_by_name(service)?;
    mounts_volume(state, &next_task(service, slot), volume).then_some(service)
}

/// Returns the services, other than jobs, whose slots return to the volume.
fn users<'a>(state: &'a State, volume: &ClusterVolume) -> impl Iterator<Item = &'a Service> {
    let all = volume
        .bindings
        .iter()
        .filter_map(move |it| user(state, &it.service_name, it.slot, volume));
    all.filter(|it| !it.is_job())
}

/// Returns the local data that the same slot of another service has left to a replica. The replica
/// waits for it as for its own, since it would start empty on any other node.
pub(crate) fn taken_over_by<'a>(state: &'a State, task: &Task) -> Vec<&'a ClusterVolume> {
    if task.slot == 0 || task.run > 0 {
        return Vec::new();
    }
    let is_left = |volume: &ClusterVolume| {
        volume.bindings.iter().any(|it| {
            it.slot == task.slot && user(state, &it.service_name, it.slot, volume).is_none()
        }) && mounts::is_local_for(task, volume)
            && !is_excluded(state, task, volume)
    };
    let is_used = |volume| users(state, volume).any(|it| it.id != task.service_id);
    let choose = |name: &str| {
        let named = || state.volumes_named(name).map(|it| &**it);
        let best = named().filter(|it| is_left(it)).max_by_key(|it| {
            let last_used = it.details.as_ref().and_then(|it| it.last_used_at.as_ref());
            (
                is_used(it),
                !it.missing,
                it.created_beside.is_empty(),
                last_used.map(since_epoch),
            )
        })?;
        // A new service joins the volume of a running one. Unrelated services use equal paths, though.
        let is_meant = match best.is_directory() {
            true => !is_used(best),
            false => is_used(best) || !named().any(is_used),
        };
        is_meant.then_some(best)
    };
    let names = task
        .recorded_mounts()
        .filter_map(|it| mounts::fixed_name(task, it));
    names
        .filter_map(|name| choose(&name).or_else(|| out_of_reach(state, task, &name)))
        .collect()
}

/// Returns the volume of another service's slot, if no node that is up has one of its name. An empty
/// copy would hide that data, and stand in the way of its restore.
fn out_of_reach<'a>(state: &'a State, task: &Task, name: &str) -> Option<&'a ClusterVolume> {
    let named = || state.volumes_named(name).map(|it| &**it);
    let found = named().find(|volume| {
        volume.bindings.iter().any(|it| it.slot == task.slot)
            && !volume.is_directory()
            && mounts::is_local_for(task, volume)
            && !is_excluded(state, task, volume)
    });
    found.filter(|_| named().all(|it| state.node(&it.node_id).is_none_or(|node| is_lost(node))))
}

/// Returns the paths of the task's directories whose data awaits any slot. A job also joins the data
/// of a service.
pub(crate) fn directories(state: &State, task: &Task) -> Vec<String> {
    let is_vacant = |volume: &ClusterVolume| {
        !volume.bindings.is_empty() && (task.run > 0 || users(state, volume).next().is_none())
    };
    let paths = task
        .directories()
        .filter_map(|it| mounts::fixed_name(task, it));
    paths
        .filter(|path| state.volumes_named(path).any(|it| is_vacant(it)))
        .collect()
}
