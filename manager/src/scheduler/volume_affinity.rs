//! Volume affinity: a new task returns to the node that holds its slot's volumes.

use std::time::Duration;

use swarm_proto::level;
use swarm_proto::v1::{Task, TaskState};
use swarm_store::State;

use super::HashMap;
use crate::clock::since_epoch;

/// For each slot, the last task that started with volumes on a node that is still in the cluster.
#[derive(Debug, Default)]
pub(crate) struct VolumeAffinity<'a>(HashMap<u64, (Duration, &'a Task)>);

impl<'a> VolumeAffinity<'a> {
    pub(crate) fn of(state: &'a State, service: &str) -> Self {
        let mut affinity: HashMap<u64, (Duration, &Task)> = HashMap::default();
        for task in state.tasks_of_service(service) {
            // A task that was never healthy may also have written to its volumes.
            let has_begun = [TaskState::Starting, TaskState::Complete, TaskState::Failed];
            let since = match &task.running_since {
                Some(since) => since_epoch(since),
                None if has_begun.contains(&task.state()) => {
                    let created = task.meta.as_ref().and_then(|meta| meta.created_at.as_ref());
                    created.map_or(Duration::ZERO, since_epoch)
                }
                None => continue,
            };
            let container = task.spec.as_ref().and_then(|spec| spec.container.as_ref());
            let has_volumes = container.is_some_and(level::has_volumes);
            if !has_volumes || task.slot == 0 || state.node(&task.node_id).is_none() {
                continue;
            }
            let volume_node = affinity.entry(task.slot).or_insert((since, task));
            if since >= volume_node.0 {
                *volume_node = (since, task);
            }
        }
        Self(affinity)
    }

    /// Returns the node that holds the volumes of the task's slot.
    pub(crate) fn node_for(&self, task: &Task) -> Option<&str> {
        self.0
            .get(&task.slot)
            .map(|(_, last)| last.node_id.as_str())
    }

    /// Whether this is the task that records where its slot's volumes are.
    pub(crate) fn is_recorded_by(&self, task: &Task) -> bool {
        let last = self.0.get(&task.slot);
        last.is_some_and(|(_, last)| last.id == task.id)
    }
}
