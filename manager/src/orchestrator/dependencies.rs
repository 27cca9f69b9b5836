//! Holds back a service's first tasks until its dependencies (`depends_on`) are met.
//!
//! Once a service has run, it is restarted and updated regardless of its dependencies.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::defaults::WAITS_FOR_SERVICE;
use swarm_proto::time::timestamp;
use swarm_proto::v1::{
    Dependency, DependencyCondition, Reason, RunState, Service, Task, TaskState,
};
use swarm_store::State;

use super::Decision;
use super::restart::was_rejected;
use super::view::{created_at, is_good};

/// Returns the reason why the service must still wait, or `None` if its tasks may start.
pub(crate) fn missing(
    state: &State,
    service: &Service,
    now: Duration,
    decision: &mut Decision,
) -> Option<Reason> {
    let wanted = &service.spec.as_ref()?.depends_on;
    let has_run = |task: &Task| task.running_since.is_some();
    if wanted.is_empty()
        || state
            .tasks_of_service(&service.id)
            .any(|task| has_run(task))
    {
        return None;
    }
    let missing = wanted.iter().filter_map(|dependency| {
        let other = state.service_by_name(&dependency.service)?;
        (!is_met(state, other, dependency)).then_some((other, dependency))
    });
    let missing: Vec<_> = missing.collect();
    let (other, first) = missing.first()?;
    let until = match first.condition() {
        DependencyCondition::Started => "to start",
        DependencyCondition::Healthy => "to be healthy",
        DependencyCondition::Completed => "to complete",
    };
    let reason = Reason {
        code: WAITS_FOR_SERVICE.to_owned(),
        object: format!("service {}", other.id),
        message: format!("waits for service {} {until}", first.service),
        since: Some(timestamp(now)),
        diagnosis: None,
    };
    let names = missing
        .iter()
        .map(|(_, dependency)| dependency.service.clone());
    decision.waits_for = names.collect();
    Some(reason)
}

fn is_met(state: &State, other: &Service, dependency: &Dependency) -> bool {
    if dependency.condition() == DependencyCondition::Completed {
        return match other.current_run() {
            Some(run) => run.state() == RunState::Complete,
            None => has_completed(state, other),
        };
    }
    let mut wanted = state
        .tasks_of_service(&other.id)
        .filter(|task| task.desired_state() <= TaskState::Running && !task.stranded)
        .peekable();
    if wanted.peek().is_none() {
        // The other service has no task that should be running. The dependency is still met if that
        // service is scaled to 0 or has run before.
        let spec = other.spec.as_ref();
        let mode = spec.and_then(|spec| spec.mode).and_then(|mode| mode.mode);
        let none = matches!(mode, Some(swarm_proto::v1::service_mode::Mode::Replicated(mode)) if mode.replicas == Some(0));
        return none
            || state
                .tasks_of_service(&other.id)
                .any(|task| task.running_since.is_some());
    }
    match dependency.condition() {
        DependencyCondition::Started => wanted.any(|task| has_started(task)),
        _ => wanted.all(|task| is_good(task)),
    }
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
            .all(|task| task.state() == TaskState::Complete)
}
