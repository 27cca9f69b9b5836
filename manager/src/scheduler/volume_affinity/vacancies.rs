//! Finds the data that a service has left to another, as in a rename.

use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::template::Input;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{ClusterVolume, Meta, Mount, Service, Task, VolumeBinding};
use swarm_store::State;

use super::mounts;
use super::slots::{is_excluded, mounts_volume, next_task};
use crate::orchestrator::view::is_lost;
use crate::scheduler::filter::Needs;

/// How long before a service's last change a copy may have been left to count as left to that service,
/// although another copy is being written.
const RENAME_MAX: Duration = Duration::from_secs(3600);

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
        // A slot that still waits for a directory does not take it from the others.
        .filter(|it| !volume.is_directory() || !it.service_id.is_empty())
        .filter_map(move |it| user(state, &it.service_name, it.slot, volume));
    all.filter(|it| !it.is_job())
}

/// Whether another service of the task's stack uses the directory. Within a stack, as in Compose, one
/// path means the same data; unrelated services merely use equal paths.
fn is_of_stack(state: &State, task: &Task, directory: &ClusterVolume) -> bool {
    let stack = task
        .service_annotations
        .as_ref()
        .and_then(|it| it.labels.get(STACK_LABEL));
    stack.is_some()
        && users(state, directory)
            .any(|it| it.id != task.service_id && it.labels().get(STACK_LABEL) == stack)
}

/// Returns the local data that the same slot of another service has left to a replica. The replica
/// waits for it as for its own, since it would start empty on any other node.
pub(crate) fn taken_over_by<'a>(state: &'a State, task: &Task) -> Vec<&'a ClusterVolume> {
    if task.slot == 0 || task.run > 0 {
        return Vec::new();
    }
    let is_left = |volume: &ClusterVolume| {
        predecessors(state, task, volume).next().is_some()
            && mounts::is_local_for(task, volume)
            && !is_excluded(state, task, volume)
    };
    let find = |mount| {
        let name = mounts::fixed_name(task, mount)?;
        let mut copies = copies_of(state, mount, &name);
        let is_used = |volume| users(state, volume).any(|it| it.id != task.service_id);
        copies.retain(|it| !it.is_directory() || !is_used(it) || is_of_stack(state, task, it));
        let left = copies.iter().copied().filter(|it| is_left(it));
        let own = left.filter(|it| !is_stale(state, task, mount, it, &copies));
        let best = own.max_by_key(|it| {
            let slots = predecessors(state, task, it);
            (
                is_used(it) || is_recent(state, task, it),
                !it.missing,
                slots.map(|it| resemblance(state, task, it, &copies)).max(),
                it.created_beside.is_empty(),
                is_used(it),
                last_use(it),
            )
        });
        best.or_else(|| out_of_reach(state, task, &name))
    };
    task.recorded_mounts().filter_map(find).collect()
}

/// Returns the volume's slots with the task's number that it may succeed: those that have left, and
/// those of a service that still runs the same replicas, as after a rename without `--prune`.
fn predecessors<'a>(
    state: &'a State,
    task: &'a Task,
    volume: &'a ClusterVolume,
) -> impl Iterator<Item = &'a VolumeBinding> {
    let is_twin = |other: &Service| {
        let specs = other.container().zip(task.container());
        other.id != task.service_id
            && has_replicas(Some(other))
            && has_replicas(state.service(&task.service_id).map(|it| &**it))
            && specs.is_some_and(|(old, new)| {
                (&old.command, &old.args, &old.mounts) == (&new.command, &new.args, &new.mounts)
            })
    };
    volume.bindings.iter().filter(move |it| {
        it.slot == task.slot && user(state, &it.service_name, it.slot, volume).is_none_or(is_twin)
    })
}

fn has_replicas(service: Option<&Service>) -> bool {
    let mode = service.and_then(|it| it.spec.as_ref()?.replicated());
    mode.is_some_and(|it| it.replicas > Some(1))
}

/// Ranks the services that had the task's slot number, such as a database and its sidecar. In a renamed
/// stack, a service succeeds its namesake. Otherwise one with several replicas succeeds another such.
fn resemblance(
    state: &State,
    task: &Task,
    former: &VolumeBinding,
    copies: &[&ClusterVolume],
) -> [bool; 2] {
    let labels = task.service_annotations.as_ref().map(|it| &it.labels);
    let stack = labels.and_then(|it| it.get(STACK_LABEL));
    let suffix = stack.and_then(|it| task.service_name().strip_prefix(it.as_str()));
    let mut slots = copies.iter().flat_map(|it| &it.bindings);
    [
        suffix.is_some_and(|it| former.service_name.ends_with(it)),
        has_replicas(state.service(&task.service_id).map(|it| &**it))
            && slots.any(|it| it.service_name == former.service_name && it.slot != former.slot),
    ]
}

