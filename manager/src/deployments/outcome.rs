//! Decides the next outcome of an open deployment. Pure.

use std::time::Duration;

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::rollout::{Assessment, Phase, failure, is_being_removed, reached, worst};
use swarm_proto::time::{since_epoch, span};
use swarm_proto::v1::stack_change::Before;
use swarm_proto::v1::{
    DeployedService, DeploymentOutcome, ObjectKind, Rollout, StackRevision, TaskState,
};
use swarm_store::State;

use super::records::{self, Verdict};
use super::services::{deployed, unrestored_files};
use crate::orchestrator::restored::{self, awaits_node};
use crate::orchestrator::view::{ended_by_program, updated_at};
use crate::orchestrator::{Decision, is_held, is_reconciled};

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
    let Terms {
        rollout,
        timeout,
        services,
        is_restored,
        is_released,
    } = Terms::of(state, head, now);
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
    let failed = failed.filter(|it| !is_restored || is_own_failure(state, it, &services, now));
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
        let goes_on = if is_released {
            Some("the deployment did not change that service, and the other services run the new release".to_owned())
        } else {
            failed.is_none().then(|| "its updates continue".to_owned())
        };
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

/// What a deployment is judged by at this moment.
struct Terms {
    /// The stored settings, without a rollback that no longer applies.
    rollout: Rollout,
    timeout: Option<Duration>,
    /// The services whose state decides the outcome.
    services: Vec<DeployedService>,
    /// Whether the deployment has come with a restored backup.
    is_restored: bool,
    /// Whether only services remain whose outage the deployment has no part in.
    is_released: bool,
}

impl Terms {
    fn of(state: &State, head: &StackRevision, now: Duration) -> Self {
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
        let mut services = awaited(state, head, rollout.reverted);
        // These are judged last, and their failure leaves the release in place.
        let unaffected = if is_restored {
            Vec::new()
        } else {
            unaffected_outages(state, head, &services)
        };
        let mut own = services.clone();
        own.retain(|it| !unaffected.contains(&it.id));
        let is_done = |it: &DeployedService| {
            it.assess(state, now).phase == Phase::Done && is_reconciled(state, &it.id, now)
        };
        let is_released = !unaffected.is_empty() && own.iter().all(is_done);
        if is_released {
            rollout.rollback_on_failure = false;
        } else {
            services = own;
        }
        Self {
            rollout,
            timeout,
            services,
            is_restored,
            is_released,
        }
    }
}

/// Whether a failure cannot be due to a node, a volume or an image that a restore has yet to bring back.
fn is_own_failure(
    state: &State,
    failed: &Assessment,
    services: &[DeployedService],
    now: Duration,
) -> bool {
    // A run whose task went with its node counts as failed, until that task is replaced.
    let may_be_replaced = |it: &DeployedService| {
        let awaited = |service| restored::awaited(state, service, now, &mut Decision::default());
        state.service(&it.id).and_then(|it| awaited(it)).is_some()
            || !is_reconciled(state, &it.id, now)
    };
    let has_ended = state
        .task(&failed.task_id)
        .is_some_and(|it| ended_by_program(it));
    if !has_ended && services.iter().any(may_be_replaced) {
        return false;
    }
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

/// Returns the IDs of the services that only wait for a node, and that the deployment has neither
/// changed nor needs. A rollback would not help them.
fn unaffected_outages(
    state: &State,
    head: &StackRevision,
    services: &[DeployedService],
) -> Vec<String> {
    let began = head.meta.and_then(|it| it.created_at);
    let began = began.as_ref().map_or(Duration::ZERO, since_epoch);
    let mut waiting = Vec::from_iter(services.iter().map(|it| it.id.clone()));
    waiting.retain(|id| {
        let tasks = || state.tasks_of_service(id);
        tasks().any(|it| awaits_node(state, it))
            && !tasks().any(|it| ended_by_program(it) && updated_at(it) >= began)
    });
    let parts = records::parts(state, &head.stack, head.number);
    let is_changed = |name: &str| {
        let mut changes = parts.iter().flat_map(|part| &part.changes);
        changes.any(|it| it.kind == ObjectKind::Service.word() && it.name == name)
    };
    for service in services.iter().filter_map(|it| state.service(&it.id)) {
        if waiting.is_empty() {
            break;
        }
        let mut needed = Vec::new();
        if is_changed(service.name()) {
            needed.push(&**service);
            needed.extend(reached(state, service));
        }
        if is_held(state, service) {
            let declared = service.spec.iter().flat_map(|it| &it.depends_on);
            needed.extend(declared.filter_map(|it| Some(&**state.service_by_name(&it.service)?)));
        }
        waiting.retain(|id| needed.iter().all(|it| it.id != *id));
    }
    waiting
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
