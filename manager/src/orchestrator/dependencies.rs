//! Holds back each version of a service until its dependencies (`depends_on`) are met.
//!
//! Once a version has started, it is restarted and scaled regardless of them.

use std::collections::BTreeMap;
use std::time::Duration;

use prost_types::Timestamp;
use swarm_proto::blocker::Blocker;
use swarm_proto::defaults::NO_SUITABLE_NODE;
use swarm_proto::replace::is_up_to_date;
use swarm_proto::task_model::is_counted;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{DependencyCondition, RunState, Service, Task, TaskState, UpdateState};
use swarm_store::State;

use super::hold::{Hold, is_released, runs_revision, serving_task};
use super::restart::was_rejected;
use super::view::{created_at, current_update, is_pending_with, is_serving};
use super::{Decision, members};

/// Returns the dependency that holds back the service's current version, preferring a failed one.
pub(super) fn unmet(state: &State, service: &Service, decision: &mut Decision) -> Option<Hold> {
    let wanted = &service.spec.as_ref()?.depends_on;
    if wanted.is_empty() || service.rolled_back || is_released(state, service) {
        return None;
    }
    let serving = serving_task(state, service);
    let deployed = serving.and_then(|task| deployed_at(state, service, task));
    let since = deployed.unwrap_or_else(|| time(service.revised_at));
    let holds = wanted.iter().filter_map(|dependency| {
        let condition = dependency.condition();
        // An operator must be able to change one service while another is down.
        if serving.is_some() && deployed.is_none() && condition != DependencyCondition::Completed {
            return None;
        }
        let other = state.service_by_name(&dependency.service)?;
        let hold = check(state, other, condition, since, serving.is_some())?;
        decision.waits_for.push(dependency.service.clone());
        // A sibling's update waits for this service to serve, so it must not delay the repair.
        let is_mutual = serving.is_some() && members::awaits(state, other, service);
        (!is_mutual).then_some(hold)
    });
    holds.min_by_key(|hold| hold.failed_task.is_none())
}

fn time(at: Option<Timestamp>) -> Duration {
    at.as_ref().map_or(Duration::ZERO, since_epoch)
}

/// Returns when a stack deployment last wrote a revision that is newer than the `serving` task.
fn deployed_at(state: &State, service: &Service, serving: &Task) -> Option<Duration> {
    let skipped = service
        .history
        .iter()
        .rev()
        .take_while(|it| !runs_revision(serving, it));
    let mut times = [service.revised_at]
        .into_iter()
        .chain(skipped.map(|it| it.since));
    // A deployment and its record are one transaction, and so have the same time.
    let is_recorded = |at: &Option<Timestamp>| {
        state
            .stack_revisions()
            .any(|record| record.meta.is_some_and(|meta| meta.created_at == *at))
    };
    times.find(is_recorded).map(time)
}

/// Checks the condition on `other` for a version that was written at `since`.
fn check(
    state: &State,
    other: &Service,
    condition: DependencyCondition,
    since: Duration,
    is_update: bool,
) -> Option<Hold> {
    let name = other.name();
    let named_task = || other.update_status.as_ref().and_then(|it| it.failed_task());
    let failure = |what: &str, task: Option<&str>| {
        (
            format!("service {name} {what}"),
            Some(task.unwrap_or_default().to_owned()),
        )
    };
    let (message, failed_task) = if other.rolled_back && time(other.revised_at) > since {
        failure("was rolled back", named_task())
    } else if is_met(state, other, condition, is_update) {
        return None;
    } else if let Some(run) = other
        .current_run()
        .filter(|run| run.state() == RunState::Failed)
    {
        let tasks = state.tasks_of_service(&other.id);
        let failed =
            tasks.filter(|task| task.run == run.number && task.state() != TaskState::Complete);
        failure(
            "has failed",
            failed
                .max_by_key(|task| created_at(task))
                .map(|task| &*task.id),
        )
    } else if current_update(other).is_some_and(|it| it.state() == UpdateState::Paused) {
        failure("could not be updated", named_task())
    } else {
        let until = match condition {
            DependencyCondition::Started => "start",
            DependencyCondition::Healthy => "be healthy",
            DependencyCondition::Completed => "complete",
        };
        (format!("waits for service {name} to {until}"), None)
    };
    Some(Hold {
        object: Blocker::Service(&other.id).to_string(),
        message,
        failed_task,
        needs_volumes: false,
    })
}

/// Whether the current version of `other` meets the condition.
fn is_met(state: &State, other: &Service, condition: DependencyCondition, is_update: bool) -> bool {
    if condition == DependencyCondition::Completed {
        return match other.current_run() {
            // A rollback restores a job without running it again.
            _ if other.is_dormant() => true,
            Some(run) => run.state() == RunState::Complete,
            None => has_completed(state, other),
        };
    }
    // A completed update has left only the tasks that it cannot replace, as on a paused node.
    let is_updated = current_update(other).is_some_and(|it| it.completed_at.is_some());
    let is_current = |task: &Task| is_updated || is_up_to_date(task, other);
    let tasks = || state.tasks_of_service(&other.id).map(|task| &**task);
    let wanted = || tasks().filter(|task| is_counted(task));
    if wanted().next().is_none() {
        // The dependency is still met if that service is scaled to 0 or has run before.
        return matches!(other.mode(), Mode::Replicated(mode) if mode.replicas == Some(0))
            || tasks().any(|task| {
                is_current(task)
                    && (task.running_since.is_some() || task.state() == TaskState::Complete)
            });
    }
    if condition == DependencyCondition::Started {
        return wanted().any(|task| {
            is_current(task)
                && has_started(task)
                && (!is_update || task.state() != TaskState::Failed)
        });
    }
    // A replica without a node must not prevent every further deployment.
    let is_excused = |task: &Task| is_update && is_pending_with(task, NO_SUITABLE_NODE);
    wanted().any(is_serving)
        && wanted().all(|task| is_current(task) && (is_serving(task) || is_excused(task)))
}

/// Whether the task is running, or has ended after it started. A task that is still Starting does
/// not count, because it receives no traffic until its health check passes.
fn has_started(task: &Task) -> bool {
    task.state() >= TaskState::Running && !was_rejected(task)
}

/// Whether the last task of every slot completed successfully, for a service that is not a job.
fn has_completed(state: &State, service: &Service) -> bool {
    let mut last: BTreeMap<(u64, &str), &Task> = BTreeMap::new();
    for task in state.tasks_of_service(&service.id) {
        let node = if task.slot == 0 { &*task.node_id } else { "" };
        let last = last.entry((task.slot, node)).or_insert(task);
        if created_at(task) >= created_at(last) {
            *last = task;
        }
    }
    !last.is_empty()
        && last
            .values()
            .all(|task| task.state() == TaskState::Complete && is_up_to_date(task, service))
}
