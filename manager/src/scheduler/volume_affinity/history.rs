//! Infers the location of a slot's volumes from its earlier tasks, for nodes that have no volume
//! records: their agent, or a manager, is too old to keep them.

use std::time::Duration;

use swarm_proto::time::since_epoch;
use swarm_proto::v1::{Node, Task, TaskState};
use swarm_store::State;

use super::mounts::may_be_local;
use crate::orchestrator::view::created_at;
use crate::scheduler::HashMap;

/// For each slot, the last task that started with local volumes, if its node has no records.
#[derive(Debug, Default)]
pub(crate) struct History<'a>(HashMap<u64, (Duration, &'a Task, &'a Node)>);

impl<'a> History<'a> {
    /// Reads the history of the service of `next`. It is empty unless that task may have local
    /// volumes.
    pub(crate) fn of(state: &'a State, next: &Task) -> Self {
        let has_volumes = |task: &Task| task.slot != 0 && task.named_volumes().any(may_be_local);
        let mut slots = Self::default().0;
        if !has_volumes(next) {
            return Self(slots);
        }
        for task in state.tasks_of_service(&next.service_id) {
            // A task that was never healthy may also have written to its volumes.
            let has_begun = [TaskState::Starting, TaskState::Complete, TaskState::Failed];
            let since = match &task.running_since {
                Some(since) => since_epoch(since),
                None if has_begun.contains(&task.state()) => created_at(task),
                None => continue,
            };
            let Some(node) = state.node(&task.node_id).filter(|_| has_volumes(task)) else {
                continue;
            };
            let last = slots.entry(task.slot).or_insert((since, task, node));
            if since >= last.0 {
                *last = (since, task, node);
            }
        }
        slots.retain(|_, (_, _, node)| !node.volumes_recorded);
        Self(slots)
    }

    /// Returns the node that holds the slot's volumes.
    pub(super) fn node_of(&self, slot: u64) -> Option<&'a Node> {
        self.0.get(&slot).map(|(_, _, node)| *node)
    }

    /// Whether this task is the only evidence of where its slot's volumes are.
    pub(crate) fn depends_on(&self, task: &Task) -> bool {
        let last = self.0.get(&task.slot);
        last.is_some_and(|(_, last, _)| last.id == task.id)
    }
}
