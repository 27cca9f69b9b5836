//! Decides whether a service's spec has converged at the moment when another replaces it.
//!
//! The result is stored with the revision, so an automatic rollback finds its target after any
//! number of further updates and on any leader.

use swarm_proto::defaults::UPDATE_MONITOR;
use swarm_proto::level::PULL_POLICY;
use swarm_proto::v1::{FailureAction, Service, ServiceRevision, Task, TaskState, UpdateState};
use swarm_store::State;

use super::dirty::{SpecCache, config, is_dirty};
use super::view::{is_good, is_live, ran_for};
use crate::clock::span;

/// Returns the `history` of an update that replaces the spec of `old` with a new revision. The state
/// machine maintains the history; the update only marks the replaced revision if it did not converge.
pub(crate) fn history_mark(state: &State, old: &Service) -> Vec<ServiceRevision> {
    if state.feature_level() < PULL_POLICY || has_converged(state, old) {
        return Vec::new();
    }
    vec![ServiceRevision {
        number: old.revision.max(1),
        unconverged: true,
        ..ServiceRevision::default()
    }]
}

fn has_converged(state: &State, service: &Service) -> bool {
    // A job has no rolling updates.
    if service.spec.as_ref().is_none_or(|spec| spec.is_job()) {
        return true;
    }
    let compared = SpecCache::default();
    let tasks = state.tasks_of_service(&service.id).map(|task| &**task);
    let (outdated, current): (Vec<&Task>, Vec<&Task>) =
        tasks.partition(|task| is_dirty(task, service, &compared));
    let is_rolled_out = !outdated.into_iter().any(is_live);
    let config = config(service);
    let tolerates_failures =
        config.failure_action() == FailureAction::Continue || config.max_failure_ratio > 0.0;
    let status = service.update_status.as_ref();
    let is_current = status.is_some_and(|status| status.spec_version == service.spec_version);
    match status.map_or(UpdateState::Unspecified, |status| status.state()) {
        UpdateState::Completed | UpdateState::RollbackCompleted
            if is_current && !tolerates_failures =>
        {
            true
        }
        // This includes a service's first spec. It counts while its tasks are still starting.
        UpdateState::Unspecified | UpdateState::Completed | UpdateState::RollbackCompleted => {
            let monitor = span(config.monitor.as_ref(), UPDATE_MONITOR);
            let has_worked =
                |task: &&Task| is_good(task) || ran_for(task).is_some_and(|ran| ran >= monitor);
            let has_failed =
                |task: &&Task| matches!(task.state(), TaskState::Failed | TaskState::Rejected);
            is_rolled_out && (current.iter().any(has_worked) || !current.iter().any(has_failed))
        }
        _ if is_current => false,
        // An update was unfinished when a change came that replaces no task.
        _ => {
            is_rolled_out
                && current
                    .into_iter()
                    .filter(|task| is_live(task))
                    .all(is_good)
        }
    }
}