/// Whether the task's service is new to the data, and so joins another of the `copies` instead of the one
/// that was `left`. That takes a service that writes there: a reader has no data of its own.
fn is_stale(
    state: &State,
    task: &Task,
    mount: &Mount,
    left: &ClusterVolume,
    copies: &[&ClusterVolume],
) -> bool {
    let writers = |volume: &ClusterVolume| {
        let writes = |service: &Service| {
            let mut all = service.task_spec().into_iter().flat_map(|it| it.mounts());
            all.any(|it| {
                it.is_written() && (it.has_source(volume.name()) || it.depends_on(Input::Slot))
            })
        };
        Vec::from_iter(users(state, volume).filter(|it| it.id != task.service_id && writes(it)))
    };
    let replaces = |copy: &ClusterVolume| {
        let is_outlived = !is_recent(state, task, left) || last_use(left) < created(copy.meta);
        let was_running = |writer: &&Service| created(writer.meta) < changed(state, task);
        let writers = writers(copy);
        !writers.is_empty() && (mount.read_only || (is_outlived && writers.iter().any(was_running)))
    };
    copies.iter().any(|it| it.id != left.id && replaces(it)) && writers(left).is_empty()
}

/// Whether the volume was in use until shortly before the task's service last changed.
fn is_recent(state: &State, task: &Task, volume: &ClusterVolume) -> bool {
    last_use(volume).saturating_add(RENAME_MAX) >= changed(state, task)
}

fn last_use(volume: &ClusterVolume) -> Duration {
    match &volume.details {
        Some(details) if details.in_use => Duration::MAX,
        details => time(details.as_ref().and_then(|it| it.last_used_at)),
    }
}

fn changed(state: &State, task: &Task) -> Duration {
    // A service that is only planned has no time yet.
    state
        .service(&task.service_id)
        .map_or(Duration::MAX, |it| time(it.revised_at))
}

fn created(meta: Option<Meta>) -> Duration {
    time(meta.and_then(|it| it.created_at))
}

fn time(at: Option<Timestamp>) -> Duration {
    at.as_ref().map_or(Duration::ZERO, since_epoch)
}

/// Returns the volumes called `name`, or else those that bind the mount's directory under another name.
fn copies_of<'a>(state: &'a State, mount: &Mount, name: &str) -> Vec<&'a ClusterVolume> {
    let named = Vec::from_iter(state.volumes_named(name).map(|it| &**it));
    match mount.host_path() {
        Some(path) if named.is_empty() && mounts::may_be_local(mount) => {
            let all = state.volumes_after("").map(|it| &**it);
            all.filter(|it| it.host_path() == Some(path)).collect()
        }
        _ => named,
    }
}

/// Returns the volume of another service's slot, if no node that is up has one of its name. An empty
/// copy would hide that data, and stand in the way of its restore.
fn out_of_reach<'a>(state: &'a State, task: &Task, name: &str) -> Option<&'a ClusterVolume> {
    let named = || {
        state
            .volumes_named(name)
            .map(|it| &**it)
            .filter(|it| !it.missing)
    };
    let is_away = |it: &ClusterVolume| state.node(&it.node_id).is_none_or(|node| is_lost(node));
    let found = named().filter(|volume| {
        volume.bindings.iter().any(|it| it.slot == task.slot)
            && (!volume.is_directory() || is_of_stack(state, task, volume))
            && mounts::is_local_for(task, volume)
            && !is_excluded(state, task, volume)
            // Nothing tells whether constraints would have excluded a removed node.
            && (state.node(&volume.node_id).is_some() || Needs::of(task).constraints.is_empty())
    });
    found
        .max_by_key(|it| it.created_beside.is_empty())
        .filter(|_| named().all(is_away))
}

/// Returns the paths of the task's directories whose data awaits any slot, or is its stack's. A job joins
/// the data of any service.
pub(crate) fn directories(state: &State, task: &Task) -> Vec<String> {
    let is_meant = |volume: &ClusterVolume| {
        !volume.bindings.is_empty()
            && (task.run > 0
                || users(state, volume).next().is_none()
                || is_of_stack(state, task, volume))
    };
    let paths = task
        .directories()
        .filter_map(|it| mounts::fixed_name(task, it));
    paths
        .filter(|path| state.volumes_named(path).any(|it| is_meant(it)))
        .collect()
}
