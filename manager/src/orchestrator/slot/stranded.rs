//! Reconciles a slot whose task is on a down node.
//!
//! The task is *stranded*: it stays desired, so that it keeps running if its node returns. The slot
//! also gets a *stand-in*, a pending task. The transaction that assigns the stand-in to a node shuts
//! the stranded task down. If the node returns first, the stand-in is deleted.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::actions::{create, update};
use swarm_proto::v1::{Node, RestartCondition, Task, TaskState};

use super::{Pass, Slot, SlotKey, Succession, take_best};
use crate::orchestrator::view::{desire, is_live, is_wanted, on_lost_node};
use crate::orchestrator::{enforcer, node_down};
use crate::timing::JOB_OUTAGE_MAX;

impl<'a> Pass<'a> {
    /// See [`enforcer::is_stranded`].
    pub(crate) fn is_stranded(&self, task: &Task) -> bool {
        enforcer::is_stranded(self.state, task, self.constraints_of(task))
    }

    /// Returns the slot's stranded task, unless it may not be replaced yet, or already is.
    pub(super) fn find_stranded(&mut self, tasks: &[&'a Arc<Task>]) -> Option<&'a Arc<Task>> {
        let stranded = tasks.iter().copied().filter(|task| self.is_stranded(task));
        let best = take_best(&mut stranded.collect())?;
        let is_elsewhere = |task: &&Arc<Task>| {
            is_live(task) && task.state() >= TaskState::Assigned && !on_lost_node(self.state, task)
        };
        (!tasks.iter().any(is_elsewhere) && !self.keeps(best)).then_some(best)
    }

    /// Keeps the `stranded` task and one stand-in with the newest spec, and stops all other tasks.
    pub(super) fn settle_stranded(
        &mut self,
        place: SlotKey<'a>,
        tasks: Vec<&'a Arc<Task>>,
        stranded: &'a Arc<Task>,
    ) -> Slot<'a> {
        let is_replaceable = matches!(place, SlotKey::Number(_))
            && (self.policy.condition() != RestartCondition::None
                || (stranded.run == 0 && self.is_dirty(stranded)));
        let waits = tasks.iter().any(|task| self.occupies(task));
        let (mut group, mut stand_in) = (Vec::new(), None);
        for &task in tasks
            .iter()
            .filter(|task| is_wanted(task) && task.id != stranded.id)
        {
            if is_replaceable
                && stand_in.is_none()
                && task.stands_in_for == stranded.id
                && !self.is_dirty(task)
            {
                stand_in = Some(task);
            } else {
                group.push(desire(task, TaskState::Shutdown));
            }
        }
        if !stranded.stranded {
            group.push(update(Task {
                stranded: true,
                spec: None,
                ..Task::clone(stranded)
            }));
        }
        let mut slot = Slot {
            clean: stand_in,
            stranded: Some(stranded),
            renewed: is_replaceable && stand_in.is_none(),
            may_start: is_replaceable,
            finished: !is_replaceable && self.is_overdue(stranded),
            ..Slot::new(place, tasks)
        };
        if slot.renewed {
            let succession = Succession {
                restarts: if self.is_dirty(stranded) {
                    0
                } else {
                    stranded.restarts
                },
                ..Succession::default()
            };
            group.push(create(Task {
                stands_in_for: stranded.id.clone(),
                ..self.make(place, succession, waits)
            }));
        } else if let Some(held) =
            stand_in.filter(|task| task.desired_state() < TaskState::Running && !waits)
        {
            group.extend(self.release(held, &slot));
        }
        slot.touched = !group.is_empty();
        self.decision.push(group);
        slot
    }

    /// Whether the task is a job's, and its run has waited long enough for the node to return.
    fn is_overdue(&mut self, task: &Task) -> bool {
        let node = self.state.node(&task.node_id).filter(|_| task.run > 0);
        node.is_some_and(|node| self.has_waited(node, JOB_OUTAGE_MAX))
    }

    /// Whether the node has been away for `limit`. If not, requests a decision at that time.
    pub(crate) fn has_waited(&mut self, node: &Node, limit: Duration) -> bool {
        let due = node_down::down_since(node).unwrap_or_default() + limit;
        if due > self.now {
            self.decision.wake(due);
        }
        due <= self.now
    }
}
