//! Finds tasks that the scheduler would now place on a clearly better node. [`plan`] is pure;
//! [`run`] is the leader loop.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::ServiceId;
use swarm_proto::actions::update;
use swarm_proto::defaults::USAGE_INTERVAL;
use swarm_proto::names::task_short_name;
use swarm_proto::v1::{
    Mount, MountType, Move, Service, SkippedService, StoreAction, Task, UpdateOrder, UpdateState,
    VolumeScope,
};
use swarm_proto::volumes::UNMOUNTED_VOLUME;
use swarm_store::State;
use tokio::time::Instant;

use super::filter::Needs;
use super::load::STEP;
use super::placement::Scheduler;
use super::volume_affinity::mounts::{known_undefined_shared, may_be_local, shared_holders};
use crate::leader::LoopContext;
use crate::orchestrator::move_order;
use crate::orchestrator::view::{is_live, is_serving};

/// Returns the service's tasks if they may be moved: all are healthy, no update is in progress, the
/// service has no data on its nodes, and it would keep serving during a move.
fn movable<'a>(state: &'a State, service: &Service) -> Option<Vec<&'a Arc<Task>>> {
    let spec = service.spec.as_ref()?;
    let replicas = spec.replicated()?.replicas.unwrap_or(1);
    let tasks: Vec<_> = state
        .tasks_of_service(&service.id)
        .filter(|task| is_live(task))
        .collect();
    let is_updated = service.update_status.iter().all(|status| {
        matches!(
            status.state(),
            UpdateState::Completed | UpdateState::RollbackCompleted
        )
    });
    let is_at_rest = is_updated
        && tasks.len() as u64 == replicas
        && tasks.iter().all(|task| is_serving(task) && !task.moving);
    let serves_on = tasks
        .iter()
        .all(|task| move_order(service, task) == UpdateOrder::StartFirst)
        || (1..replicas).contains(&spec.update.map_or(1, |config| config.parallelism));
    let mut mounts = spec
        .task
        .as_ref()?
        .container
        .iter()
        .flat_map(|container| &container.mounts);
    let has_data = mounts.any(|mount| tasks.iter().any(|task| stays_behind(state, task, mount)));
    (is_at_rest && serves_on && !has_data).then_some(tasks)
}

/// Whether the mount has data that would stay on the task's node if the task moved.
fn stays_behind(state: &State, task: &Task, mount: &Mount) -> bool {
    if mount.r#type() != MountType::Volume {
        return !mount.read_only && !mount.source.is_empty();
    }
    if mount.source.is_empty() {
        return true;
    }
    let name = state
        .node(&task.node_id)
        .and_then(|node| task.volume_name_on(mount, node));
    let mut volumes = state.volumes_on_node(&task.node_id);
    match volumes.find(|volume| Some(volume.name()) == name.as_deref()) {
        Some(volume) => volume.scope() == VolumeScope::Local,
        None => may_be_local(mount),
    }
}

/// Returns a reason if the task's container may hold data outside the mounts in its spec, as with
/// an image `VOLUME`.
fn hidden_data(state: &State, task: &Task) -> Option<String> {
    let reason = task.status.as_ref()?.reason.as_ref();
    if let Some(reason) = reason.filter(|reason| reason.code == UNMOUNTED_VOLUME) {
        return Some(reason.message.clone());
    }
    let node = state.node(&task.node_id)?;
    node.is_too_old().then(|| {
        format!(
            "node {} cannot report whether the image has a VOLUME without a mount: upgrade its swarmd",
            node.hostname()
        )
    })
}

/// Returns the replicated services that have a task which [`plan`] does not move because its
/// container may hold data.
pub(crate) fn skipped(state: &State) -> impl Iterator<Item = SkippedService> {
    state.services().filter_map(|service| {
        service.spec.as_ref()?.replicated()?;
        let tasks = state.tasks_of_service(&service.id);
        let mut running = tasks.filter(|task| is_serving(task));
        Some(SkippedService {
            reason: running.find_map(|task| hidden_data(state, task))?,
            service: service.name().to_owned(),
        })
    })
}

