//! Places tasks whose slots still have an older task.
//!
//! The older task does not count for the spread. If its room is needed, the new task stays pending
//! with [`WAITS_FOR_ROOM`], which tells the orchestrator to stop the older one.

use std::sync::Arc;

use swarm_proto::replace::is_up_to_date;
use swarm_proto::v1::{Cause, Task, TaskState};

use super::{Group, explain_to};
use crate::orchestrator::view::{WAITS_FOR_ROOM, is_wanted};
use crate::scheduler::explain::Unplaced;
use crate::scheduler::filter::{Needs, Obstacle};

impl Group<'_> {
    /// Excludes from the spread the tasks whose successors were assigned in earlier passes.
    pub(super) fn discount_succeeded(&mut self) {
        for old in self.predecessors.succeeded() {
            let node = self.scheduler.index(&old.node_id);
            *self.needs.replaced.entry(node).or_default() += 1;
        }
    }

    /// Assigns a task that has a predecessor, or lets it wait for that task's room. Returns false
    /// if it does neither.
    pub(super) fn place_successor(&mut self, task: &Arc<Task>) -> bool {
        // A rebalanced task counts where it is, so that its successor goes elsewhere.
        let Some(old) = self.predecessors.get(task).filter(|old| !old.moving) else {
            return false;
        };
        let (home, counted) = (
            self.scheduler.index(&old.node_id),
            u32::from(is_wanted(&old)),
        );
        *self.needs.replaced.entry(home).or_default() += counted;
        let best = self
            .scheduler
            .choose(&self.key.0, &self.needs, 1, self.now)
            .pop();
        // In stop-first order the old task stops anyway, so waiting for the better node costs no replica.
        // A retry is held for its restart delay in either order.
        let stops_first = task.desired_state() < TaskState::Running && task.not_before.is_none();
        let waits = self.needs_room_of_predecessor(task, home, false)
            && best.is_none_or(|best| stops_first && self.crowding(home) < self.crowding(best));
        if let Some(best) = best.filter(|_| !waits) {
            self.assign(task, best);
            return true;
        }
        *self.needs.replaced.entry(home).or_default() -= counted;
        if waits {
            self.wait_for_room(task.clone());
        }
        waits
    }

    /// Whether the task fits on the node only after its predecessor has stopped. With
    /// `despite_drain`, an update may take place on a draining node.
    pub(super) fn needs_room_of_predecessor(
        &mut self,
        task: &Task,
        node: u32,
        despite_drain: bool,
    ) -> bool {
        let (Some(old), Err(obstacle), None) = (
            self.predecessors.get(task),
            self.room(node),
            &self.needs.invalid,
        ) else {
            return false;
        };
        let is_update = || {
            self.state
                .service(&self.key.0)
                .is_some_and(|it| !is_up_to_date(&old, it))
        };
        let is_admitted = despite_drain && obstacle == Obstacle::Drained && is_update();
        let (cpus, memory) = self.promised.get(&node).copied().unwrap_or_default();
        let needs = Needs {
            cpus: self.needs.cpus.saturating_add(cpus),
            memory: self.needs.memory.saturating_add(memory),
            ..self.needs.clone()
        };
        self.scheduler.without(&old, |scheduler| {
            let (info, of_service) = scheduler.node_with(node, &self.key.0);
            (is_admitted || info.closed.is_none()) && needs.room_if_open(info, of_service).is_ok()
        })
    }

    pub(super) fn wait_for_room(&mut self, task: Arc<Task>) {
        if let Some(old) = self.predecessors.get(&task) {
            let (node, freed) = (self.scheduler.index(&old.node_id), Needs::of(&old));
            let (cpus, memory) = self.promised.entry(node).or_default();
            *cpus = cpus.saturating_add((self.needs.cpus - freed.cpus).max(0));
            *memory = memory.saturating_add((self.needs.memory - freed.memory).max(0));
        }
        let why = Unplaced::new(
            Cause::Other,
            "",
            "the previous task must stop to make room",
            "",
        );
        explain_to(&task, WAITS_FOR_ROOM, why, self.now, &mut self.pass.groups);
        self.unplaced.push(task);
    }

    /// Counts the service's tasks that stay in each of the node's groups, from the first placement
    /// preference down to the node itself.
    fn crowding(&self, node: u32) -> Vec<u32> {
        let staying = |at: &u32| {
            let replaced = self.needs.replaced.get(at).copied().unwrap_or(0);
            self.scheduler
                .node_with(*at, &self.key.0)
                .1
                .saturating_sub(replaced)
        };
        let mut group: Vec<u32> = self.scheduler.by_id.values().copied().collect();
        let mut counts = Vec::new();
        for preference in &self.needs.preferences {
            let value =
                |at: u32| Some(preference.value(self.scheduler.nodes[at as usize].node.as_ref()?));
            group.retain(|at| value(*at) == value(node));
            counts.push(group.iter().map(staying).sum());
        }
        counts.push(staying(&node));
        counts
    }
}
