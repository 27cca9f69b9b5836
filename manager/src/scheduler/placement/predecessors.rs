//! Finds the tasks that pending tasks replace, and the room that stopping one would make.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_proto::v1::{Task, TaskState};
use swarm_store::State;

use super::{Scheduler, TaskSeen};
use crate::orchestrator::view::{created_at, is_wanted, occupies};

/// The assigned tasks of one service that may still be running, by slot.
pub(super) struct Predecessors<'a>(BTreeMap<(u64, &'a str), Vec<&'a Arc<Task>>>);

fn slot_of(task: &Task) -> (u64, &str) {
    (task.slot, if task.slot == 0 { &task.node_id } else { "" })
}

impl<'a> Predecessors<'a> {
    pub(super) fn of(state: &'a State, service_id: &str) -> Self {
        let mut slots: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for task in state.tasks_of_service(service_id) {
            // The runs of a job do not replace each other.
            if task.run == 0 && task.state() >= TaskState::Assigned && occupies(state, task) {
                slots.entry(slot_of(task)).or_default().push(task);
            }
        }
        for tasks in slots.values_mut() {
            tasks.sort_by_key(|task| (is_wanted(task), created_at(task)));
        }
        Self(slots)
    }

    /// Returns the task that the pending `task` replaces. A stopping task comes first, since the
    /// room that it frees costs no replica.
    pub(super) fn get(&self, task: &Task) -> Option<Arc<Task>> {
        self.0.get(&slot_of(task))?.first().copied().cloned()
    }

    /// Returns the desired tasks whose successors have a node.
    pub(super) fn succeeded(&self) -> impl Iterator<Item = &Arc<Task>> {
        let older = self.0.values().flat_map(|tasks| tasks.iter().rev().skip(1));
        older.copied().filter(|task| is_wanted(task))
    }
}

impl Scheduler {
    /// Evaluates `question` as if `task` had stopped.
    pub(super) fn without<T>(&mut self, task: &Task, question: impl FnOnce(&Self) -> T) -> T {
        let try_all = self.try_all;
        match self.tasks.remove_entry(task.id.as_str()) {
            Some((id, TaskSeen::Holding(held))) => {
                self.release(&held);
                let answer = question(self);
                self.hold(id, held);
                self.try_all = try_all;
                answer
            }
            other => {
                self.tasks.extend(other);
                question(self)
            }
        }
    }
}
