//! The order in which sessions receive their updates.

use std::collections::VecDeque;

use swarm_proto::NodeId;
use tokio::time::Instant;

/// One in this many updates goes to a node whose only changes are to network tables, so that such
/// nodes do not starve.
pub(super) const TABLES_EVERY: usize = 4;

/// The nodes that wait for an update.
#[derive(Debug, Default)]
pub(super) struct UpdateQueue {
    /// Nodes whose own tasks changed. They go first.
    pub(super) own: VecDeque<NodeId>,
    /// Nodes whose network tables changed. May contain nodes that have since been served.
    pub(super) tables: VecDeque<NodeId>,
    pub(super) turns: usize,
}

/// The kind of change that a node is queued for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChangeKind {
    Own,
    Tables,
}

/// Records which queues a node is in. A node appears at most once in each queue.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Queued {
    pub(super) own: bool,
    pub(super) tables: bool,
}

impl UpdateQueue {
    /// Queues the node, unless it is already queued for this kind of change.
    pub(super) fn push(&mut self, node_id: &NodeId, queued: &mut Queued, kind: ChangeKind) {
        match kind {
            ChangeKind::Own if !queued.own => {
                queued.own = true;
                self.own.push_back(node_id.clone());
            }
            ChangeKind::Tables if !queued.own && !queued.tables => {
                queued.tables = true;
                self.tables.push_back(node_id.clone());
            }
            _ => {}
        }
    }

    /// Takes the next node to serve.
    pub(super) fn pop(&mut self) -> Option<(NodeId, ChangeKind)> {
        self.turns += 1;
        let own = |due: &mut Self| Some((due.own.pop_front()?, ChangeKind::Own));
        let tables = |due: &mut Self| Some((due.tables.pop_front()?, ChangeKind::Tables));
        match self.turns % TABLES_EVERY {
            0 => tables(self).or_else(|| own(self)),
            _ => own(self).or_else(|| tables(self)),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.own.is_empty() && self.tables.is_empty()
    }
}

impl Queued {
    pub(super) fn popped(&mut self, kind: ChangeKind) {
        match kind {
            ChangeKind::Own => self.own = false,
            ChangeKind::Tables => self.tables = false,
        }
    }
}

/// The time at which the hub can serve more sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextPass {
    Idle,
    /// Immediately.
    Now,
    /// When an acknowledgement frees space in the flow-control window, or at the given time at the
    /// latest.
    Until(Instant),
}
