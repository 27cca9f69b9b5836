//! Reconciles a slot whose task is on a down node.
//!
//! The task is *stranded*: it stays desired, so that it keeps running if its node returns. The slot
//! also gets a *stand-in*. If the two may run side by side, the stand-in [defers](super::deferral)
//! to the original. Otherwise the transaction that assigns it shuts the original down. If the node
//! returns first, the original stays.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::actions::create;
use swarm_proto::task_model::Phase;
use swarm_proto::v1::{Node, RestartCondition, StoreAction, Task, TaskState};

use super::{Attempt, Pass, Slot, SlotKey, take_best};
use crate::orchestrator::view::{
    changed, desire, ended_by_itself, is_live, is_serving, is_wanted, on_lost_node,
};
use crate::orchestrator::{enforcer, node_down};
use crate::timing::JOB_OUTAGE_MAX;

impl<'a> Pass<'a> {
    /// See [`enforcer::is_stranded`].
    pub(crate) fn is_stranded(&self, task: &Task) -> bool {
        enforcer::is_stranded(self.state, task, self.constraints_of(task))
    }

    /// Returns the slot's stranded task, unless it may not be replaced yet, or already is.
    pub(super) fn find_stranded(&mut self, tasks: &[&'a Arc<Task>]) -> Option<&'a Arc<Task>> {
        if let Some(returned) = self.find_returned(tasks) {
            return Some(returned);
        }
        let stranded = tasks.iter().copied().filter(|task| self.is_stranded(task));
        let best = take_best(&mut stranded.collect())?;
        // The new task of an update or a move becomes the stand-in, unless it has proven itself.
        let may_defer = self.may_defer_to(best);
        let has_successor = tasks.iter().any(|task| {
            is_live(task)
                && task.state() >= TaskState::Assigned
                && !on_lost_node(self.state, task)
                && !(may_defer && (task.phase() == Phase::StandIn || !self.is_proven(task)))
        });
        let has_begun = best.phase() == Phase::Covered;
        (!has_successor && (has_begun || !self.keeps(best))).then_some(best)
    }

    /// Returns the task whose node has returned while its stand-in still runs.
    fn find_returned(&self, tasks: &[&'a Arc<Task>]) -> Option<&'a Arc<Task>> {
        let stand_in = tasks
            .iter()
            .find(|it| it.phase() == Phase::StandIn && is_live(it) && !it.node_id.is_empty())?;
        tasks.iter().copied().find(|task| {
            stand_in.original_id() == Some(&task.id)
                && is_serving(task)
                && !enforcer::must_leave(self.state, task, self.constraints_of(task))
        })
    }

    /// Keeps the `stranded` task and one stand-in with the newest spec, and stops all other tasks.
    pub(super) fn settle_stranded(
        &mut self,
        place: SlotKey<'a>,
        tasks: Vec<&'a Arc<Task>>,
        stranded: &'a Arc<Task>,
    ) -> Slot<'a> {
        let has_returned = !on_lost_node(self.state, stranded);
        let is_replaceable = matches!(place, SlotKey::Number(_))
            && (self.policy.condition() != RestartCondition::None
                || (stranded.run == 0 && self.is_dirty(stranded)));
        let needs_stand_in = is_replaceable && !(has_returned && self.has_settled(stranded));
        let defers = self.may_defer_to(stranded);
        let (mut group, mut stand_in) = (Vec::new(), None);
        for &task in tasks
            .iter()
            .filter(|task| is_wanted(task) && task.id != stranded.id)
        {
            if needs_stand_in && stand_in.is_none() && self.can_stand_in(task, stranded, defers) {
                stand_in = Some(task);
            } else {
                group.push(desire(task, TaskState::Shutdown));
            }
        }
        let is_other = |task: &Task| stand_in.is_none_or(|it| it.id != task.id);
        let waits = tasks
            .iter()
            .any(|task| is_other(task) && self.occupies(task));
        let mut slot = Slot {
            clean: stand_in,
            dirty: Some(stranded).filter(|it| has_returned && self.is_dirty(it)),
            stranded: Some(stranded),
            may_start: is_replaceable,
            finished: !is_replaceable && self.is_overdue(stranded),
            ..Slot::new(place, tasks)
        };
        let mut original = Task::clone(stranded);
        original.strand();
        match stand_in {
            None if has_returned || !is_replaceable => {}
            None => {
                let created = self.create_stand_in(&slot, stranded, defers, waits);
                slot.renewed = created.is_some();
                group.extend(created);
            }
            Some(task) if task.original_id() != Some(&stranded.id) => {
                original.cover();
                group.push(changed(task, |task| task.stand_in_for(stranded, defers)));
            }
            Some(task) if task.desired_state() < TaskState::Running => {
                group.extend((!waits).then(|| self.release(task, &slot)).flatten());
            }
            Some(task) => {
                if task.phase() == Phase::StandIn && self.may_take_over(task, stranded) {
                    original.desire(TaskState::Shutdown);
                }
            }
        }
        if original.phase() != stranded.phase() {
            group.push(changed(&original, |_| {}));
        }
        slot.touched = !group.is_empty();
        self.decision.push(group);
        slot
    }

    fn can_stand_in(&mut self, task: &Task, stranded: &Task, defers: bool) -> bool {
        let is_meant =
            task.original_id() == Some(&stranded.id) || (defers && !task.node_id.is_empty());
        is_meant
            && is_live(task)
            && !self.is_dirty(task)
            && (self.keeps(task) || !enforcer::must_leave(self.state, task, &self.constraints))
    }

    /// Creates a stand-in; `None` if the last one has failed, and the restart policy forbids another.
    fn create_stand_in(
        &mut self,
        slot: &Slot<'a>,
        stranded: &Task,
        defers: bool,
        waits: bool,
    ) -> Option<StoreAction> {
        let mut earlier = slot
            .tasks
            .iter()
            .rev()
            .filter(|it| it.original_id() == Some(&stranded.id));
        let last = earlier.clone().find(|it| is_wanted(it)).or(earlier.next());
        let failed = last.filter(|it| {
            stranded.phase() == Phase::Covered && ended_by_itself(it) && !self.is_dirty(it)
        });
        let attempt = match failed {
            Some(failed) => self.next_attempt(failed, slot, true)?,
            None if self.is_dirty(stranded) => Attempt::default(),
            None => Attempt {
                restarts: stranded.restarts,
                ..Attempt::default()
            },
        };
        let mut stand_in = self.make(slot.place, attempt, waits, Some(stranded));
        stand_in.stand_in_for(stranded, defers);
        Some(create(stand_in))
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
