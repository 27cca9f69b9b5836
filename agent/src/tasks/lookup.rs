//! Finds a task by the reference that a user gave. Pure.

use std::collections::BTreeMap;

use swarm_engine::tasks::view::TaskView;
use swarm_proto::names::{task_name, task_short_name};
use swarm_proto::v1::TaskState;

use crate::error::AgentError;

/// Finds a task by ID, unique ID prefix, name ("web.1") or service name.
pub(crate) fn find(tasks: Vec<TaskView>, reference: &str) -> Result<TaskView, AgentError> {
    let missing = || AgentError::NoSuchTask(reference.to_owned());
    if reference.is_empty() {
        return Err(missing());
    }
    let exact = |view: &&TaskView| view.task.id == reference || task_name(&view.task) == reference;
    if let Some(view) = tasks.iter().find(exact) {
        return Ok(view.clone());
    }
    // All tasks of a slot share a short name. Prefer the running task, then the newest task that
    // has run, because a replacement that is waiting to start has no logs yet.
    let rank = |view: &&TaskView| {
        let has_run = matches!(
            view.status.state(),
            TaskState::Running | TaskState::Complete | TaskState::Shutdown | TaskState::Failed
        );
        (view.running, has_run, view.task.version())
    };
    let named = tasks
        .iter()
        .filter(|view| task_short_name(&view.task) == reference);
    if let Some(view) = named.max_by_key(rank) {
        return Ok(view.clone());
    }
    // A service name is accepted if the service has exactly one slot on this node.
    let of_service = |view: &&TaskView| {
        let named = view.task.service_annotations.as_ref();
        !view.task.is_one_off() && named.is_some_and(|service| service.name == reference)
    };
    let mut slots = BTreeMap::new();
    for view in tasks.iter().filter(of_service) {
        let best = slots.entry(task_short_name(&view.task)).or_insert(view);
        if rank(&view) > rank(best) {
            *best = view;
        }
    }
    // If a task is running, ignore the ended tasks of slots that have moved to other nodes.
    if slots.values().any(|view| view.running) {
        slots.retain(|_, view| view.running);
    }
    match slots.len() {
        0 => {}
        1 => {
            return Ok(slots
                .into_values()
                .next()
                .expect("there is exactly one slot")
                .clone());
        }
        _ => {
            return Err(AgentError::SeveralTasks {
                service: reference.to_owned(),
                tasks: slots.into_keys().collect::<Vec<_>>().join(", "),
            });
        }
    }
    let mut prefixed = tasks.iter().filter(|v| v.task.id.starts_with(reference));
    match (prefixed.next(), prefixed.next()) {
        (None, _) => Err(missing()),
        (Some(view), None) => Ok(view.clone()),
        (Some(_), Some(_)) => Err(AgentError::Ambiguous(reference.to_owned())),
    }
}
