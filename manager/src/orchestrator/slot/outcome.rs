//! A reconciled slot, as the decisions across all slots of a service see it.

use std::sync::Arc;

use swarm_proto::defaults::NO_SUITABLE_NODE;
use swarm_proto::v1::{Task, TaskState};
use swarm_store::State;

use crate::orchestrator::view::{is_pending_with, is_serving};
use crate::scheduler::volume_affinity::stopping_moves;

/// The identity of a slot within its service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SlotKey<'a> {
    /// The replica's number, from 1.
    Number(u64),
    /// The node of a global service's task.
    Node(&'a str),
}

impl<'a> SlotKey<'a> {
    pub(crate) fn of(task: &'a Task) -> Self {
        match task.slot {
            0 => Self::Node(&task.node_id),
            number => Self::Number(number),
        }
    }
}

/// The outcome of reconciling one slot.
#[derive(Debug)]
pub(crate) struct Slot<'a> {
    pub(crate) place: SlotKey<'a>,
    /// All the slot's tasks, oldest first.
    pub(crate) tasks: Vec<&'a Arc<Task>>,
    /// The live, up-to-date task that stays.
    pub(crate) clean: Option<&'a Arc<Task>>,
    /// The live task that stays until it is replaced: it has an older spec, or is moving.
    pub(crate) dirty: Option<&'a Arc<Task>>,
    /// The task on a down node that stays until a stand-in takes over.
    pub(crate) stranded: Option<&'a Arc<Task>>,
    /// Whether the task in `dirty` has the newest spec and is being replaced only to move it to
    /// another node.
    pub(crate) moves: bool,
    /// Whether a successor was created in this pass.
    pub(crate) renewed: bool,
    /// Whether a new task may start in this slot. False for a global service's slot on a paused
    /// node.
    pub(crate) may_start: bool,
    /// Whether this pass writes any of the slot's tasks. If so, a rolling update skips the slot
    /// until the next pass.
    pub(crate) touched: bool,
    /// Whether the slot has no live task and the restart policy forbids another.
    pub(crate) finished: bool,
}

impl<'a> Slot<'a> {
    pub(super) fn new(place: SlotKey<'a>, tasks: Vec<&'a Arc<Task>>) -> Self {
        Self {
            place,
            tasks,
            clean: None,
            dirty: None,
            stranded: None,
            moves: false,
            renewed: false,
            may_start: true,
            touched: false,
            finished: false,
        }
    }

    /// Whether the slot's replacement has started but does not serve yet.
    pub(crate) fn is_in_progress(&self) -> bool {
        self.renewed || self.clean.is_some_and(|task| !is_serving(task)) || self.has_old_and_new()
    }

    /// Whether `task` was a stand-in for the slot's live task, and so belongs to a past outage.
    pub(crate) fn has_outlived(&self, task: &Task) -> bool {
        self.clean
            .iter()
            .chain(&self.dirty)
            .any(|live| task.original_id() == Some(&live.id))
    }

    pub(crate) fn has_old_and_new(&self) -> bool {
        self.clean.is_some() && self.dirty.is_some()
    }

    /// Returns the new task if it gets no node, or stays New for lack of an address. A task that
    /// waits for its volume to arrive has a node.
    pub(crate) fn without_node(&self, state: &State) -> Option<&'a Arc<Task>> {
        self.clean.filter(|task| {
            (is_pending_with(task, NO_SUITABLE_NODE) || task.state() == TaskState::New)
                && stopping_moves(state, task).next().is_none()
        })
    }
}
