//! Decides whether a service's spec has converged at the moment when another replaces it.
//!
//! The result is stored with the revision, so an automatic rollback finds its target after any
//! number of further updates and on any leader.

use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::defaults::UPDATE_MONITOR;
use swarm_proto::level::PULL_POLICY;
use swarm_proto::replace::same_container;
use swarm_proto::task_model::fills_slot;
use swarm_proto::time::{since_epoch, span};
use swarm_proto::v1::{
    FailureAction, RunState, Service, ServiceRevision, ServiceSpec, Task, TaskState, UpdateState,
};
use swarm_store::State;

use super::dirty::{SpecCache, is_dirty};
use super::enforcer::{constraints, is_displaced};
use super::view::{is_live, is_serving, ran_for};

/// Returns the `history` of an update that replaces the spec of `old` with a new revision. The state
/// machine maintains the history; the update only marks the replaced revision if it did not converge.
pub(crate) fn history_mark(state: &State, old: &Service, now: Duration) -> Vec<ServiceRevision> {
    if state.feature_level() < PULL_POLICY || has_converged(state, old, now) {
        return Vec::new();
    }
    vec![ServiceRevision {
        number: old.revision.max(1),
        unconverged: true,
        ..ServiceRevision::default()
    }]
}

/// Returns the version to which the service's update can still return: the last one that converged,
/// until the current one has.
pub(crate) fn fallback_version<'a>(
    state: &State,
    service: &'a Service,
    now: Duration,
) -> Option<&'a ServiceSpec> {
    let earlier = service.rollback_revision()?.spec.as_deref()?;
    let is_open = if service.is_job() {
        service.current_run().is_some_and(|run| {
            run.state() != RunState::Complete && time(run.started_at) >= time(service.revised_at)
        })
    } else {
        !has_converged(state, service, now)
    };
    (is_open && !service.rolled_back).then_some(earlier)
}

fn time(at: Option<Timestamp>) -> Option<Duration> {
    at.as_ref().map(since_epoch)
}

fn has_converged(state: &State, service: &Service, now: Duration) -> bool {
    // A job has no rolling updates.
    if service.spec.as_ref().is_none_or(|spec| spec.is_job()) || has_completed_cleanly(service) {
        return true;
    }
    let constraints = constraints(service.placement());
    let compared = SpecCache::default();
    let tasks = state.tasks_of_service(&service.id).map(|task| &**task);
    let (dirty, current): (Vec<&Task>, Vec<&Task>) = tasks.partition(|task| {
        is_dirty(task, service, &compared) || is_displaced(state, service, task, &constraints)
    });
    let (forced_out, outdated): (Vec<&Task>, Vec<&Task>) =
        (dirty.into_iter()).partition(|task| differs_only_by_force(task, service));
    if outdated.into_iter().any(fills_slot) {
        return false;
    }
    let monitor = span(service.rollout_config().monitor.as_ref(), UPDATE_MONITOR);
    let has_worked = |task: &&Task| match is_serving(task) {
        true => (task.running_since.iter()).any(|at| since_epoch(at) + monitor <= now),
        false => ran_for(task).is_some_and(|ran| ran >= monitor),
    };
    if forced_out.iter().any(has_worked) {
        return true;
    }
    let status = service.update_status.as_ref();
    match status.map_or(UpdateState::Unspecified, |status| status.state()) {
        // This includes a service's first spec. It counts while its tasks are still starting.
        UpdateState::Unspecified | UpdateState::Completed | UpdateState::RollbackCompleted => {
            let has_failed =
                |task: &&Task| matches!(task.state(), TaskState::Failed | TaskState::Rejected);
            current.iter().any(has_worked) || !current.iter().any(has_failed)
        }
        // A paused update keeps its status, even if its tasks then run for months.
        _ => {
            let mut live = current.into_iter().filter(|task| is_live(task)).peekable();
            live.peek().is_some() && live.all(|task| has_worked(&task))
        }
    }
}

/// Whether the update to the current revision completed under rules that tolerate no failure.
fn has_completed_cleanly(service: &Service) -> bool {
    let config = service.rollout_config();
    let is_strict =
        config.failure_action() != FailureAction::Continue && config.max_failure_ratio <= 0.0;
    is_strict
        && service.update_status.as_ref().is_some_and(|status| {
            status.spec_version == service.spec_version
                && status.completed_at.is_some()
                // A later revision that replaced no task may have changed the rules.
                && time(status.completed_at) >= time(service.revised_at)
        })
}

/// Whether `task` is outdated only by a forced update, such as the one for a changed secret.
fn differs_only_by_force(task: &Task, service: &Service) -> bool {
    let new = service.task_spec();
    (task.spec.as_deref().zip(new)).is_some_and(|(old, new)| {
        let mut forced = old.clone();
        forced.force_update = new.force_update;
        old.force_update != new.force_update && same_container(&forced, new)
    })
}
