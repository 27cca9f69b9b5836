//! Holds back a service that takes over another's data, until that one has stopped writing to it.
//!
//! A node cannot ensure this. It takes two wanted tasks for tasks that share their data, and does
//! not see the writers of a shared file system on other nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_proto::blocker::Blocker;
use swarm_proto::v1::{Service, Task, UpdateState};
use swarm_store::State;

use super::Decision;
use super::hold::{Hold, is_released, serving_task};
use super::node_down::runs_until;
use super::view::{current_update, is_wanted, occupies};
use crate::volumes::handover::{sources, successors, takes_over, writes};

/// Returns the former writer that holds back the service's current version.
pub(super) fn awaited(
    state: &State,
    service: &Service,
    now: Duration,
    decision: &mut Decision,
) -> Option<Hold> {
    let (task, source) = predecessors(state, service, now).pop()?;
    let name = task.service_name();
    decision.waits_for.push(name.to_owned());
    if let Some(until) = runs_until(state, task).filter(|until| *until > now) {
        decision.wake(until);
    }
    let status = state
        .service(&task.service_id)
        .and_then(|it| current_update(it));
    let paused = status.filter(|it| {
        is_wanted(task)
            && matches!(
                it.state(),
                UpdateState::Paused | UpdateState::RollbackPaused
            )
    });
    let place = match state.node(&task.node_id) {
        Some(node) => format!("{source} on {}", node.hostname()),
        None => source.to_owned(),
    };
    Some(Hold {
        object: Blocker::Service(&task.service_id).to_string(),
        message: match paused {
            Some(_) => format!("service {name} could not be updated, and still writes to {place}"),
            None => format!("waits for service {name} to stop writing to {place}"),
        },
        failed_task: paused.map(|it| it.failed_task_id.clone()),
        needs_volumes: false,
    })
}

/// Whether the serving version of a held service must not run: another service has its data, or
/// each would wait for the other.
pub(super) fn must_yield(state: &State, service: &Service, now: Duration) -> bool {
    serving_task(state, service).is_some_and(|task| {
        let spec = task.spec.as_deref();
        predecessors(state, service, now)
            .iter()
            .any(|(_, source)| writes(spec, source))
            || successors(state, service, spec).any(|(successor, _)| {
                !is_wanted(task) || prerequisites(state, service, now).contains(successor.name())
            })
    })
}

/// Returns the tasks that must stop before the service's current version starts, with their data.
fn predecessors<'a>(
    state: &'a State,
    service: &'a Service,
    now: Duration,
) -> Vec<(&'a Task, &'a str)> {
    let mut gained = Vec::from_iter(sources(service.task_spec()));
    if gained.is_empty() || is_released(state, service) {
        return Vec::new();
    }
    if let Some(serving) = serving_task(state, service).filter(|task| is_wanted(task)) {
        gained.retain(|source| !writes(serving.spec.as_deref(), source));
    }
    let pairs = gained
        .into_iter()
        .flat_map(|source| state.tasks().map(move |task| (&**task, source)));
    pairs
        .filter(|(task, source)| precedes(state, task, service, source, now))
        .collect()
}

fn precedes(state: &State, task: &Task, service: &Service, source: &str, now: Duration) -> bool {
    if task.is_one_off() || task.written_mounts().next().is_none() {
        return false;
    }
    let may_write = writes(task.spec.as_deref(), source)
        && (occupies(state, task)
            || runs_until(state, task) > Some(now)
            // A replica that has failed is wanted until its successor exists.
            || (is_wanted(task) && task.run == 0));
    match state.service(&task.service_id) {
        Some(former) => may_write && takes_over(service, former, source),
        // Only the node knows whether two sources are one directory. It checks unwanted tasks.
        None => may_write || is_wanted(task),
    }
}

/// Returns the names of the services that the service may wait for, directly or through others.
fn prerequisites<'a>(state: &'a State, service: &'a Service, now: Duration) -> BTreeSet<&'a str> {
    let (mut found, mut unread) = (BTreeSet::new(), vec![service]);
    while let Some(next) = unread.pop() {
        let dependencies = next.spec.iter().flat_map(|spec| &spec.depends_on);
        let writers = predecessors(state, next, now)
            .into_iter()
            .map(|(task, _)| task.service_name());
        for name in dependencies.map(|it| &*it.service).chain(writers) {
            if found.insert(name) {
                unread.extend(state.service_by_name(name).map(|it| &**it));
            }
        }
    }
    found
}
