//! Cache of the current status of this node's tasks, for API requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_proto::TaskId;
use swarm_proto::v1::{Task, TaskStatus};

use super::expanded::EnvTemplate;

/// A snapshot of a task.
#[derive(Clone, Debug)]
pub struct TaskView {
    /// The task as last assigned, with its hostname, mounts and volume claims expanded.
    pub task: Arc<Task>,
    /// The task's environment template, if its variables have placeholders.
    pub env_template: Option<Arc<EnvTemplate>>,
    /// The newest status.
    pub status: TaskStatus,
    /// Whether its container's main process is running.
    pub running: bool,
}

/// The latest snapshot of each task.
#[derive(Debug, Default)]
pub(crate) struct StatusCache(Mutex<BTreeMap<TaskId, TaskView>>);

impl StatusCache {
    /// Stores a snapshot and returns the previous one.
    pub fn set(&self, id: &TaskId, view: TaskView) -> Option<TaskView> {
        self.0.lock().insert(id.clone(), view)
    }

    /// Removes a task and returns its last snapshot.
    pub fn remove(&self, id: &TaskId) -> Option<TaskView> {
        self.0.lock().remove(id)
    }

    pub fn status(&self, id: &TaskId) -> Option<TaskStatus> {
        self.0.lock().get(id).map(|view| view.status.clone())
    }

    pub fn all(&self) -> Vec<TaskView> {
        self.0.lock().values().cloned().collect()
    }
}
