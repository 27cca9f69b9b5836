//! The ended tasks whose logs were recently served. The Docker CLI inspects each task that appears
//! in a log, and every such request would otherwise search all nodes.

use std::collections::VecDeque;

use parking_lot::Mutex;
use swarm_proto::defaults::RETAINED_LOGS_MAX;
use swarm_proto::v1::Task;

/// Maximum number of tasks. The oldest entry is evicted first.
const CAPACITY: usize = 4 * RETAINED_LOGS_MAX as usize;

/// A cache that all users share, so an entry says nothing about a user's rights.
#[derive(Default)]
pub(crate) struct EndedTaskCache(Mutex<VecDeque<Task>>);

impl EndedTaskCache {
    pub(crate) fn insert(&self, task: Task) {
        let mut tasks = self.0.lock();
        tasks.truncate(CAPACITY - 1);
        tasks.push_front(task);
    }

    pub(crate) fn get(&self, id: &str) -> Option<Task> {
        self.0.lock().iter().find(|task| task.id == id).cloned()
    }
}
