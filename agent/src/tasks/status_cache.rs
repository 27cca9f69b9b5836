//! Cache of the current status of this node's tasks, for API requests and for failover.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use swarm_engine::tasks::view::TaskView;
use swarm_network::failover::{EndpointStates, Transitions};
use swarm_proto::TaskId;
use swarm_proto::v1::TaskStatus;
use tokio::sync::{Notify, watch};

/// The latest snapshot of each task.
#[derive(Debug, Default)]
pub(crate) struct StatusCache {
    views: Mutex<BTreeMap<TaskId, TaskView>>,
    changed: Notify,
    /// The tasks that have stopped serving.
    failed: watch::Sender<EndpointStates>,
}

impl StatusCache {
    /// Stores a snapshot and returns the previous one.
    pub fn set(&self, id: &TaskId, view: TaskView) -> Option<TaskView> {
        let before = self.views.lock().insert(id.clone(), view);
        self.changed.notify_waiters();
        before
    }

    /// Removes a task and returns its last snapshot.
    pub fn remove(&self, id: &TaskId) -> Option<TaskView> {
        self.failed
            .send_if_modified(|failed| failed.remove(id).is_some());
        let before = self.views.lock().remove(id);
        self.changed.notify_waiters();
        before
    }

    /// Records that a task has stopped or resumed serving.
    pub fn set_transitions(&self, id: &TaskId, count: Transitions) {
        self.failed.send_if_modified(|failed| {
            let is_newer = count > failed.get(id).copied().unwrap_or_default();
            failed.extend(is_newer.then(|| (id.clone(), count)));
            is_newer
        });
    }

    /// Waits until every task passes `test`.
    pub async fn until_all(&self, test: impl Fn(&TaskView) -> bool) {
        loop {
            let changed = self.changed.notified();
            if self.views.lock().values().all(&test) {
                return;
            }
            changed.await;
        }
    }

    /// Subscribes to the tasks that have stopped serving.
    pub fn failed(&self) -> watch::Receiver<EndpointStates> {
        self.failed.subscribe()
    }

    pub fn status(&self, id: &TaskId) -> Option<TaskStatus> {
        self.views.lock().get(id).map(|view| view.status.clone())
    }

    pub fn view(&self, id: &TaskId) -> Option<TaskView> {
        self.views.lock().get(id).cloned()
    }

    pub fn all(&self) -> Vec<TaskView> {
        self.views.lock().values().cloned().collect()
    }
}
