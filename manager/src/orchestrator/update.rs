//! Rolling updates and rollbacks: replaces outdated tasks a few slots at a time and reports
//! progress.
//!
//! Level-triggered: progress is derived from the tasks themselves (outdated, starting or failed),
//! so a new leader continues where the old one stopped.

mod failures;
pub(super) mod held;
pub(super) mod paused;
mod rollback;
mod status;
mod turn;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::defaults::UPDATE_MONITOR;
use swarm_proto::time::{since_epoch, span, timestamp};
use swarm_proto::v1::{
    FailureAction, Service, Task, TaskState, UpdateOrder, UpdateState, UpdateStatus,
};

use self::failures::{had_no_place, is_on_closed_node, lacks_node};
use self::status::{Operation, set_status};
use super::enforcer::has_new_constraints;
use super::global::Retiring;
use super::restored::is_restored;
use super::slot::{Pass, Slot};
use super::view::{
    current_update, desire, ended_by_itself, has_ended, is_serving, is_wanted, on_departing_node,
    on_lost_node,
};
use super::{budget, members};
use crate::clock::CLOCK_SKEW_MAX;
use crate::scheduler::headroom;

/// Advances the update of a service whose slots have been reconciled.
pub(crate) fn decide<'a>(pass: &mut Pass<'a>, slots: &[Slot<'a>], retiring: &Retiring<'a>) {
    let service = pass.service;
    let operation = Operation::of(service);
    match current_update(service) {
        Some(status) if status.state() == operation.begun && turn::report(pass, status) => {}
        Some(status) if status.blocked && !is_blocked(pass, slots, retiring, status) => {
            let status = UpdateStatus {
                failed_task_id: String::new(),
                blocked: false,
                ..status.clone()
            };
            let message = format!("{} in progress", operation.what);
            set_status(pass, &status, operation.begun, message);
        }
        Some(status) if status.state() == operation.paused => {
            for slot in slots {
                if !slot.touched && departs(pass, slot) && needs_task(pass, slot) {
                    pass.renew(slot);
                }
            }
            if status.blocked {
                ask_for_node(pass, slots);
            }
        }
        Some(status) if status.state() == operation.begun => advance(pass, slots, retiring, status),
        _ => {
            let mut kept = slots.iter().flat_map(|slot| slot.clean);
            if !is_replaced(pass, slots, retiring)
                || is_rolling_back(service)
                || kept.any(|task| has_new_constraints(service, task))
            {
                begin(pass);
            }
        }
    }
}

fn begin(pass: &mut Pass<'_>) {
    let service = pass.service;
    // Keep the status message of an automatic rollback, because it states the cause.
    let known = service.update_status.as_ref();
    let known = known.filter(|_| is_rolling_back(service));
    let fresh = UpdateStatus {
        started_at: Some(timestamp(pass.now)),
        spec_version: service.spec_version,
        ..known.cloned().unwrap_or_default()
    };
    let message = match (known, service.rolled_back) {
        (Some(known), _) => known.message.clone(),
        (None, true) => "manually requested rollback".to_owned(),
        (None, false) => "update in progress".to_owned(),
    };
    set_status(pass, &fresh, Operation::of(service).begun, message);
}

/// Fails, continues or completes an update that has begun.
fn advance<'a>(
    pass: &mut Pass<'a>,
    slots: &[Slot<'a>],
    retiring: &Retiring<'a>,
    status: &UpdateStatus,
) {
    let (config, started) = (pass.service.rollout_config(), started_at(status));
    let monitor = span(config.monitor.as_ref(), UPDATE_MONITOR);
    let (mut failed, is_undecided) = failures::ended_early(pass, slots, started, monitor);
    if config.failure_action() != FailureAction::Continue && !is_restored(pass.state, pass.service)
    {
        failed.extend(failures::unplaced(pass, slots, started, monitor));
    }
    if budget::is_exceeded(&config, failed.len(), slots.len()) {
        return fail(pass, slots, status, failed.first().map(|task| &***task));
    }
    if has_no_node(pass.service, retiring) {
        return fail(pass, slots, status, None);
    }
    if is_undecided {
        // Only the slots that have tried the new version try it again.
        for slot in slots {
            if !slot.touched
                && needs_task(pass, slot)
                && (pass.failed_beside(slot).is_some() || departs(pass, slot))
            {
                pass.renew(slot);
            }
        }
        return;
    }
    // Failures within the allowed failure ratio must not block the update of the other slots.
    let failed: HashSet<&str> = failed.iter().map(|task| task.id.as_str()).collect();
    let has_failed = |slot: &Slot<'_>| slot.tasks.iter().any(|task| failed.contains(&*task.id));
    let placed = Vec::from_iter(
        slots
            .iter()
            .filter(|slot| !had_no_place(pass, slot, started)),
    );
    // Until one task of the new version has proven itself, each of them counts as unfinished.
    let is_proven = pass.is_version_proven();
    let is_on_trial = |task: &Arc<Task>| !is_proven && !on_lost_node(pass.state, task);
    let busy = placed
        .iter()
        .filter(|slot| slot.is_in_progress() || slot.clean.is_some_and(is_on_trial))
        .filter(|slot| !has_failed(slot) && !retiring.delays(slot))
        .count();
    let newest = newest_start(slots, started, pass.now);
    let after = |span| newest.map_or(Duration::ZERO, |at| at + span);
    if !is_replaced(pass, slots, retiring) {
        let due = after(span(config.delay.as_ref(), Duration::ZERO));
        return replace_next(pass, slots, retiring, busy, due);
    }
    let runs_nowhere =
        !slots.is_empty() && placed.is_empty() && !slots.iter().any(|slot| slot.moves);
    if busy > 0 || runs_nowhere {
        return;
    }
    if after(monitor) > pass.now {
        return pass.decision.wake(after(monitor));
    }
    let operation = Operation::of(pass.service);
    let message = format!("{} completed", operation.what);
    set_status(pass, status, operation.completed, message);
}

