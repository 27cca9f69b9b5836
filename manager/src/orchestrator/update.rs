//! Rolling updates and rollbacks: replaces outdated tasks a few slots at a time and reports
//! progress.
//!
//! Level-triggered: progress is derived from the tasks themselves (outdated, starting or failed),
//! so a new leader continues where the old one stopped.

mod failures;
mod rollback;

use std::collections::HashSet;
use std::time::Duration;

use swarm_proto::actions::update;
use swarm_proto::defaults::UPDATE_MONITOR;
use swarm_proto::level;
use swarm_proto::time::{since_epoch, span, timestamp};
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    FailureAction, Service, Task, TaskState, UpdateOrder, UpdateState, UpdateStatus,
};

use self::failures::{had_no_place, is_on_closed_node, too_many};
use super::dirty::config;
use super::enforcer::has_new_constraints;
use super::global::Retiring;
use super::slot::{Pass, Slot};
use super::view::{desire, ended_by_itself, is_good, is_wanted, on_departing_node};
use crate::clock::CLOCK_SKEW_MAX;

/// The name and status values of an update or of a rollback.
struct Operation {
    what: &'static str,
    begun: UpdateState,
    paused: UpdateState,
    completed: UpdateState,
}

const UPDATE: Operation = Operation {
    what: "update",
    begun: UpdateState::Updating,
    paused: UpdateState::Paused,
    completed: UpdateState::Completed,
};

const ROLLBACK: Operation = Operation {
    what: "rollback",
    begun: UpdateState::RollbackStarted,
    paused: UpdateState::RollbackPaused,
    completed: UpdateState::RollbackCompleted,
};

