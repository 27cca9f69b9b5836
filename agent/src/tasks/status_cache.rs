//! Cache of the current status of this node's tasks, for API requests and for failover.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use swarm_engine::tasks::view::TaskView;
use swarm_proto::TaskId;
use swarm_proto::v1::TaskStatus;
use tokio::sync::watch;

/// The latest snapshot of each task.
#[derive(Debug, Default)]
pub(crate) struct StatusCache {
    views: Mutex<BTreeMap<TaskId, TaskView>>,
    /// The tasks that have stopped serving.
    failed: watch::Sender<BTreeSet<TaskId>>,
}

impl StatusCache {
    /// Stores a snapshot and returns the previous one.
    pub fn set(&self, id: &TaskId, view: TaskView) -> Option<TaskView> {
        self.views.lock().insert(id.clone(), view)
    }

    /// Removes a task and returns its last snapshot.
    pub fn remove(&self, id: &TaskId) -> Option<TaskView> {
        self.failed.send_if_modified(|failed| failed.remove(id));
        self.views.lock().remove(id)
    }

    /// Records that a task has stopped serving and never will again.
    pub fn mark_failed(&self, id: &TaskId) {
        self.failed
            .send_if_modified(|failed| failed.insert(id.clone()));
    }

    /// Subscribes to the tasks that have stopped serving.
    pub fn failed(&self) -> watch::Receiver<BTreeSet<TaskId>> {
        self.failed.subscribe()
    }

    pub fn status(&self, id: &TaskId) -> Option<TaskStatus> {
        self.views.lock().get(id).map(|view| view.status.clone())
    }

    pub fn all(&self) -> Vec<TaskView> {
        self.views.lock().values().cloned().collect()
    }
}
