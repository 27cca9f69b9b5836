//! The owner of a container and its network sandbox: a task, a standalone container or the node.

use std::fmt;

use swarm_proto::v1::Task;
use swarm_proto::{ContainerId, TaskId};

/// The owner of a container and its network sandbox (namespace), which determines their lifetime:
///
/// - a task's container and sandbox are removed when the managers unassign the task;
/// - a standalone container stays until a user removes it, regardless of the managers and of swarm
///   membership;
/// - the node's own sandbox stays as long as anything on the node needs it.
///
/// Leaving the swarm removes the containers and sandboxes of tasks, and the node's sandbox.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Owner {
    /// A task of a service.
    Task(TaskId),
    /// A standalone container.
    Container(ContainerId),
    /// The node itself, which has a network sandbox but no container.
    Node,
}

impl Owner {
    /// Returns the owner's unique ID, used in the names of its files, network interfaces and
    /// cgroups.
    #[must_use]
    pub fn as_str(&self) -> &str {
        match self {
            Self::Task(id) => id,
            Self::Container(id) => id,
            Self::Node => "node",
        }
    }

    /// Describes the owner for messages, such as "task 3k2…".
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            Self::Task(id) => format!("task {id}"),
            Self::Container(id) => format!("container {id}"),
            Self::Node => "this node".to_owned(),
        }
    }
}

impl From<&Task> for Owner {
    fn from(task: &Task) -> Self {
        Self::Task((&task.id).into())
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
