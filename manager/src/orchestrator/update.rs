//! Replaces tasks of another spec, some slots at a time, and says how it goes: an update, or a rollback.
//!
//! Level-triggered: what is dirty, what is on its way and what has failed is
//! read from the tasks, so another leader goes on where this one stopped.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::defaults::UPDATE_MONITOR;
use swarm_proto::privileges::check_allowed;
use swarm_proto::v1::{
    FailureAction, RestartCondition, Service, ServiceRevision, ServiceSpec, Task, TaskState,
    Transaction, UpdateConfig, UpdateState, UpdateStatus, object,
};

use super::dirty::config;
use super::restart;
use super::slot::{Pass, Slot};
use super::view::{created_at, ended_by_itself, is_good, ran_for, update};
use crate::clock::{CLOCKS_DIFFER, since_epoch, span, timestamp};

/// How an update is spoken of, and a rollback.
struct Words {
    what: &'static str,
    begun: UpdateState,
    paused: UpdateState,
    completed: UpdateState,
}

const UPDATE: Words = Words {
    what: "update",
    begun: UpdateState::Updating,
    paused: UpdateState::Paused,
    completed: UpdateState::Completed,
};

const ROLLBACK: Words = Words {
    what: "rollback",
    begun: UpdateState::RollbackStarted,
    paused: UpdateState::RollbackPaused,
    completed: UpdateState::RollbackCompleted,
};

/// Goes on with the update of a service whose slots are settled.
pub(crate) fn decide<'a>(pass: &mut Pass<'a>, slots: &[Slot<'a>]) {
    let service = pass.service;
    let config = config(service);
    let words = if service.rolled_back {
        ROLLBACK
    } else {
        UPDATE
    };
    // Slots that still need a new task; those where the new one runs beside the old one are on their way.
    let needs: Vec<&Slot<'_>> = slots
        .iter()
        .filter(|slot| slot.may_start && !slot.renewed && !slot.moves && slot.clean.is_none())
        .filter(|slot| slot.dirty.is_some() || is_finished_dirty(pass, slot))
        .filter(|slot| !pass.has_given_up(slot))
        .collect();
    let done = needs.is_empty() && !slots.iter().any(|slot| both(slot) && !slot.moves);
    let status = service
        .update_status
        .as_ref()
        .filter(|status| status.spec_version == service.spec_version);
    match status.map(UpdateStatus::state) {
        Some(state) if state == words.paused => {}
        Some(state) if state == words.begun => {
            let status = status.cloned().unwrap_or_default();
            let started = status
                .started_at
                .as_ref()
                .map_or(Duration::ZERO, since_epoch);
            let monitor = span(config.monitor.as_ref(), UPDATE_MONITOR);
            let failed = failures(slots, service, started, monitor);
            let stop = config.failure_action() != FailureAction::Continue;
            if let (Some(first), true) = (failed.first(), stop && too_many(&failed, slots, &config))
            {
                let why = format!("due to failure or early termination of task {}", first.id);
                if config.failure_action() == FailureAction::Rollback
                    && !service.rolled_back
                    && let Some(earlier) = service.history.last()
                {
                    let Err(reason) = go_back(pass, earlier, format!("update rolled back {why}"))
                    else {
                        return;
                    };
                    let message =
                        format!("update paused {why}, and cannot be rolled back: {reason}");
                    return say(pass, &status, words.paused, message);
                }
                let message = format!("{} paused {why}", words.what);
                return say(pass, &status, words.paused, message);
            }
            // A slot that has failed, and may, does not hold up the others.
            let failed: HashSet<&str> = failed.iter().map(|task| task.id.as_str()).collect();
            let has_failed = |slot: &Slot<'_>| {
                let mut tasks = slot.tasks.iter();
                tasks.any(|task| failed.contains(task.id.as_str()))
            };
            let on_their_way = slots
                .iter()
                .filter(|slot| is_on_its_way(slot) && !has_failed(slot))
                .count();
            let newest = newest_start(slots, started, pass.now);
            if done {
                let watched = newest.map_or(Duration::ZERO, |at| at + monitor);
                if on_their_way > 0 {
                } else if watched > pass.now {
                    pass.decision.wake(watched);
                } else {
                    let message = format!("{} completed", words.what);
                    say(pass, &status, words.completed, message);
                }
                return;
            }
            let pause = newest.map_or(Duration::ZERO, |at| {
                at + span(config.delay.as_ref(), Duration::ZERO)
            });
            if pause > pass.now {
                pass.decision.wake(pause);
                return;
            }
            // What does not run is replaced first: it costs nothing.
            let mut waiting: Vec<&Slot<'_>> =
                needs.into_iter().filter(|slot| !slot.touched).collect();
            waiting.sort_by_key(|slot| slot.dirty.is_some_and(|task| is_good(task)));
            let at_once = match usize::try_from(config.parallelism).unwrap_or(usize::MAX) {
                0 => usize::MAX,
                limit => limit.saturating_sub(on_their_way),
            };
            for slot in waiting.into_iter().take(at_once) {
                pass.renew(slot);
            }
        }
        _ if done && !is_going_back(service) => {}
        _ => {
            let fresh = UpdateStatus {
                started_at: Some(timestamp(pass.now)),
                spec_version: service.spec_version,
                ..UpdateStatus::default()
            };
            // Why it was begun is said already.
            let known = service.update_status.as_ref();
            let known = known.filter(|_| is_going_back(service));
            let message = match (known, service.rolled_back) {
                (Some(known), _) => known.message.clone(),
                (None, true) => "manually requested rollback".to_owned(),
                (None, false) => "update in progress".to_owned(),
            };
            say(pass, &fresh, words.begun, message);
        }
    }
}

