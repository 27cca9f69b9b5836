//! The leader loop that completes the records of directories, and the
//! hostnames of slots. Tasks from before an upgrade or a recovery have not asked for either. It also binds
//! the slots that wait for another service's volume, and releases the kept volumes that have a successor.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_proto::v1::{
    ClusterVolume, Mount, Node, ServiceSpec, StoreAction, Task, TaskState, VolumeBinding,
};
use swarm_store::{Event, State};

use super::{bindings, claims, directories, hostnames, kept, record};
use crate::leader::{Feed, LoopContext};
use crate::orchestrator::view::{has_ended, is_live};
use crate::scheduler::volume_affinity::{Affinities, mounts_volume};
use crate::timing::{BATCH_DELAY, RETRY};

/// Runs until the term ends.
pub(crate) async fn run(context: LoopContext) {
    let separately = |state: &State| decide(state).into_iter().map(|it| vec![it]).collect();
    keep_decided(&context, separately, is_relevant).await;
}

/// Commits the transactions that `decide` returns, now and after each relevant event, until the term
/// ends.
pub(crate) async fn keep_decided(
    context: &LoopContext,
    decide: fn(&State) -> Vec<Vec<StoreAction>>,
    is_relevant: fn(&Event) -> bool,
) {
    let passes = async {
        loop {
            let mut feed = Feed::new(context);
            let actions = decide(feed.state());
            if actions.is_empty() {
                while !feed
                    .next(context)
                    .await?
                    .iter()
                    .any(|it| it.events.iter().any(is_relevant))
                {}
                tokio::time::sleep(BATCH_DELAY).await;
                continue;
            }
            context.submit(actions).await?;
            tokio::time::sleep(RETRY).await;
        }
    };
    let _: Option<Option<()>> = context.cancel.run_until_cancelled(passes).await;
}

fn is_relevant(event: &Event) -> bool {
    match event {
        Event::Node { old, new } => {
            let seen = |node: &Arc<Node>| node.is_ready();
            old.as_ref().map(seen) != new.as_ref().map(seen)
        }
        Event::Task { old, new } => {
            let has_facts = |task: &Arc<Task>| {
                task.mount_facts().is_some() && task.recorded_mounts().next().is_some()
            };
            old.iter().any(has_facts) != new.iter().any(has_facts)
                || new.iter().any(|it| is_waiting(it))
        }
        Event::Service {
            old: Some(old),
            new,
        } => {
            new.iter().all(|new| new.revision != old.revision)
                && old.container().is_some_and(|it| !it.mounts.is_empty())
        }
        Event::ClusterVolume { old, new } => {
            let is_successor =
                |it: &Arc<ClusterVolume>| it.bindings.iter().any(|it| !it.kept_at.is_empty());
            let is_disputed = |it: &Arc<ClusterVolume>| it.bindings.iter().any(|it| it.disputed);
            new.iter().any(|it| it.is_directory() || is_disputed(it))
                || old.iter().any(is_successor) != new.iter().any(is_successor)
        }
        _ => false,
    }
}

fn is_waiting(task: &Task) -> bool {
    task.state() == TaskState::Pending
        && is_live(task)
        && task.recorded_mounts().next().is_some()
        && task.diagnosis().cause().is_volume_affinity()
}

/// Binds each slot that cannot take its data over yet, so that restores, moves, `prune` and `status`
/// know that the data is needed. Without a service ID, a constraint can still send the slot elsewhere.
fn bind_waiting(state: &State) -> Vec<StoreAction> {
    let (mut changed, mut indexes) = (BTreeMap::new(), BTreeMap::new());
    let tasks = state
        .services()
        .flat_map(|it| state.tasks_of_service(&it.id));
    for task in tasks.filter(|it| is_waiting(it)) {
        let slot = VolumeBinding {
            service_id: String::new(),
            ..bindings::of(task)
        };
        let affinities = indexes
            .entry(&task.service_id)
            .or_insert_with(|| Affinities::of(state, task));
        let mut volumes = affinities.taken_over(task);
        if task.may_keep_volumes() {
            volumes.extend(kept::vacant(state, task, &volumes));
        }
        for volume in volumes {
            if bindings::bound(state, volume.name(), &slot, &volume.node_id).is_none() {
                let record = changed.entry(&volume.id).or_insert_with(|| volume.clone());
                kept::take(state, record);
                bindings::add(state, record, slot.clone());
            }
        }
    }
    changed
        .into_values()
        .filter_map(|it| record::save(state, it))
        .collect()
}

fn has_directories(spec: &ServiceSpec) -> bool {
    let mut mounts = spec.task.iter().flat_map(|task| task.mounts());
    mounts.any(Mount::may_be_local_directory)
}

pub(super) fn decide(state: &State) -> Vec<StoreAction> {
    let awaited = bind_waiting(state);
    if !awaited.is_empty() {
        return awaited;
    }
    let succeeded = kept::release_succeeded(state);
    if !succeeded.is_empty() {
        return succeeded;
    }
    let known = state
        .volumes_after("")
        .filter(|it| it.is_directory() || hostnames::is_incomplete(it));
    let tasks = state
        .services()
        .filter(|it| it.specs().any(has_directories))
        .flat_map(|it| state.tasks_of_service(&it.id))
        .filter(|it| it.binds_directories && record::is_ready(state, &it.node_id))
        .map(|it| &**it);
    let all = known
        .map(|it| ClusterVolume::clone(it))
        .chain(directories::unrecorded(state, tasks));
    all.filter_map(|mut volume| {
        hostnames::complete(state, &mut volume);
        if volume.is_directory() {
            let in_use = state
                .tasks_on_node(&volume.node_id)
                .any(|it| !has_ended(it) && mounts_volume(state, it, &volume));
            // The slots of a forgotten directory take their hostnames along.
            let is_succeeded = volume.slot_hostnames.is_empty()
                || state
                    .volumes_named(volume.name())
                    .any(|it| !it.bindings.is_empty());
            let is_passed_over = volume.displaced && !volume.former_slots.is_empty();
            let is_needed = in_use || is_passed_over || claims::is_rival(state, &volume);
            if !is_needed && volume.bindings.is_empty() && is_succeeded {
                return Some(volume.removal());
            }
            volume.details.get_or_insert_default().in_use = in_use;
        }
        record::save(state, volume)
    })
    .collect()
}
