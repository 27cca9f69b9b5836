//! Decides in which order a slot's old task stops and its new task starts.

use std::sync::Arc;

use swarm_proto::blocker::Blocker;
use swarm_proto::task_model::Phase;
use swarm_proto::v1::{Task, TaskState, UpdateOrder};

use super::Pass;
use crate::orchestrator::view::{
    WAITS_FOR_ROOM, awaited_writer, has_no_place, is_pending_with, is_serving, is_wanted,
    on_departing_node,
};
use crate::orchestrator::{dirty, enforcer};
use crate::volumes::overlap::{Protection, has_one_writer};

impl Pass<'_> {
    /// Returns the order in which `old` is replaced by `new`, which may not exist yet.
    pub(super) fn order_for(&self, old: &Task, new: Option<&Task>) -> UpdateOrder {
        match self.protection {
            _ if new.and_then(awaited_writer) == Some(&old.id) => UpdateOrder::StopFirst,
            _ if new.is_some_and(|new| new.phase() == Phase::StandIn) => UpdateOrder::StartFirst,
            Protection::StopFirst => UpdateOrder::StopFirst,
            Protection::DependsOnNode if new.is_some_and(has_one_writer) => UpdateOrder::StopFirst,
            _ if self.is_dirty(old) && !on_departing_node(self.state, old) => self.order,
            _ => dirty::move_order(self.service, old),
        }
    }

    /// Whether a move of the task starts its successor before it stops.
    pub(crate) fn move_overlaps(&self, task: &Task) -> bool {
        self.protection == Protection::None
            && dirty::move_order(self.service, task) == UpdateOrder::StartFirst
    }

    /// Whether `new` may be prepared, but not started, while `old` runs.
    pub(super) fn must_wait_for(&self, old: &Task, new: &Task) -> bool {
        self.order_for(old, Some(new)) == UpdateOrder::StopFirst
            // The node reports on the mounts when it has prepared the task.
            || (self.protection == Protection::DependsOnNode && new.state() < TaskState::Ready)
    }

    /// Whether the old task may be stopped: it has no node, the new task can take over, or the
    /// scheduler needs its room. `tasks` are all of the slot's.
    pub(super) fn old_may_go(&mut self, old: &Task, new: &Task, tasks: &[&Arc<Task>]) -> bool {
        self.is_succeeded(old, new, tasks) && (is_serving(new) || self.take_turn(old))
    }

    /// Like [`Self::old_may_go`], without regard to the other slots.
    fn is_succeeded(&mut self, old: &Task, new: &Task, tasks: &[&Arc<Task>]) -> bool {
        if old.state() < TaskState::Assigned
            || (has_no_place(new) && on_departing_node(self.state, old))
        {
            return true;
        }
        if is_pending_with(new, WAITS_FOR_ROOM) {
            // The scheduler means a task that is already stopping, if there is one.
            return !tasks
                .iter()
                .any(|task| !is_wanted(task) && self.occupies(task));
        }
        match self.order_for(old, Some(new)) {
            UpdateOrder::StartFirst if !is_serving(new) => false,
            UpdateOrder::StartFirst if !is_serving(old) => true,
            // What has worked in another slot needs no further proof, but another node does.
            UpdateOrder::StartFirst
                if self.is_dirty(old) && !on_departing_node(self.state, old) =>
            {
                self.is_version_proven()
            }
            UpdateOrder::StartFirst => self.is_proven(new),
            UpdateOrder::StopFirst => {
                new.desired_state() >= TaskState::Running
                    || new.state() >= TaskState::Ready
                    || (frees_address_for(old, new)
                        && !enforcer::is_moving(self.state, old, self.constraints_of(old)))
            }
        }
    }
}

/// Whether `new` waits for an address of a full network on which `old` has one.
fn frees_address_for(old: &Task, new: &Task) -> bool {
    let reason = new.reason().filter(|_| new.state() == TaskState::New);
    let full = reason.and_then(|reason| reason.blocker());
    old.networks
        .iter()
        .any(|held| full == Some(Blocker::Network(&held.network_id)))
}