/// An update has failed, and the spec before it has just been put back.
fn is_going_back(service: &Service) -> bool {
    let status = service.update_status.as_ref();
    service.rolled_back && status.map(UpdateStatus::state) == Some(UpdateState::RollbackStarted)
}

/// Puts the spec before the update back. The number of replicas stays as it is.
///
/// # Errors
/// It cannot be had any more: why.
fn go_back(pass: &mut Pass<'_>, earlier: &ServiceRevision, message: String) -> Result<(), String> {
    let service = pass.service;
    let spec = earlier.spec.clone().map(|spec| ServiceSpec {
        mode: service.spec.as_ref().and_then(|spec| spec.mode),
        ..spec
    });
    if let Some(spec) = &spec {
        let cluster = pass.state.cluster().map(|cluster| &**cluster);
        check_allowed(cluster, service.spec.as_ref(), spec)?;
    }
    let service = Service {
        spec,
        revision: service.revision + 1,
        rolled_back: true,
        previous_spec: None,
        history: Vec::new(),
        update_status: Some(UpdateStatus {
            state: UpdateState::RollbackStarted.into(),
            message,
            ..UpdateStatus::default()
        }),
        ..Service::clone(service)
    };
    let actions = vec![update(object::Object::Service(service))];
    // On a copy: somebody else may have its port by now, or a network may be gone.
    let trial = Transaction {
        actions: actions.clone(),
        ..Transaction::default()
    };
    let tried = pass.state.apply(pass.state.index() + 1, &trial);
    tried.map_err(|rejection| rejection.message)?;
    pass.decision.push(actions);
    Ok(())
}

fn say(pass: &mut Pass<'_>, before: &UpdateStatus, state: UpdateState, message: String) {
    // Apply keeps the specs before, which may be larger than a transaction.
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
    pass.decision
        .push(vec![update(object::Object::Service(service))]);
}

/// Nothing runs there, by the policy's will, but with an older spec.
fn is_finished_dirty(pass: &Pass<'_>, slot: &Slot<'_>) -> bool {
    slot.finished && slot.tasks.last().is_some_and(|task| pass.is_dirty(task))
}

/// Has a new task that is not good yet.
pub(super) fn is_on_its_way(slot: &Slot<'_>) -> bool {
    slot.renewed || slot.clean.is_some_and(|task| !is_good(task)) || both(slot)
}

pub(super) fn both(slot: &Slot<'_>) -> bool {
    slot.clean.is_some() && slot.dirty.is_some()
}

/// When the last of the update's tasks began to run, as far as clocks can be believed.
fn newest_start(slots: &[Slot<'_>], started: Duration, now: Duration) -> Option<Duration> {
    slots
        .iter()
        .filter_map(|slot| slot.clean?.running_since.as_ref())
        .map(since_epoch)
        .filter(|&at| at >= started && at <= now + CLOCKS_DIFFER)
        .max()
}

/// The first failed task of each slot in which a task of this update ended too early.
fn failures<'a>(
    slots: &[Slot<'a>],
    service: &Service,
    started: Duration,
    monitor: Duration,
) -> Vec<&'a Arc<Task>> {
    let condition = restart::policy(service).condition();
    let failed = |task: &&&'a Arc<Task>| {
        // Work that may end does not fail by ending well.
        let ended_well = task.state() == TaskState::Complete && condition != RestartCondition::Any;
        task.spec_version == service.spec_version
            && ended_by_itself(task)
            && !ended_well
            && created_at(task) >= started
            && ran_for(task).is_none_or(|ran| ran < monitor)
    };
    slots
        .iter()
        .filter_map(|slot| slot.tasks.iter().find(failed).copied())
        .collect()
}

fn too_many(failed: &[&Arc<Task>], slots: &[Slot<'_>], config: &UpdateConfig) -> bool {
    #[allow(clippy::cast_precision_loss)] // a ratio of counts
    let ratio = failed.len() as f32 / slots.len().max(1) as f32;
    ratio > config.max_failure_ratio
}
