//! Rolling updates and rollbacks: replaces outdated tasks a few slots at a time and reports
//! progress.
//!
//! Level-triggered: progress is derived from the tasks themselves (outdated, starting or failed),
//! so a new leader continues where the old one stopped.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::actions::update;
use swarm_proto::defaults::UPDATE_MONITOR;
use swarm_proto::privileges::check_allowed;
use swarm_proto::time::{since_epoch, span, timestamp};
use swarm_proto::v1::{
    FailureAction, ObjectKind, RestartCondition, Service, ServiceRevision, ServiceSpec, Task,
    TaskState, Transaction, UpdateConfig, UpdateState, UpdateStatus,
};
use swarm_store::{State, files_of};

use super::convergence::history_mark;
use super::dirty::config;
use super::restart;
use super::slot::{Pass, Slot};
use super::view::{created_at, ended_by_program, is_good, on_departing_node, ran_for};
use crate::certificates::secret_named;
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
pub(crate) fn decide<'a>(pass: &mut Pass<'a>, slots: &[Slot<'a>]) {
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
    match status.map(UpdateStatus::state) {
        Some(state) if state == operation.paused => {
            for slot in needs
                .into_iter()
                .filter(|slot| !slot.touched && departs(slot))
            {
                pass.renew(slot);
            }
        }
        Some(state) if state == operation.begun => {
            let mut status = status.cloned().unwrap_or_default();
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
                status.failed_task_id.clone_from(&first.id);
                if config.failure_action() == FailureAction::Rollback
                    && !service.rolled_back
                    && let Some(earlier) = service.rollback_revision()
                {
                    let message = format!("update rolled back {why}");
                    let Err(reason) = roll_back(pass, earlier, &first.id, message) else {
                        return;
                    };
                    let message =
                        format!("update paused {why}, and cannot be rolled back: {reason}");
                    return set_status(pass, &status, operation.paused, message);
                }
                let message = format!("{} paused {why}", operation.what);
                return set_status(pass, &status, operation.paused, message);
            }
            // Failures within the allowed failure ratio must not block the update of the other
            // slots.
            let failed: HashSet<&str> = failed.iter().map(|task| task.id.as_str()).collect();
            let has_failed = |slot: &Slot<'_>| {
                let mut tasks = slot.tasks.iter();
                tasks.any(|task| failed.contains(task.id.as_str()))
            };
            let in_progress = slots
                .iter()
                .filter(|slot| is_in_progress(slot) && !has_failed(slot))
                .count();
            let newest = newest_start(slots, started, pass.now);
            if done {
                let watched = newest.map_or(Duration::ZERO, |at| at + monitor);
                if in_progress > 0 {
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
            // Replace unhealthy tasks before healthy ones, because that costs no capacity.
            waiting
                .sort_by_key(|slot| (!departs(slot), slot.dirty.is_some_and(|task| is_good(task))));
            let at_once = match usize::try_from(config.parallelism).unwrap_or(usize::MAX) {
                0 => usize::MAX,
                limit => limit.saturating_sub(in_progress),
            };
            for slot in waiting.into_iter().take(at_once) {
                pass.renew(slot);
            }
        }
        _ if done && !is_rolling_back(service) => {}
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

/// Whether an update has failed and the previous spec has just been restored.
fn is_rolling_back(service: &Service) -> bool {
    let status = service.update_status.as_ref();
    service.rolled_back && status.map(UpdateStatus::state) == Some(UpdateState::RollbackStarted)
}

/// Restores an earlier spec, keeping the number of replicas.
///
/// # Errors
/// Fails with the reason if that spec is no longer allowed or possible.
fn roll_back(
    pass: &mut Pass<'_>,
    earlier: &ServiceRevision,
    failed_task_id: &str,
    message: String,
) -> Result<(), String> {
    let service = pass.service;
    let spec = earlier.spec.as_deref().cloned().map(|spec| ServiceSpec {
        mode: service.spec.as_ref().and_then(|spec| spec.mode),
        ..spec
    });
    if let Some(spec) = &spec {
        let cluster = pass.state.cluster().map(|cluster| &**cluster);
        check_allowed(cluster, service.spec.as_ref(), spec).map_err(|(_, message)| message)?;
        check_files_exist(pass.state, spec)?;
    }
    let service = Service {
        spec,
        revision: service.revision + 1,
        rolled_back: true,
        previous_spec: None,
        history: history_mark(pass.state, service, pass.now),
        update_status: Some(UpdateStatus {
            state: UpdateState::RollbackStarted.into(),
            failed_task_id: failed_task_id.to_owned(),
            message,
            ..UpdateStatus::default()
        }),
        ..Service::clone(service)
    };
    let actions = vec![update(service)];
    // Try the rollback on a copy of the state: another service may have taken a port of the old
    // spec, or a network may be gone.
    let trial = Transaction {
        actions: actions.clone(),
        ..Transaction::default()
    };
    let tried = pass.state.apply(pass.state.index() + 1, &trial);
    tried.map_err(|rejection| rejection.message)?;
    pass.decision.push(actions);
    Ok(())
}

/// Fails if a secret or config of `spec` has been removed, so that its tasks could not start or
/// its routes would have no certificate.
fn check_files_exist(state: &State, spec: &ServiceSpec) -> Result<(), String> {
    for container in spec.task.iter().flat_map(|task| &task.container) {
        for kind in [ObjectKind::Secret, ObjectKind::Config] {
            let mut files = files_of(container, kind).iter();
            if let Some(gone) = files.find(|file| state.file(kind, &file.id).is_none()) {
                return Err(format!("{} {} has been removed", kind.word(), gone.name));
            }
        }
    }
    let mut names = spec.routes().iter().map(|route| &route.tls_secret);
    match names.find(|name| !name.is_empty() && secret_named(state, name).is_none()) {
        Some(gone) => Err(format!("secret {gone} has been removed")),
        None => Ok(()),
    }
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

/// Returns each slot's first task of this update that failed to start or ended within the monitor
/// period.
fn failures<'a>(
    slots: &[Slot<'a>],
    service: &Service,
    started: Duration,
    monitor: Duration,
) -> Vec<&'a Arc<Task>> {
    let condition = restart::policy(service).condition();
    let failed = |task: &&&'a Arc<Task>| {
        // A successful exit is no failure, unless the restart condition is `any`.
        let succeeded = task.state() == TaskState::Complete && condition != RestartCondition::Any;
        task.spec_version == service.spec_version
            && ended_by_program(task)
            && !succeeded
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
