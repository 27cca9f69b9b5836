//! Cache of the current status of this node's tasks, for API requests.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use swarm_engine::tasks::view::TaskView;
use swarm_proto::TaskId;
use swarm_proto::v1::TaskStatus;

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
