//! Decides whether a service's spec has converged at the moment when another replaces it.
//!
//! The result is stored with the revision, so an automatic rollback finds its target after any
//! number of further updates and on any leader.

use std::collections::BTreeMap;
use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::defaults::UPDATE_MONITOR;
use swarm_proto::replace::same_container;
use swarm_proto::task_model::fills_slot;
use swarm_proto::time::{since_epoch, span};
use swarm_proto::v1::{
    DeployedService, FailureAction, RunState, Service, ServiceRevision, ServiceSpec, Task,
    TaskState, UpdateState,
};
use swarm_store::State;

use super::dirty::{SpecCache, is_dirty};
use super::enforcer::{constraints, is_displaced};
use super::slot::SlotKey;
use super::view::{created_at, is_live, is_serving, ran_for};

/// Returns the `history` of an update that replaces the spec of `old` with a new revision. The state
/// machine maintains the history; the update only marks the replaced revision if it did not converge,
/// or ran once. Its tasks, which show that, may be gone by the time of a rollback.
pub(crate) fn history_mark(state: &State, old: &Service, now: Duration) -> Vec<ServiceRevision> {
    let mark = ServiceRevision {
        number: old.revision.max(1),
        unconverged: !has_converged(state, old, now),
        runs_once: !old.is_job() && runs_once(state, old),
        ..ServiceRevision::default()
    };
    Vec::from_iter((mark.unconverged || mark.runs_once).then_some(mark))
}

/// Whether the service's spec is that of a job or a one-shot service. The restart policy alone does not
/// tell, because many servers have `on-failure`. Nor do the tasks of other specs: the failed version of
/// a server may have exited with 0.
pub(crate) fn runs_once(state: &State, service: &Service) -> bool {
    if service.is_job() || service.is_dormant() {
        return true;
    }
    let others = state.services().map(|other| &**other);
    service.may_complete()
        && (has_completed(state, service) || DeployedService::of(service, others).must_complete)
}

/// Whether the last task with the service's container has completed, in every slot that has had one.
fn has_completed(state: &State, service: &Service) -> bool {
    let is_own = |task: &&Task| {
        let specs = task.spec.as_deref().zip(service.task_spec());
        specs.is_some_and(|(own, wanted)| same_container(own, wanted))
    };
    let tasks = state.tasks_of_service(&service.id).map(|task| &**task);
    let mut own: Vec<&Task> = tasks.filter(is_own).collect();
    own.sort_by_key(|task| created_at(task));
    let last: BTreeMap<_, _> = own
        .into_iter()
        .map(|task| (SlotKey::of(task), task))
        .collect();
    !last.is_empty()
        && last
            .values()
            .all(|task| task.state() == TaskState::Complete)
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
        let runs = service.runs.iter();
        let mut own = runs
            .filter(|run| time(run.started_at) >= time(service.revised_at))
            .peekable();
        own.peek().is_some() && own.all(|run| run.state() != RunState::Complete)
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
    let (forced_out, outdated): (Vec<&Task>, Vec<&Task>) = dirty
        .into_iter()
        .partition(|task| differs_only_by_force(task, service));
    if outdated.into_iter().any(fills_slot) {
        return false;
    }
    let monitor = span(service.rollout_config().monitor.as_ref(), UPDATE_MONITOR);
    let has_worked = |task: &&Task| {
        if is_serving(task) {
            task.running_since
                .iter()
                .any(|at| since_epoch(at) + monitor <= now)
        } else {
            ran_for(task).is_some_and(|ran| ran >= monitor)
        }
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
    task.spec.as_deref().zip(new).is_some_and(|(old, new)| {
        let mut forced = old.clone();
        forced.force_update = new.force_update;
        old.force_update != new.force_update && same_container(&forced, new)
    })
}
