//! The ended tasks whose logs were recently served. The Docker CLI inspects each task that appears
//! in a log, and every such request would otherwise search all nodes.

use parking_lot::Mutex;
use prost::Message as _;
use swarm_proto::recent::Recent;
use swarm_proto::v1::Task;

/// Maximum size in bytes, which is room for about 2,000 tasks.
const BYTES_MAX: usize = 1 << 20;

/// Encoded tasks by ID. All users share them, so an entry says nothing about a user's rights.
#[derive(Default)]
pub(crate) struct EndedTaskCache(Mutex<Recent<(String, Vec<u8>), BYTES_MAX>>);

impl EndedTaskCache {
    pub(crate) fn insert(&self, task: Task) {
        let encoded = task.encode_to_vec();
        let bytes = task.id.len() + encoded.len();
        self.0.lock().push((task.id, encoded), bytes);
    }

    pub(crate) fn get(&self, id: &str) -> Option<Task> {
        let tasks = self.0.lock();
        let (_, encoded) = tasks.iter().rfind(|(known, _)| known == id)?;
        Task::decode(encoded.as_slice()).ok()
    }
}
