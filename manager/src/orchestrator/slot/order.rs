//! Decides in which order a slot's old task stops and its new task starts.

use swarm_proto::level;
use swarm_proto::v1::{PublishMode, Task, TaskState, UpdateOrder};
use swarm_store::is_older_than;

use super::Pass;
use crate::orchestrator::view::{has_no_place, is_good, on_departing_node};
use crate::orchestrator::{dirty, enforcer};
use crate::volumes::overlap::Protection;

impl Pass<'_> {
    /// Returns the order in which `old` is replaced by `new`, which may not exist yet.
    pub(super) fn order_for(&self, old: &Task, new: Option<&Task>) -> UpdateOrder {
        match self.protection {
            Protection::StopFirst => UpdateOrder::StopFirst,
            Protection::DependsOnImage if new.is_some_and(|new| self.may_bind_volume(new)) => {
                UpdateOrder::StopFirst
            }
            _ if self.is_dirty(old) && !on_departing_node(self.state, old) => self.order,
            _ => dirty::move_order(self.service),
        }
    }

    /// Whether the task's node has reported a bind mount over a `VOLUME`, or is too old to do so.
    fn may_bind_volume(&self, task: &Task) -> bool {
        let node = self
            .state
            .node(&task.node_id)
            .and_then(|node| node.description.as_ref());
        task.bound_volume().is_some()
            || node.is_some_and(|known| is_older_than(known, level::OUTAGES))
    }

    /// Whether every move of the service's tasks starts the new task before the old one stops.
    pub(crate) fn moves_overlap(&self) -> bool {
        self.protection == Protection::None
            && dirty::move_order(self.service) == UpdateOrder::StartFirst
    }

    /// Whether `new` may be prepared, but not started, while `old` runs.
    pub(super) fn must_wait_for(&self, old: &Task, new: &Task) -> bool {
        self.order_for(old, Some(new)) == UpdateOrder::StopFirst
            // The node reports on the image when it has prepared the task.
            || (self.protection == Protection::DependsOnImage && new.state() < TaskState::Ready)
    }

    /// Whether the old task may be stopped: the new task can take over, or cannot be scheduled
    /// while the old one runs.
    pub(super) fn old_may_go(&self, old: &Task, new: &Task) -> bool {
        if has_no_place(new) && on_departing_node(self.state, old) {
            return true;
        }
        // Stop the old task early if the new one cannot be scheduled. That does not help if the old
        // task is leaving its node, because it would free room only there.
        let needs_room =
            has_no_place(new) && !enforcer::is_moving(self.state, old, &self.constraints);
        match self.order_for(old, Some(new)) {
            UpdateOrder::StartFirst => {
                is_good(new) || (needs_room && self.conflicts_with_old_task())
            }
            UpdateOrder::StopFirst => {
                new.desired_state() >= TaskState::Running
                    || new.state() >= TaskState::Ready
                    || needs_room
            }
        }
    }

    /// Whether a slot's old and new task may conflict over a fixed IP address, a host port or the
    /// per-node replica limit.
    pub(super) fn conflicts_with_old_task(&self) -> bool {
        let placement = self.service.placement();
        let mut ports = self.service.spec.iter().flat_map(|spec| spec.ports());
        self.has_slot_addresses()
            || placement.is_some_and(|placement| placement.max_replicas > 0)
            || ports
                .any(|port| port.publish_mode() == PublishMode::Host && port.published_port != 0)
    }

    pub(super) fn has_slot_addresses(&self) -> bool {
        let task = self.service.task_spec();
        let mut networks = task.into_iter().flat_map(|task| &task.networks);
        networks.any(|network| network.slot_addresses().next().is_some())
    }
}