/// Simulates moving the task in `mirror`, a scratch copy of the scheduler, and keeps the move if it
/// balances the nodes better.
fn try_move(
    mirror: &mut Scheduler,
    task: &Arc<Task>,
    needs: &Needs,
    now: Duration,
) -> Option<Move> {
    let (service, from) = (
        ServiceId::from(&task.service_id),
        mirror.index(&task.node_id),
    );
    // Choose the target with the task still in place, because a real replacement is scheduled while
    // the old task runs.
    let to = mirror
        .choose(&service, needs, 1, now)
        .pop()
        .filter(|to| *to != from)?;
    let ((source, here), (target, there)) = (
        mirror.node_with(from, &service),
        mirror.node_with(to, &service),
    );
    let (old, new) = (
        source.node.clone().filter(|_| source.closed.is_none())?,
        target.node.clone()?,
    );
    let (weight, percent) = (
        source.weight(),
        [
            source.load.percent(Some(&old)),
            target.load.percent(Some(&new)),
        ],
    );
    let (reason, margin) = if here > there + 1 {
        (format!("{here} tasks of the service against {there}"), None)
    } else if percent[0] > percent[1] {
        // Require a margin, so that measurement noise causes no move.
        (
            format!("{} % in use against {} %", percent[0], percent[1]),
            Some(STEP),
        )
    } else {
        (
            format!("{} tasks against {}", source.active, target.active),
            Some(0),
        )
    };
    mirror.task_changed(Some(task), None);
    let would_return = mirror.choose(&service, needs, 1, now) == [from];
    let [left, joined] = [from, to].map(|node| mirror.node_with(node, &service).0);
    // Require that the move relieves the source node; moving an idle task does not reduce its load.
    let relieves =
        margin.is_none() || left.weight() + STEP <= weight || left.active > joined.active;
    mirror.task_changed(
        None,
        Some(&Arc::new(Task {
            node_id: new.id.clone(),
            ..Task::clone(task)
        })),
    );
    let (target, _) = mirror.node_with(to, &service);
    let is_better = margin.is_none_or(|margin| target.weight() + margin < weight)
        && !target.load.is_too_high(Some(&new));
    if would_return || !relieves || !is_better {
        mirror.task_changed(None, Some(task));
        return None;
    }
    Some(Move {
        task_id: task.id.clone(),
        task: task_short_name(task),
        from: old.hostname().to_owned(),
        to: new.hostname().to_owned(),
        reason,
    })
}

/// Plans at most `budget` task moves, starting with the busiest nodes. Excludes moves that a later
/// rebalance would reverse.
pub(crate) fn plan(state: &State, budget: usize, now: Duration) -> Vec<Move> {
    let mut mirror = Scheduler::new(state);
    mirror.measure(state);
    // The tasks of a service on one node are equivalent: if one is not worth moving, none of them
    // is.
    let mut groups: BTreeMap<(u32, &str), Vec<&Arc<Task>>> = BTreeMap::new();
    for task in state
        .services()
        .filter_map(|service| movable(state, service))
        .flatten()
        .filter(|task| hidden_data(state, task).is_none())
    {
        groups
            .entry((mirror.index(&task.node_id), &task.service_id))
            .or_default()
            .push(task);
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    let mut moves = Vec::new();
    while !groups.is_empty() && moves.len() < budget {
        groups.sort_by_key(|((node, service), tasks)| {
            Reverse((tasks.len(), mirror.node_with(*node, service).0.weight()))
        });
        groups.retain_mut(|((_, service), tasks)| {
            let Some(task) = tasks.pop().filter(|_| moves.len() < budget) else {
                return false;
            };
            // Use the service's current constraints, because the replacement task will have those.
            let spec = state
                .service(service)
                .and_then(|service| service.spec.as_ref()?.task.clone());
            let next = Task {
                spec,
                ..Task::clone(task)
            };
            let needs = Needs {
                nodes: shared_holders(state, &known_undefined_shared(state, &next)),
                ..Needs::of(&next)
            };
            try_move(&mut mirror, task, &needs, now)
                .map(|found| moves.push(found))
                .is_some()
        });
    }
    moves
}

/// Returns the actions that mark the tasks as moving. The orchestrator replaces them.
pub(crate) fn actions(state: &State, moves: &[Move]) -> Vec<StoreAction> {
    let tasks = moves.iter().filter_map(|found| state.task(&found.task_id));
    tasks
        .map(|task| {
            update(Task {
                moving: true,
                spec: None,
                ..Task::clone(task)
            })
        })
        .collect()
}

/// Moves one task at a time until the Raft term ends, at most `rebalance_per_hour` times per hour.
/// A new leader waits a full interval before its first move, so elections cannot cause extra moves.
pub(crate) async fn run(context: LoopContext) {
    const HOUR: Duration = Duration::from_secs(3600);
    let mut last = Instant::now();
    let work = async {
        loop {
            tokio::time::sleep(USAGE_INTERVAL).await;
            let state = context.consensus.store().state();
            let pause = state
                .cluster()
                .and_then(|cluster| HOUR.checked_div(cluster.spec.as_ref()?.rebalance_per_hour));
            if pause.is_none_or(|pause| last.elapsed() < pause) {
                continue;
            }
            last = Instant::now();
            let moves = plan(&state, 1, context.now());
            if let [found] = &moves[..]
                && context.propose(actions(&state, &moves)).await.is_ok()
            {
                tracing::info!(
                    task = found.task,
                    from = found.from,
                    to = found.to,
                    reason = found.reason,
                    "rebalancing"
                );
            }
        }
    };
    context.cancel.run_until_cancelled(work).await;
}
