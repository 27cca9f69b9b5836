//! Counts a service's unfinished replacements against its parallelism.
//!
//! Updates, drains, rebalancing and volume moves share this count, so that together they disturb
//! no more slots than one of them may.

use std::time::Duration;

use swarm_proto::v1::{FailureAction, NodeAvailability, Task, TaskState, UpdateConfig};
use swarm_store::State;

use super::dirty::monitor;
use super::slot::{Pass, Slot};
use super::view::{
    ended_by_itself, ended_by_program, is_draining_gradually, is_lost, is_serving, served_for,
};

/// Returns how many more slots may be replaced while `busy` ones are unfinished.
pub(super) fn remaining(config: &UpdateConfig, busy: usize) -> usize {
    match usize::try_from(config.parallelism) {
        Ok(0) | Err(_) => usize::MAX,
        Ok(limit) => limit.saturating_sub(busy),
    }
}

/// Whether `failed` of `slots` replacements call for the failure action.
pub(super) fn is_exceeded(config: &UpdateConfig, failed: usize, slots: usize) -> bool {
    #[allow(clippy::cast_precision_loss)] // a ratio of counts
    let ratio = failed as f32 / slots.max(1) as f32;
    config.failure_action() != FailureAction::Continue && ratio > config.max_failure_ratio
}

/// The slots that stand in the way of moving another one.
#[derive(Debug, Default)]
pub(super) struct Obstacles {
    /// The number of slots whose replacement is unfinished.
    pub(super) busy: usize,
    /// Whether failures have paused the moves. A move has no earlier spec to roll back to, so it
    /// pauses until the slots have recovered.
    pub(super) is_paused: bool,
}

/// Counts the obstacles among `slots`. Failing slots are left to the failure action.
pub(super) fn obstacles<'a: 'b, 'b>(
    pass: &mut Pass<'a>,
    slots: impl IntoIterator<Item = &'b Slot<'a>>,
    is_busy: impl Fn(&mut Pass<'a>, &Slot<'a>) -> bool,
) -> Obstacles {
    let config = pass.service.rollout_config();
    let monitor = monitor(pass.service);
    let (mut busy, mut failed, mut all) = (0, 0, 0);
    for slot in slots {
        all += 1;
        if has_lost_its_place(pass.state, slot) {
            continue;
        }
        if is_failing(pass, slot, monitor) {
            failed += 1;
        } else if is_busy(pass, slot) {
            busy += 1;
        }
    }
    Obstacles {
        busy,
        is_paused: is_exceeded(&config, failed, all),
    }
}

/// Whether the slot's task has replaced another, and has not proven itself yet.
pub(super) fn is_on_probation(pass: &mut Pass<'_>, slot: &Slot<'_>) -> bool {
    slot.tasks.len() > 1
        && slot
            .clean
            .is_some_and(|task| is_serving(task) && !pass.is_proven(task))
}

/// Whether the slot's latest attempt ended within the monitor period, and none has outlived it since.
fn is_failing(pass: &mut Pass<'_>, slot: &Slot<'_>, monitor: Duration) -> bool {
    let latest = slot.tasks.iter().rfind(|task| {
        slot.clean.is_none_or(|clean| clean.id != task.id)
            && task.state() >= TaskState::Assigned
            && !slot.has_outlived(task)
    });
    let ended_early = latest.is_some_and(|task| {
        ended_by_program(task)
            && !pass.is_dirty(task)
            && served_for(task).is_none_or(|ran| ran < monitor)
    });
    // A slot that will not be restarted counts only during the drain that it has failed in.
    let is_past = slot.finished && !slot.tasks.iter().any(|task| was_drained(pass.state, task));
    if !ended_early || is_past {
        return false;
    }
    let running = slot.clean.filter(|task| is_serving(task));
    let Some(since) = running.and_then(|task| task.serving_since()) else {
        return true;
    };
    let proven_at = since + monitor;
    if proven_at > pass.now {
        pass.decision.wake(proven_at);
    }
    proven_at > pass.now
}

fn was_drained(state: &State, task: &Task) -> bool {
    task.state() == TaskState::Shutdown
        && state
            .node(&task.node_id)
            .is_some_and(|node| is_draining_gradually(node))
}

/// Whether the slot has no node for another reason than that its task was stopped to be replaced.
fn has_lost_its_place(state: &State, slot: &Slot<'_>) -> bool {
    let last = slot.tasks.iter().rfind(|task| task.running_since.is_some());
    let node = last
        .filter(|task| !ended_by_itself(task))
        .and_then(|task| state.node(&task.node_id));
    let was_replaced = node.is_some_and(|node| {
        !is_lost(node)
            && (node.availability() != NodeAvailability::Drain || is_draining_gradually(node))
    });
    slot.dirty.is_none() && slot.without_node(state).is_some() && !was_replaced
}
