//! Holds back a service that takes over another's data, until that one has stopped writing to it.
//!
//! A node cannot ensure this. It takes two wanted tasks for tasks that share their data, and does
//! not see the writers of a shared file system on other nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_proto::template::Input;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{Service, Task, TaskSpec, UpdateState};
use swarm_store::State;

use super::Decision;
use super::hold::{Hold, is_released, serving_task};
use super::view::{current_update, is_wanted, occupies};

/// Returns the former writer that holds back the service's current version.
pub(super) fn awaited(state: &State, service: &Service, decision: &mut Decision) -> Option<Hold> {
    if sources(service.task_spec()).next().is_none() || is_released(state, service) {
        return None;
    }
    let serving = serving_task(state, service).and_then(|task| task.spec.as_deref());
    let mut gained = sources(service.task_spec()).filter(|source| !writes(serving, source));
    let (task, source) = gained.find_map(|source| {
        let task = (state.tasks()).find(|task| precedes(state, task, service, source))?;
        Some((task, source))
    })?;
    let name = task.service_name();
    decision.waits_for.push(name.to_owned());
    let status = state
        .service(&task.service_id)
        .and_then(|it| current_update(it));
    let paused = status.filter(|it| it.state() == UpdateState::Paused && is_wanted(task));
    Some(Hold {
        object: format!("service {}", task.service_id),
        message: match paused {
            Some(_) => format!("service {name} could not be updated, and still writes to {source}"),
            None => format!("waits for service {name} to stop writing to {source}"),
        },
        failed_task: paused.map(|it| it.failed_task_id.clone()),
        needs_volumes: false,
    })
}

/// Whether `task` must stop before `service` begins to write to `source`.
fn precedes(state: &State, task: &Task, service: &Service, source: &str) -> bool {
    if task.is_one_off() || task.written_mounts().next().is_none() {
        return false;
    }
    // A replica that has failed is wanted until its successor exists.
    let may_write = (occupies(state, task) || (is_wanted(task) && task.run == 0))
        && writes(task.spec.as_deref(), source);
    match state.service(&task.service_id) {
        Some(former) => may_write && takes_over(service, former, source),
        // Only the node knows whether two sources are one directory. It checks unwanted tasks.
        None => may_write || is_wanted(task),
    }
}

/// Whether the serving version of a held service must stop, or stay stopped, for another service to
/// take over its data. Otherwise each could wait for the other.
pub(super) fn must_yield(state: &State, service: &Service) -> bool {
    serving_task(state, service).is_some_and(|task| {
        successors(state, service, task.spec.as_deref()).any(|(successor, _)| {
            !is_wanted(task)
                || depends_on(state, service, successor.name())
                || awaited(state, service, &mut Decision::default()).is_some()
        })
    })
}

/// Returns the services that take over data from an `earlier` version of `former`, with its source.
pub(super) fn successors<'a>(
    state: &'a State,
    former: &'a Service,
    earlier: Option<&'a TaskSpec>,
) -> impl Iterator<Item = (&'a Service, &'a str)> {
    sources(earlier).flat_map(move |source| {
        let found = (state.services()).filter(move |it| takes_over(it, former, source));
        found.map(move |it| (&**it, source))
    })
}

/// Whether `service` has got `source` since `former` lost it, so that they never shared it.
fn takes_over(service: &Service, former: &Service, source: &str) -> bool {
    writes(service.task_spec(), source)
        && !(former.task_spec().iter().flat_map(|spec| spec.mounts()))
            .any(|mount| mount.is_written() && mount.source == source)
        && changed_at(service, source) >= changed_at(former, source)
}

/// Returns when the service's spec last got or lost `source`.
fn changed_at(service: &Service, source: &str) -> Option<Duration> {
    let has_it = writes(service.task_spec(), source);
    let alike = service.history.iter().rev().take_while(|revision| {
        let spec = revision.spec.as_ref().and_then(|it| it.task.as_deref());
        writes(spec, source) == has_it
    });
    let at = alike.last().map_or(service.revised_at, |it| it.since);
    at.as_ref().map(since_epoch)
}

/// Returns the data that another service can name too, and that allows no overlap.
fn sources(spec: Option<&TaskSpec>) -> impl Iterator<Item = &str> {
    (spec.into_iter().flat_map(TaskSpec::mounts))
        .filter(|mount| mount.excludes_one_offs() && !mount.depends_on(Input::Service))
        .map(|mount| &*mount.source)
}

fn writes(spec: Option<&TaskSpec>, source: &str) -> bool {
    sources(spec).any(|it| it == source)
}

/// Whether the service depends on the service `name`, directly or through others.
fn depends_on(state: &State, service: &Service, name: &str) -> bool {
    let (mut found, mut unread) = (BTreeSet::new(), vec![service]);
    while let Some(next) = unread.pop() {
        for dependency in next.spec.iter().flat_map(|spec| &spec.depends_on) {
            if found.insert(&*dependency.service) {
                unread.extend(state.service_by_name(&dependency.service).map(|it| &**it));
            }
        }
    }
    found.contains(name)
}
