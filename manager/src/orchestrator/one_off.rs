//! Builds, stops and deletes one-off tasks: `pre_start` hooks and the tasks of `swarm service run`.
//!
//! Such a task belongs to its service and uses the volumes of one slot, but occupies no slot, gets
//! no traffic and is never restarted.

use std::cmp::Reverse;
use std::time::Duration;

use swarm_proto::actions::update;
use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::network::SLOT_ADDRESSES;
use swarm_proto::one_off::RENEWAL;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Endpoint, HealthConfig, Mount, MountType, Node, NodeAvailability, OneOff, RestartCondition,
    RestartPolicy, Service, Task, TaskSpec, TaskState,
};
use swarm_proto::writers::are_nested;
use swarm_store::State;

use super::enforcer::{blocks_volume_move, constraints, may_stay};
use super::node_down::kept_until;
use super::view::{
    desire, give_up, has_ended, is_draining_gradually, is_live, is_lost, is_shutting_down,
    is_wanted, occupies, updated_at,
};
use super::{Decision, reaper, slot_data};
use crate::scheduler::volume_affinity::next_task;

/// Maximum number of a service's concurrent runs. As many ended runs and hooks are kept.
pub(crate) const RUNS_MAX: usize = 32;
/// Time without a renewal after which a run is overdue, and after which an overdue run is stopped.
const LEASE: Duration = RENEWAL.saturating_mul(3);

/// Builds a one-off task that is prepared but not started. The caller sets its ID.
pub(crate) fn new_task(
    state: &State,
    service: &Service,
    mut spec: TaskSpec,
    origin: OneOff,
    now: Duration,
) -> Task {
    remove_replica_settings(&mut spec);
    let (slot, node_id) = place(state, service, &spec, now);
    Task {
        spec: Some(spec.into()),
        node_id,
        desired_state: TaskState::Ready.into(),
        // Without an endpoint, the task would get its service's ports and routes.
        endpoint: Some(Endpoint::default()),
        spec_version: service.spec_version,
        mount_grants: service.task_grants(),
        one_off: Some(origin),
        ..next_task(service, slot)
    }
}

fn remove_replica_settings(spec: &mut TaskSpec) {
    spec.restart = Some(RestartPolicy {
        condition: RestartCondition::None.into(),
        ..RestartPolicy::default()
    });
    // The replicas may have reserved all of the only suitable node.
    if let Some(resources) = &mut spec.resources {
        resources.reservations = None;
    }
    for network in &mut spec.networks {
        network.aliases.clear();
        network.driver_opts.remove(SLOT_ADDRESSES);
    }
    let container = spec.container.get_or_insert_default();
    // Proxies such as Traefik find their backends by container labels.
    container.labels.retain(|key, _| key == STACK_LABEL);
    container.healthcheck = Some(HealthConfig {
        test: vec!["NONE".to_owned()],
        ..HealthConfig::default()
    });
}

/// Returns the slot whose data the task uses. Also returns that slot's node if the scheduler cannot
/// find it through volume records.
fn place(state: &State, service: &Service, spec: &TaskSpec, now: Duration) -> (u64, String) {
    let rules = constraints(spec.placement.as_ref());
    let node_of = |task: &Task| {
        let node = state.node(&task.node_id)?;
        may_stay(node, &rules).then(|| node.id.clone())
    };
    let live = state
        .tasks_of_service(&service.id)
        .filter(|task| is_live(task));
    let Some(replica) = live.min_by_key(|task| (node_of(task).is_none(), task.slot)) else {
        let slot = match service.mode() {
            Mode::Global(_) | Mode::GlobalJob(_) => 0,
            _ => slot_data::used_last(state, service, now)
                .pop_first()
                .unwrap_or(1),
        };
        return (slot, String::new());
    };
    let is_tied = spec
        .mounts()
        .iter()
        .any(|mount| replica.slot == 0 || mount.r#type() == MountType::Bind);
    (
        replica.slot,
        node_of(replica).filter(|_| is_tied).unwrap_or_default(),
    )
}

/// Returns a mount that `one_off` must not use while `other` runs.
pub(super) fn contested<'a>(one_off: &'a Task, other: &Task) -> Option<&'a Mount> {
    // A new volume starts from the files of a `VOLUME` that it covers.
    let takes_files = |own: &Mount| {
        let mut written = other.written_volumes();
        own.r#type() == MountType::Volume
            && written.any(|it| are_nested(it.path.as_ref(), own.target.as_ref()))
            && other.named_volumes().all(|it| it.source != own.source)
    };
    one_off.written_mounts().find(|own| {
        let mut theirs = other.written_mounts();
        (own.excludes_one_offs() && theirs.any(|it| it.has_source(&own.source))) || takes_files(own)
    })
}

