//! Infers the location of a slot's data from its earlier tasks, while that data has no record: its
//! node has not reported it yet.

use std::time::Duration;

use swarm_proto::image_volumes;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{Mount, Node, Task, TaskState};
use swarm_store::State;

use super::mounts::{local_names, may_be_local};
use crate::orchestrator::view::created_at;
use crate::scheduler::HashMap;
use crate::scheduler::filter::Needs;

/// For each slot, the last task that started with data, if that has no record.
#[derive(Debug, Default)]
pub(crate) struct History<'a>(HashMap<u64, (Duration, &'a Task, &'a Node)>);

impl<'a> History<'a> {
    /// Reads the history of the service of `next`. It is empty unless that task may have local
    /// volumes.
    pub(crate) fn of(state: &'a State, next: &Task) -> Self {
        let has_volumes = |task: &Task| task.slot != 0 && task.named_volumes().any(may_be_local);
        let mut slots = Self::default().0;
        let has_directories = next.run == 0 && next.directories().any(Mount::may_be_data);
        if !has_volumes(next) && !has_directories && !next.may_keep_volumes() {
            return Self(slots);
        }
        for task in state
            .tasks_of_service(&next.service_id)
            .filter(|it| it.slot != 0)
        {
            // A task that was never healthy may also have written to its volumes.
            let has_begun = [TaskState::Starting, TaskState::Complete, TaskState::Failed];
            let since = match &task.running_since {
                Some(since) => since_epoch(since),
                None if has_begun.contains(&task.state()) => created_at(task),
                None => continue,
            };
            let Some(node) = state.node(&task.node_id) else {
                continue;
            };
            let last = slots.entry(task.slot).or_insert((since, task, node));
            if since >= last.0 {
                *last = (since, task, node);
            }
        }
        slots.retain(|_, (_, task, node)| {
            (!node.volumes_recorded && has_volumes(task) && has_volumes(next))
                || leaves_data(state, task, node, next)
        });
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

/// Whether `last` has data on `node` that `next` is the first task to keep: a directory, or what it
/// has written to a `VOLUME` of its image.
fn leaves_data(state: &State, last: &Task, node: &Node, next: &Task) -> bool {
    let facts = last.mount_facts();
    let has_directory = !last.binds_directories
        && last.written_mounts().any(|mount| {
            mount.is_data_directory(facts)
                && next.directories().any(|it| it.has_source(&mount.source))
        });
    let has_written = || {
        let mut names = local_names(next).into_iter();
        next.keeps_data
            && image_volumes::loss(last.written_volumes()).is_some()
            && !last.may_keep_volumes()
            && names.all(|name| state.volumes_named(&name).next().is_none())
    };
    (has_directory || has_written()) && !is_ruled_out(next, node)
}

fn is_ruled_out(task: &Task, node: &Node) -> bool {
    let constraints = Needs::of(task).constraints;
    constraints.iter().any(|rule| !rule.matches(node))
}