/// Advances the update of a service whose slots have been reconciled.
pub(crate) fn decide<'a>(pass: &mut Pass<'a>, slots: &[Slot<'a>], retiring: &Retiring<'a>) {
    let service = pass.service;
    let config = config(service);
    let operation = if service.rolled_back {
        ROLLBACK
    } else {
        UPDATE
    };
    // The slots that still need a new task. Excludes slots whose new task already runs alongside
    // the old one.
    let needs: Vec<&Slot<'_>> = slots
        .iter()
        .filter(|slot| slot.may_start && !slot.renewed && !slot.moves && slot.clean.is_none())
        .filter(|slot| slot.dirty.is_some() || is_finished_dirty(pass, slot))
        .filter(|slot| !pass.has_given_up(slot))
        .collect();
    let done = needs.is_empty()
        && retiring.tasks.is_empty()
        && !slots
            .iter()
            .flat_map(|slot| slot.dirty)
            .any(|task| pass.is_displaced(task))
        && !slots
            .iter()
            .any(|slot| has_old_and_new(slot) && !slot.moves);
    let status = service
        .update_status
        .as_ref()
        .filter(|status| status.spec_version == service.spec_version);
    // A host that shuts down waits for neither a delay nor a pause.
    let state = pass.state;
    let departs = |slot: &Slot<'_>| {
        slot.dirty
            .is_some_and(|task| on_departing_node(state, task))
    };
    let mut kept = slots.iter().flat_map(|slot| slot.clean);
    let is_constrained_anew = kept.any(|task| has_new_constraints(service, task));
    if let Some(status) = status
        .filter(|it| it.state() == operation.paused && has_found_node(pass, slots, retiring, it))
    {
        let status = UpdateStatus {
            failed_task_id: String::new(),
            ..status.clone()
        };
        return set_status(
            pass,
            &status,
            operation.begun,
            format!("{} in progress", operation.what),
        );
    }
    match status.map(UpdateStatus::state) {
        Some(state) if state == operation.paused => {
            for slot in needs
                .into_iter()
                .filter(|slot| !slot.touched && departs(slot))
            {
                pass.renew(slot);
            }
        }
        Some(current) if current == operation.begun => {
            let status = status.cloned().unwrap_or_default();
            let started = status
                .started_at
                .as_ref()
                .map_or(Duration::ZERO, since_epoch);
            let monitor = span(config.monitor.as_ref(), UPDATE_MONITOR);
            let mut failed = failures::ended_early(slots, service, started, monitor);
            let is_start_first = config.order() == UpdateOrder::StartFirst;
            if config.failure_action() != FailureAction::Continue {
                failed.extend(failures::unplaced(pass, slots, started, monitor));
                if let Some(first) = failed.first().filter(|_| too_many(&failed, slots, &config)) {
                    return fail(pass, slots, &operation, status, Some(first));
                }
                // With the default settings, a constraint that no node meets turns a global service off.
                if retiring.are_last
                    && (is_start_first || config.failure_action() == FailureAction::Rollback)
                {
                    return fail(pass, slots, &operation, status, None);
                }
            }
            // Failures within the allowed failure ratio must not block the update of the other
            // slots.
            let failed: HashSet<&str> = failed.iter().map(|task| task.id.as_str()).collect();
            let has_failed = |slot: &Slot<'_>| {
                let mut tasks = slot.tasks.iter();
                tasks.any(|task| failed.contains(task.id.as_str()))
            };
            let placed: Vec<_> = slots
                .iter()
                .filter(|slot| !had_no_place(pass, slot, started))
                .collect();
            let in_progress = placed
                .iter()
                .filter(|slot| is_in_progress(slot) && !has_failed(slot))
                .count();
            let newest = newest_start(slots, started, pass.now);
            if done {
                let watched = newest.map_or(Duration::ZERO, |at| at + monitor);
                if in_progress > 0
                    || (!slots.is_empty()
                        && placed.is_empty()
                        && !slots.iter().any(|slot| slot.moves))
                {
                } else if watched > pass.now {
                    pass.decision.wake(watched);
                } else {
                    let message = format!("{} completed", operation.what);
                    set_status(pass, &status, operation.completed, message);
                }
                return;
            }
            let pause = newest.map_or(Duration::ZERO, |at| {
                at + span(config.delay.as_ref(), Duration::ZERO)
            });
            let mut waiting: Vec<&Slot<'_>> =
                needs.into_iter().filter(|slot| !slot.touched).collect();
            if pause > pass.now {
                pass.decision.wake(pause);
                waiting.retain(|slot| departs(slot));
            }
            // Replace unhealthy tasks first, because that costs no capacity, and last those whose
            // successors need another node, because they may find none.
            waiting.sort_by_key(|slot| {
                let old = slot
                    .dirty
                    .map(|task| (is_on_closed_node(state, task), is_good(task)));
                (!departs(slot), old)
            });
            let at_once = match usize::try_from(config.parallelism).unwrap_or(usize::MAX) {
                0 => usize::MAX,
                limit => limit.saturating_sub(in_progress),
            };
            if waiting.is_empty() && pause <= pass.now && !(is_start_first && in_progress > 0) {
                retire(pass, retiring, at_once);
            }
            for slot in waiting.into_iter().take(at_once) {
                pass.renew(slot);
            }
        }
        _ if done && !is_rolling_back(service) && !is_constrained_anew => {}
        _ => {
            let mut fresh = UpdateStatus {
                started_at: Some(timestamp(pass.now)),
                spec_version: service.spec_version,
                ..UpdateStatus::default()
            };
            // Keep the status message of an automatic rollback, because it states the cause.
            let known = service.update_status.as_ref();
            let known = known.filter(|_| is_rolling_back(service));
            fresh.failed_task_id = known.map_or_else(String::new, |it| it.failed_task_id.clone());
            let message = match (known, service.rolled_back) {
                (Some(known), _) => known.message.clone(),
                (None, true) => "manually requested rollback".to_owned(),
                (None, false) => "update in progress".to_owned(),
            };
            set_status(pass, &fresh, operation.begun, message);
        }
    }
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
fn fail(
    pass: &mut Pass<'_>,
    slots: &[Slot<'_>],
    operation: &Operation,
    mut status: UpdateStatus,
    task: Option<&Task>,
) {
    let service = pass.service;
    let mut may_roll_back =
        config(service).failure_action() == FailureAction::Rollback && !service.rolled_back;
    let mut why = match task {
        None => "because no node meets the constraints".to_owned(),
        Some(task) if ended_by_itself(task) => {
            format!("due to failure or early termination of task {}", task.id)
        }
        Some(task) => {
            // The previous spec could not be placed on a drained or paused node either.
            let slot = slots
                .iter()
                .find(|slot| slot.clean.is_some_and(|new| new.id == task.id));
            may_roll_back &= !slot
                .and_then(|slot| slot.dirty)
                .is_some_and(|old| is_on_closed_node(pass.state, old));
            // A rollback deletes the task, so the message must carry its reason.
            let reason = task.reason().map_or("", |reason| &reason.message);
            format!("because task {} cannot be placed: {reason}", task.id)
        }
    };
    status.failed_task_id = task.map_or_else(String::new, |task| task.id.clone());
    if let Some(earlier) = service.rollback_revision().filter(|_| may_roll_back) {
        let message = format!("update rolled back {why}");
        match rollback::roll_back(pass, earlier, &status.failed_task_id, message) {
            Ok(()) => return,
            Err(reason) => why = format!("{why}, and cannot be rolled back: {reason}"),
        }
    }
    set_status(
        pass,
        &status,
        operation.paused,
        format!("{} paused {why}", operation.what),
    );
}

/// Whether the task that has paused the update lacked only a node, and its slot has one now. That
/// may be the old task's node, if it has come to meet the constraints.
fn has_found_node(
    pass: &Pass<'_>,
    slots: &[Slot<'_>],
    retiring: &Retiring<'_>,
    status: &UpdateStatus,
) -> bool {
    if status.failed_task().is_none() {
        // A global service had no node. Below this level, other pauses may lack their task too.
        let is_global = matches!(pass.service.mode(), Mode::Global(_));
        return is_global && !retiring.are_last && pass.state.feature_level() >= level::OUTAGES;
    }
    slots.iter().any(|slot| {
        (slot.tasks.iter()).any(|task| task.id == status.failed_task_id && !ended_by_itself(task))
            && slot
                .clean
                .is_some_and(|task| task.state() >= TaskState::Assigned)
    })
}

/// Whether an update has failed and the previous spec has just been restored.
fn is_rolling_back(service: &Service) -> bool {
    let status = service.update_status.as_ref();
    service.rolled_back && status.map(UpdateStatus::state) == Some(UpdateState::RollbackStarted)
}

fn set_status(pass: &mut Pass<'_>, before: &UpdateStatus, state: UpdateState, message: String) {
    // Omit the spec history: the state machine maintains it, and it may not fit into a transaction.
    let mut service = Service {
        previous_spec: None,
        history: Vec::new(),
        ..Service::clone(pass.service)
    };
    let completed_at = match state {
        UpdateState::Completed | UpdateState::RollbackCompleted => Some(timestamp(pass.now)),
        _ => None,
    };
    service.update_status = Some(UpdateStatus {
        state: state.into(),
        message,
        completed_at,
        ..before.clone()
    });
    pass.decision.push(vec![update(service)]);
}

/// Whether the slot's last task has an outdated spec, has ended, and may not be restarted under the
/// restart policy.
fn is_finished_dirty(pass: &Pass<'_>, slot: &Slot<'_>) -> bool {
    slot.finished && slot.tasks.last().is_some_and(|task| pass.is_dirty(task))
}

/// Whether the slot's replacement has started but is not yet healthy.
pub(super) fn is_in_progress(slot: &Slot<'_>) -> bool {
    slot.renewed || slot.clean.is_some_and(|task| !is_good(task)) || has_old_and_new(slot)
}

pub(super) fn has_old_and_new(slot: &Slot<'_>) -> bool {
    slot.clean.is_some() && slot.dirty.is_some()
}

/// Returns when the update's latest task began to run, ignoring implausible timestamps.
fn newest_start(slots: &[Slot<'_>], started: Duration, now: Duration) -> Option<Duration> {
    slots
        .iter()
        .filter_map(|slot| slot.clean?.running_since.as_ref())
        .map(since_epoch)
        .filter(|&at| at >= started && at <= now + CLOCK_SKEW_MAX)
        .max()
}