/// Whether the task's program may be running, or may start without a further decision.
pub(super) fn may_be_running(state: &State, task: &Task) -> bool {
    task.state() >= TaskState::Assigned
        && task.desired_state() >= TaskState::Running
        && occupies(state, task)
}

/// Returns a task of the same service that must end before `one_off` starts, and their common mount.
pub(crate) fn other_writer<'a>(
    state: &'a State,
    one_off: &'a Task,
) -> Option<(&'a Task, &'a Mount)> {
    state
        .all_tasks_of_service(&one_off.service_id)
        .filter(|other| other.id != one_off.id && may_be_running(state, other))
        .find_map(|other| Some((&**other, contested(one_off, other)?)))
}

/// Stops the service's one-off tasks that cannot go on, and deletes old ones.
pub(super) fn decide(state: &State, service_id: &str, now: Duration, decision: &mut Decision) {
    let (mut hooks, mut runs): (Vec<&Task>, Vec<&Task>) = (Vec::new(), Vec::new());
    for task in state.one_offs_of_service(service_id) {
        let node = state.node(&task.node_id);
        let is_node_removed = node.is_none() && !task.node_id.is_empty();
        match state.service(service_id) {
            _ if is_node_removed => decision.push(vec![task.removal()]),
            None if has_ended(task) => decision.push(vec![task.removal()]),
            None if task.desired_state() != TaskState::Remove => decision.push(vec![give_up(task)]),
            Some(service) if is_wanted(task) => supervise(state, service, task, now, decision),
            _ if !has_ended(task) => reaper::orphan(task, node, now, decision),
            // A task that was never assigned keeps its addresses until it is deleted.
            _ if task.state() < TaskState::Assigned => decision.push(vec![task.removal()]),
            _ if task.hook().is_some() => hooks.push(task),
            _ => runs.push(task),
        }
    }
    for mut ended in [hooks, runs] {
        ended.sort_by_key(|task| Reverse(task.version()));
        for task in ended.into_iter().skip(RUNS_MAX) {
            decision.push(vec![task.removal()]);
        }
    }
}

fn supervise(
    state: &State,
    service: &Service,
    task: &Task,
    now: Duration,
    decision: &mut Decision,
) {
    if must_stop(state, service, task, now) {
        return decision.push(vec![desire(task, TaskState::Shutdown)]);
    }
    if let Some(until) = kept_until(state, task, now).filter(|until| *until != Duration::MAX) {
        decision.wake(until);
    }
    if let Some(run) = task.one_off.as_ref().filter(|it| it.hook.is_none()) {
        expire(task, run, now, decision);
    }
}

/// Whether the task has ended, is an obsolete hook, or must leave its node. A rolling drain lets
/// an assigned task finish.
pub(super) fn must_stop(state: &State, service: &Service, task: &Task, now: Duration) -> bool {
    let is_assigned = task.state() >= TaskState::Assigned;
    // An interrupted migration can leave its data half changed, so a rollback lets it finish, unless
    // the restored version needs its volumes.
    let outlives_rollback = service.rolled_back
        && task.state() >= TaskState::Starting
        && !task.written_mounts().any(Mount::excludes_one_offs);
    let is_obsolete = !outlives_rollback
        && task.hook().is_some_and(|step| {
            service.pending_hook != Some(step)
                || (!is_assigned && task.spec_version != service.spec_version)
        });
    let evicts = |node: &Node| {
        let may_finish = is_assigned && is_draining_gradually(node);
        is_shutting_down(node)
            || (is_lost(node) && kept_until(state, task, now).is_none())
            || (node.availability() == NodeAvailability::Drain && !may_finish)
    };
    !is_live(task)
        || is_obsolete
        || blocks_volume_move(state, task)
        || (!task.node_id.is_empty() && state.node(&task.node_id).is_none_or(|node| evicts(node)))
}

/// Stops a run whose client is gone. This takes two steps, so that the client can still renew it
/// after a loss of quorum or a jump of the clock.
fn expire(task: &Task, run: &OneOff, now: Duration, decision: &mut Decision) {
    let renewed = updated_at(task);
    if now.abs_diff(renewed) < LEASE {
        decision.wake(renewed + LEASE);
    } else if run.overdue {
        decision.push(vec![desire(task, TaskState::Shutdown)]);
    } else {
        decision.push(vec![update(Task {
            one_off: Some(OneOff {
                overdue: true,
                ..run.clone()
            }),
            spec: None,
            ..task.clone()
        })]);
        decision.wake(now + LEASE);
    }
}
