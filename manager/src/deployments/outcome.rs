//! Decides the next outcome of an open deployment. Pure.

use std::time::Duration;

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::rollout::{Assessment, Phase, failure, is_being_removed, worst};
use swarm_proto::time::span;
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{DeployedService, DeploymentOutcome, StackRevision, TaskState};
use swarm_store::State;

use super::records::{self, Verdict};
use super::services::{deployed, unrestored_files};
use crate::orchestrator::is_reconciled;
use crate::orchestrator::restored::awaits_node;

/// Time that a rollback gets, unless the deployment's timeout is longer.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(600);

/// The decision about one deployment.
#[derive(Debug)]
pub(crate) enum Next {
    /// Decide again after a change, or after this time.
    Wait(Option<Duration>),
    /// Record the verdict. For [`DeploymentOutcome::RollingBack`], restore the stack as well.
    Conclude(Verdict),
}

/// Decides about the deployment `head`, which has had its current outcome for `age`.
pub(crate) fn decide(state: &State, head: &StackRevision, age: Duration, now: Duration) -> Next {
    let mut rollout = head.rollout.clone().unwrap_or_default();
    let mut timeout = rollout.timeout.map(|it| span(Some(&it), Duration::ZERO));
    if rollout.reverted {
        timeout = timeout.max(Some(ROLLBACK_TIMEOUT));
    }
    // It may have succeeded after the backup.
    let is_restored = state.was_restored(head.version());
    if is_restored {
        (timeout, rollout.rollback_on_failure) = (None, false);
    }
    let services = awaited(state, head, rollout.reverted);
    let all: Vec<Assessment> = services.iter().map(|one| one.assess(state, now)).collect();
    let last = worst(&all).cloned().unwrap_or_default();
    // The verdict describes what the failure actions of held services leave behind.
    let is_deciding = |one: &DeployedService| {
        let status = state
            .service(&one.id)
            .and_then(|it| it.update_status.as_ref());
        status.is_some_and(|it| it.blocked) && !is_reconciled(state, &one.id, now)
    };
    let failed =
        failure(&all).filter(|_| rollout.rollback_on_failure || !services.iter().any(is_deciding));
    let failed = failed.filter(|it| !is_restored || is_own_failure(state, it, &services));
    let (why, task_id) = if let Some(failed) = failed {
        (failed.text.clone(), failed.task_id.clone())
    } else if last.phase <= Phase::Superseded
        && services
            .iter()
            .all(|one| is_reconciled(state, &one.id, now))
    {
        // A slow stop delays the outcome, but is no failure.
        if timeout.is_none_or(|it| age < it) && has_surplus(state, &head.stack) {
            return Next::Wait(timeout.map(|it| it.saturating_sub(age)));
        }
        return Next::Conclude(match last.phase {
            _ if rollout.reverted => Verdict::new(DeploymentOutcome::RolledBack, None),
            Phase::Done => Verdict::new(DeploymentOutcome::Succeeded, None),
            _ => Verdict::new(DeploymentOutcome::Superseded, Some(last.text)),
        });
    } else if let Some(timeout) = timeout.filter(|timeout| age >= *timeout) {
        (
            format!("timed out after {timeout:?}: {}", last.text),
            last.task_id,
        )
    } else {
        let timers = all
            .iter()
            .filter_map(|one| Some(one.due?.saturating_sub(now)));
        return Next::Wait(timers.chain(timeout.map(|it| it.saturating_sub(age))).min());
    };
    let (outcome, notes) = if rollout.reverted {
        (
            DeploymentOutcome::Failed,
            vec![format!("the rollback failed too: {why}")],
        )
    } else if rollout.rollback_on_failure {
        (DeploymentOutcome::RollingBack, vec![why])
    } else {
        let goes_on = failed.is_none().then(|| "its updates continue".to_owned());
        let files = services
            .iter()
            .filter_map(|one| unrestored_files(state, state.service(&one.id)?));
        (
            DeploymentOutcome::Failed,
            std::iter::once(why).chain(goes_on).chain(files).collect(),
        )
    };
    Next::Conclude(Verdict {
        outcome,
        notes,
        task_id,
    })
}

/// Whether a failure cannot be due to a node, a volume or an image that a restore has yet to bring back.
fn is_own_failure(state: &State, failed: &Assessment, services: &[DeployedService]) -> bool {
    let mut tasks = services
        .iter()
        .flat_map(|it| state.tasks_of_service(&it.id));
    failed.phase == Phase::Failed
        || (state
            .task(&failed.task_id)
            .is_some_and(|it| it.state() != TaskState::Rejected)
            && !tasks.any(|it| awaits_node(state, it)))
}

/// Returns the services of the deployment or, once it is reverted, those that it had changed.
fn awaited(state: &State, head: &StackRevision, is_reverted: bool) -> Vec<DeployedService> {
    let parts = records::parts(state, &head.stack, head.number).into_iter();
    if !is_reverted {
        return parts.flat_map(|part| &part.services).cloned().collect();
    }
    parts
        .flat_map(|part| &part.changes)
        .filter(|change| matches!(change.before, Some(Before::Service(_))) && !change.runs_once)
        .filter_map(|change| state.service_by_name(&change.name))
        .map(|service| deployed(state, service))
        .collect()
}

/// Whether a task that the stack no longer has is still stopping.
fn has_surplus(state: &State, stack: &str) -> bool {
    state.tasks().any(|task| {
        let mut labels = task
            .service_annotations
            .iter()
            .flat_map(|it| it.labels.get(STACK_LABEL));
        labels.any(|it| it == stack) && is_being_removed(state, task)
    })
}