/// Begins as many replacements as fit beside `busy` unfinished ones, once the delay ends at `due`.
fn replace_next<'a>(
    pass: &mut Pass<'a>,
    slots: &[Slot<'a>],
    retiring: &Retiring<'a>,
    busy: usize,
    due: Duration,
) {
    let config = pass.service.rollout_config();
    let mut waiting = Vec::from_iter(
        slots
            .iter()
            .filter(|slot| !slot.touched && needs_task(pass, slot)),
    );
    if members::keeps_quorum(pass.state, pass.service) {
        // The other members wait for one that does not serve, so nothing may delay its repair.
        let is_absent = |slot: &mut &Slot<'_>| !slot.dirty.is_some_and(|task| is_serving(task));
        let absent: Vec<_> = waiting.extract_if(.., is_absent).collect();
        if !absent.is_empty() {
            return absent.into_iter().for_each(|slot| pass.renew(slot));
        }
    }
    if due > pass.now {
        pass.decision.wake(due);
        waiting.retain(|slot| departs(pass, slot));
    }
    let at_once = budget::remaining(&config, busy);
    if at_once == 0 {
        return;
    }
    // Begin on the nodes with the least room. Their successors may have to start elsewhere, and
    // later ones then fill the gaps, which restores the spread.
    let room = headroom::by_node(pass.state, pass.service);
    // A stopping task still holds its reservation, so the scheduler could not yet fill its gap.
    let freeing = slots
        .iter()
        .filter(|slot| !room.is_empty() && is_freeing_room(pass, slot));
    let at_once = at_once.saturating_sub(freeing.count());
    // Replace unhealthy tasks first, because that costs no capacity, and last those whose
    // successors need another node, because they may find none.
    waiting.sort_by_key(|slot| {
        let old = slot.dirty.map(|task| {
            (
                is_on_closed_node(pass.state, task),
                is_serving(task),
                room.get(task.node_id.as_str()).copied(),
            )
        });
        (!departs(pass, slot), old)
    });
    let awaits_start = config.order() == UpdateOrder::StartFirst && busy > 0;
    if waiting.is_empty() && due <= pass.now && !awaits_start {
        retire(pass, retiring, at_once.min(retiring.replaceable(slots)));
    }
    for slot in waiting.into_iter().take(at_once) {
        pass.renew(slot);
    }
}

/// Whether the slot's new task has taken over from one that is still stopping.
fn is_freeing_room(pass: &Pass<'_>, slot: &Slot<'_>) -> bool {
    !slot.is_in_progress()
        && slot.clean.is_some_and(|new| {
            slot.tasks.iter().any(|old| {
                old.id != new.id && !has_ended(old) && !is_on_closed_node(pass.state, old)
            })
        })
}

/// Whether the slot is outdated and has no new task yet.
fn needs_task<'a>(pass: &Pass<'a>, slot: &Slot<'a>) -> bool {
    (slot.may_start && !slot.renewed && !slot.moves && slot.clean.is_none())
        && (slot.dirty.is_some() || is_finished_dirty(pass, slot))
        && !pass.has_given_up(slot)
}

/// Whether no old task is left that the update could replace.
fn is_replaced<'a>(pass: &Pass<'a>, slots: &[Slot<'a>], retiring: &Retiring<'_>) -> bool {
    retiring.tasks.is_empty()
        && !slots.iter().any(|slot| {
            needs_task(pass, slot)
                || slot.dirty.is_some_and(|task| pass.is_displaced(task))
                || (slot.has_old_and_new() && !slot.moves)
        })
}

/// Whether the old task's host shuts down. It waits for neither a delay nor a pause.
fn departs(pass: &Pass<'_>, slot: &Slot<'_>) -> bool {
    slot.dirty
        .is_some_and(|task| on_departing_node(pass.state, task))
}

