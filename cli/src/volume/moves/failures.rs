//! Finds the failing replicas for which a command stops waiting.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_proto::names::task_short_name;
use swarm_proto::v1::{Task, TaskState};

use crate::tasks::{created, is_wanted, task_error};

/// How long a wait lasts before a failing replica ends it. A slow start never does.
pub(super) const GRACE: Duration = Duration::from_secs(60);

/// Describes each slot of these tasks that has no healthy task, and has failed or has no node.
pub(super) fn describe<'a>(tasks: impl Iterator<Item = &'a Task>) -> Vec<String> {
    let mut slots: BTreeMap<(&str, u64), Vec<&Task>> = BTreeMap::new();
    for task in tasks.filter(|task| task.run == 0 && task.desired_state() != TaskState::Remove) {
        slots
            .entry((task.service_id.as_str(), task.slot))
            .or_default()
            .push(task);
    }
    (slots.values().filter_map(|slot| culprit(slot)))
        .map(|task| format!("  {}: {}", task_short_name(task), task_error(task)))
        .collect()
}

/// Returns the task whose error says why the slot is failing.
fn culprit<'a>(slot: &[&'a Task]) -> Option<&'a Task> {
    let has_failed = |task: &&Task| matches!(task.state(), TaskState::Failed | TaskState::Rejected);
    let all = || slot.iter().copied();
    let live = all().filter(|task| is_wanted(task));
    match live.max_by_key(|task| task.state()) {
        None => all().max_by_key(|task| created(task)).filter(has_failed),
        Some(task) if task.status.iter().any(|status| status.healthy) => None,
        Some(task) if task.diagnosis().cause().is_volume_affinity() => Some(task),
        Some(task) if task.restarts == 0 => None,
        Some(_) => all().filter(has_failed).max_by_key(|task| created(task)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tasks::tests::task;

    #[test]
    fn a_slot_fails_by_crashing_or_lacking_a_node_but_not_by_starting_slowly() {
        let unplaced = "its volumes are on h1: no suitable node";
        let mut tasks = [
            task("a", 1, 1, TaskState::Failed, "crash"),
            task("b", 1, 2, TaskState::Running, ""),
            task("c", 2, 2, TaskState::Pending, unplaced),
        ];
        assert_eq!(describe(tasks[..1].iter()), ["  web.1: crash"]);
        assert_eq!(describe(tasks.iter()), [format!("  web.2: {unplaced}")]);
        tasks[1].restarts = 1;
        assert_eq!(describe(tasks[..2].iter()), ["  web.1: crash"]);
        tasks[1].status.get_or_insert_default().healthy = true;
        assert!(describe(tasks[..2].iter()).is_empty());
    }
}
