//! Explains a task: where it was placed and how it fares, or how it ended and what replaced it.

use std::sync::Arc;

use swarm_manager::orchestrator::view::{ended_by_itself, updated_at};
use swarm_manager::scheduler::volume_affinity::{Affinity, affinity};
use swarm_proto::v1::{ExplanationPart, Finding, Task, TaskStatus};

use super::details::{NODES_SHOWN, details};
use super::{Explained, LogSource, bad, good, headline, spec};
use crate::display::{self, for_duration, format_duration};
use crate::replica::{by_age, current, ending, exit_code, replica_state};
use crate::view::View;

/// Returns all tasks in the same slot as `task`, oldest first.
pub(super) fn slot_tasks<'a>(view: &View<'a>, task: &'a Arc<Task>) -> Vec<&'a Arc<Task>> {
    if task.is_one_off() || view.state.service(&task.service_id).is_none() {
        return vec![task];
    }
    let same = |other: &&Arc<Task>| {
        other.slot == task.slot
            && other.run == task.run
            && (task.slot != 0 || other.node_id == task.node_id)
    };
    by_age(view.state.tasks_of_service(&task.service_id).filter(same))
}

/// Explains one task.
pub(super) fn explain<'a>(
    view: &View<'a>,
    task: &'a Arc<Task>,
    cause: Option<&Finding>,
) -> Explained {
    let mut explained = Explained::default();
    let explanation = &mut explained.explanation;
    let name = display::task(view.state, task);
    let parts = &mut explanation.parts;
    if let Some(service) = view.state.service(&task.service_id) {
        parts.push(spec::summary(view, service));
        if task.spec_version != service.spec_version {
            let text = "the task was created from an earlier version of the service";
            parts.push(good("version", text));
        }
    }
    let tasks = slot_tasks(view, task);
    let state = replica_state(view, &tasks);
    let (lines, mut log) = details(view, &tasks, &state);
    let status = format!("{name} {}", state.text);
    let section = |subject: &str, text: &str| {
        if state.healthy {
            good(subject, text)
        } else {
            bad(subject, text, lines)
        }
    };
    let part;
    if current(&tasks).is_none_or(|current| current.id == task.id) {
        parts.extend(placement(view, task));
        let warning = task.status.as_ref().and_then(TaskStatus::volume_warning);
        parts.extend(warning.map(|text| bad("volume", text, Vec::new())));
        part = parts.len();
        parts.push(section("state", &state.text));
        explanation.summary = match cause.filter(|_| state.healthy) {
            Some(cause) => headline(&name, &task.id, cause),
            None => status,
        };
    } else {
        let ago = format_duration(view.now.saturating_sub(updated_at(task)));
        let host = view.state.hostname_of(&task.node_id);
        explanation.summary = if ended_by_itself(task) {
            format!("{name} on {host} ended {ago} ago: {}", ending(task).1)
        } else {
            format!("{name} on {host} was stopped {ago} ago: another task replaced it")
        };
        part = parts.len();
        parts.push(good("then", &explanation.summary));
        parts.push(section("now", &status));
        log = exit_code(task).map(|_| (task.node_id.clone(), task.id.clone()));
    }
    explanation.name = name;
    explained.log_source = log.map(|(node_id, task_id)| LogSource {
        node_id,
        task_id,
        part,
    });
    explained
}

/// Builds the "node" section, which shows whether each other node could run the task now. Why a
/// node was passed over at scheduling time is not recorded.
fn placement(view: &View<'_>, task: &Task) -> Option<ExplanationPart> {
    if task.node_id.is_empty() {
        return None;
    }
    let created = task.meta.as_ref().and_then(|meta| meta.created_at.as_ref());
    let host = view.state.hostname_of(&task.node_id);
    let mut placed = good("node", format!("{host}{}", for_duration(created, view.now)));
    // Use the service's newest spec, because its placement constraints may have changed without the
    // task being replaced.
    let service = view.state.service(&task.service_id);
    let newest = service.and_then(|service| service.spec.as_ref()?.task.clone());
    let probe = Task {
        spec: newest.or_else(|| task.spec.clone()),
        ..Task::clone(task)
    };
    let others = view.scheduler().obstacles(&probe).into_iter();
    let others = others.filter(|(node, _)| node.id != task.node_id);
    let otherwise = match affinity(view.state, &probe) {
        Affinity::Node(_) | Affinity::Waits(_) => "does not have the task's volumes",
        Affinity::Free | Affinity::Shared(_) => "also eligible",
    };
    placed.lines = others
        .take(NODES_SHOWN)
        .map(|(node, reason)| {
            let reason = reason.unwrap_or_else(|| otherwise.to_owned());
            format!("{}: {reason}", node.hostname())
        })
        .collect();
    Some(placed)
}