/// Whether the update still lacks a node or a member.
fn is_blocked<'a>(
    pass: &Pass<'a>,
    slots: &[Slot<'a>],
    retiring: &Retiring<'_>,
    status: &UpdateStatus,
) -> bool {
    // A slot whose old node is lost gets a stand-in, which may not have been scheduled yet.
    let is_still_unplaced = |slot: &Slot<'a>| {
        slot.stranded.is_some_and(|old| pass.is_dirty(old))
            && pass.earlier_version(slot.place).is_none()
            && slot.is_in_progress()
    };
    // An outage can remove the task that lacks a node, or its predecessor. Neither makes room.
    let is_placed = |task: &Arc<Task>| task.state() >= TaskState::Assigned;
    let is_placed_nowhere = !slots.iter().any(|slot| slot.clean.is_some_and(is_placed))
        && slots.iter().any(|slot| slot.dirty.is_some());
    has_no_node(pass.service, retiring)
        || (pass.awaited_member.is_some() && status.state() == Operation::of(pass.service).begun)
        || is_placed_nowhere
        || slots.iter().any(|slot| {
            is_still_unplaced(slot) || lacks_node(pass, slot, started_at(status)).is_some()
        })
}

/// Keeps one new task waiting for a node, since its placement is what resumes a blocked update.
fn ask_for_node<'a>(pass: &mut Pass<'a>, slots: &[Slot<'a>]) {
    let is_at_rest = |slot: &Slot<'_>| {
        slot.clean.is_none() && !slot.touched && slot.stranded.is_none() && !departs(pass, slot)
    };
    if slots.iter().all(is_at_rest)
        && let Some(slot) = slots.iter().find(|slot| needs_task(pass, slot))
    {
        pass.renew(slot);
    }
}

/// Whether the update fails because it would leave a global service without a node. With the
/// default settings, a constraint that no node meets turns the service off instead.
fn has_no_node(service: &Service, retiring: &Retiring<'_>) -> bool {
    let config = service.rollout_config();
    retiring.are_last
        && match config.failure_action() {
            FailureAction::Continue => false,
            FailureAction::Pause => config.order() == UpdateOrder::StartFirst,
            FailureAction::Rollback => true,
        }
}

fn started_at(status: &UpdateStatus) -> Duration {
    status
        .started_at
        .as_ref()
        .map_or(Duration::ZERO, since_epoch)
}

/// Stops tasks of a global service on excluded nodes, so that at most `at_once` are stopping.
fn retire(pass: &mut Pass<'_>, retiring: &Retiring<'_>, at_once: usize) {
    let (running, stopping): (Vec<&Task>, Vec<&Task>) = retiring
        .tasks
        .iter()
        .map(|task| &***task)
        .partition(|task| is_wanted(task));
    for task in running
        .into_iter()
        .take(at_once.saturating_sub(stopping.len()))
    {
        pass.decision.push(vec![desire(task, TaskState::Shutdown)]);
    }
}

/// Applies the failure action. Without a `task`, the cause is that a global service has no node.
fn fail(pass: &mut Pass<'_>, slots: &[Slot<'_>], status: &UpdateStatus, task: Option<&Task>) {
    let mut may_roll_back = true;
    let why = match task {
        None => "because no node meets the constraints".to_owned(),
        Some(task) if ended_by_itself(task) => {
            format!("due to failure or early termination of task {}", task.id)
        }
        Some(task) => {
            // The previous spec could not be placed on a drained or paused node either.
            let slot = slots
                .iter()
                .find(|slot| slot.clean.is_some_and(|new| new.id == task.id));
            may_roll_back = !slot
                .and_then(|slot| slot.dirty)
                .is_some_and(|old| is_on_closed_node(pass.state, old));
            // A rollback deletes the task, so the message must carry its reason.
            let reason = task.reason().map_or("", |reason| &reason.message);
            format!("because task {} cannot be placed: {reason}", task.id)
        }
    };
    let status = UpdateStatus {
        failed_task_id: task.map_or_else(String::new, |task| task.id.clone()),
        blocked: !task.is_some_and(ended_by_itself),
        awaited_member: String::new(),
        ..status.clone()
    };
    rollback::roll_back_or_pause(pass, &status, why, may_roll_back);
}

/// Whether an update has failed and the previous spec has just been restored.
fn is_rolling_back(service: &Service) -> bool {
    let status = service.update_status.as_ref();
    service.rolled_back && status.map(UpdateStatus::state) == Some(UpdateState::RollbackStarted)
}

/// Whether the slot's last task has an outdated spec, has ended, and may not be restarted under the
/// restart policy.
fn is_finished_dirty(pass: &Pass<'_>, slot: &Slot<'_>) -> bool {
    slot.finished && slot.tasks.last().is_some_and(|task| pass.is_dirty(task))
}

/// Returns when the update's latest task began to serve, ignoring implausible timestamps.
fn newest_start(slots: &[Slot<'_>], started: Duration, now: Duration) -> Option<Duration> {
    slots
        .iter()
        .filter_map(|slot| slot.clean?.serving_since())
        .filter(|&at| at >= started && at <= now + CLOCK_SKEW_MAX)
        .max()
}
