//! What people may ask of the tasks of this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_proto::TaskId;
use swarm_proto::v1::{Task, TaskStatus};

use super::expanded::EnvTemplate;

/// A task as people ask for it.
#[derive(Clone, Debug)]
pub struct TaskView {
    /// As last assigned, with its hostname, mounts and volume claims expanded.
    pub task: Arc<Task>,
    /// Its environment, if that has placeholders.
    pub env_template: Option<Arc<EnvTemplate>>,
    /// The newest status.
    pub status: TaskStatus,
    /// Its container's first process runs.
    pub running: bool,
}

/// All tasks of the node as they are now.
#[derive(Debug, Default)]
pub(crate) struct Board(Mutex<BTreeMap<TaskId, TaskView>>);

impl Board {
    /// Returns how it was.
    pub fn set(&self, id: &TaskId, view: TaskView) -> Option<TaskView> {
        self.0.lock().insert(id.clone(), view)
    }

    /// Returns how it was.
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
