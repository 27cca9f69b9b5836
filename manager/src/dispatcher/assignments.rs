//! Computes each node's assignment set, and how it changes with the state. Pure.
//!
//! A node's assignment set contains its tasks (from ASSIGNED until they end), the networks of those
//! tasks, and all endpoint and service rows of those networks. While any port is published, the set
//! of every node with an ingress endpoint also contains the ingress network. While any network is
//! encrypted, each set also contains the [relay table](swarm_proto::network::RELAY_TABLE).
//!
//! The effect of a batch of changes on tasks and network tables is computed once ([`Delta`]), and
//! each node's [`NodeAssignments`] selects the changes for that node. For a node that missed some
//! deltas, the [`Journal`] combines them into one. A network is scanned in full only when it is new
//! to a node.

mod delta;
mod encode;
mod hostname;
mod journal;
mod node;
mod rows;
mod touched;

use swarm_proto::NetworkId;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::assignment_change::Change as Kind;
use swarm_proto::v1::{AssignmentChange, Task, TaskState};

pub use self::delta::Delta;
pub use self::encode::{CommonChanges, messages};
pub use self::journal::{Journal, Missed};
pub use self::node::{Advance, NodeAssignments, Tables};

fn change(kind: Kind) -> AssignmentChange {
    AssignmentChange { change: Some(kind) }
}

/// Whether the task is assigned to a node and has not ended.
pub(super) fn is_assigned(task: &Task) -> bool {
    let state = task.state();
    !task.node_id.is_empty() && state >= TaskState::Assigned && !is_terminal(state)
}

pub(super) fn networks_of(task: &Task) -> impl Iterator<Item = NetworkId> {
    let attachments = task.networks.iter();
    attachments.map(|attachment| NetworkId::from(&attachment.network_id))
}
