//! Finds the tasks that fail an update: those that end early, and those that get no node.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::rollout::excuse;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{RestartCondition, Task, TaskState};
use swarm_store::State;

use crate::orchestrator::enforcer::{meets, previous_constraints};
use crate::orchestrator::global::takes_new;
use crate::orchestrator::restart;
use crate::orchestrator::restored::is_restored;
use crate::orchestrator::slot::{Pass, Slot};
use crate::orchestrator::view::{created_at, ended_by_program, served_for, updated_at};
use crate::timing::PLACEMENT_GRACE;

/// Returns each slot's first task of this update that failed to start or ended within the monitor
/// period. An excused failure does not count; the flag says that its slot has yet to recover.
pub(super) fn ended_early<'a>(
    pass: &mut Pass<'a>,
    slots: &[Slot<'a>],
    started: Duration,
    monitor: Duration,
) -> (Vec<&'a Arc<Task>>, bool) {
    let (state, service) = (pass.state, pass.service);
    let condition = restart::policy(service).condition();
    let failed = |task: &&&'a Arc<Task>| {
        // A successful exit is no failure, unless the restart condition is `any`.
        let succeeded = task.state() == TaskState::Complete && condition != RestartCondition::Any;
        task.spec_version == service.spec_version
            && ended_by_program(task)
            && !succeeded
            && created_at(task) >= started
            && served_for(task).is_none_or(|ran| ran < monitor)
    };
    let (mut counted, mut is_undecided) = (Vec::new(), false);
    for slot in slots {
        let mut ended = slot.tasks.iter().filter(failed).peekable();
        if ended.peek().is_none() {
            continue;
        }
        let has_completed = slot.finished
            && slot
                .tasks
                .last()
                .is_some_and(|it| it.state() == TaskState::Complete);
        let is_final = (slot.finished && !has_completed) || pass.has_given_up(slot);
        let counts =
            |task: &Task| !is_restored(state, service) && excuse(state, service, task).is_none();
        match ended.find(|task| is_final || counts(task)) {
            Some(task) => counted.push(*task),
            None if has_completed => {}
            None => {
                let proven = slot
                    .clean
                    .and_then(|it| it.serving_since())
                    .map(|at| at + monitor);
                is_undecided |= proven.is_none_or(|at| at > pass.now);
                proven
                    .filter(|at| *at > pass.now)
                    .inspect(|at| pass.decision.wake(*at));
            }
        }
    }
    (counted, is_undecided)
}

/// Returns the new tasks that have found no node for too long, in slots that had one.
pub(super) fn unplaced<'a>(
    pass: &mut Pass<'a>,
    slots: &[Slot<'a>],
    started: Duration,
    monitor: Duration,
) -> Vec<&'a Arc<Task>> {
    let overdue = |slot: &Slot<'a>| {
        let task = lacks_node(pass, slot, started)?;
        let due =
            since_epoch(task.reason()?.since.as_ref()?).max(started) + monitor.max(PLACEMENT_GRACE);
        if due > pass.now {
            pass.decision.wake(due);
        }
        (due <= pass.now).then_some(task)
    };
    slots.iter().filter_map(overdue).collect()
}

/// Returns the slot's new task if the update that began at `started` has left it without a node.
pub(super) fn lacks_node<'a>(
    pass: &Pass<'_>,
    slot: &Slot<'a>,
    started: Duration,
) -> Option<&'a Arc<Task>> {
    slot.without_node(pass.state)
        .filter(|_| !slot.moves && !had_no_place(pass, slot, started))
}

/// Whether the slot lacks a node for a reason other than the update that began at `started`.
pub(super) fn had_no_place(pass: &Pass<'_>, slot: &Slot<'_>, started: Duration) -> bool {
    let state = pass.state;
    let ran_during_it = |task: &&Arc<Task>| {
        task.running_since.is_some()
            && updated_at(task) >= started
            && !is_on_closed_node(state, task)
    };
    slot.without_node(state)
        .is_some_and(|task| !is_on_added_node(pass, task))
        && (slot.moves || (slot.dirty.is_none() && !slot.tasks.iter().any(ran_during_it)))
}

/// Whether the task is a global service's, on a node that the previous constraints excluded.
fn is_on_added_node(pass: &Pass<'_>, task: &Task) -> bool {
    pass.state
        .node(&task.node_id)
        .is_some_and(|node| !meets(node, &previous_constraints(pass.service)))
}

/// Whether the task's node takes no new task, whatever its spec.
pub(super) fn is_on_closed_node(state: &State, task: &Task) -> bool {
    !task.node_id.is_empty()
        && !state
            .node(&task.node_id)
            .is_some_and(|node| takes_new(node))
}
