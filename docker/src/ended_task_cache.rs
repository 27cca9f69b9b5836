//! The ended tasks whose logs were recently served. The Docker CLI inspects each task that appears
//! in a log, and every such request would otherwise search all nodes.

use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use swarm_proto::recent::Recent;
use swarm_proto::v1::Task;
use tokio::time::Instant;

/// Maximum size in bytes, which is room for about 16,000 tasks.
const BYTES_MAX: usize = 8 << 20;
/// The age at which an entry gives way to those of the next request.
const AGE_MAX: Duration = Duration::from_mins(1);

/// All users share the entries, so they say nothing about a user's rights.
#[derive(Default)]
pub(crate) struct EndedTaskCache(Mutex<Recent<Entry, BYTES_MAX>>);

struct Entry {
    id: String,
    encoded: Vec<u8>,
    added: Instant,
}

impl EndedTaskCache {
    pub(crate) fn extend<'a>(&self, tasks: impl Iterator<Item = &'a Task>) {
        let (mut entries, added) = (self.0.lock(), Instant::now());
        entries.retain(|entry| added - entry.added < AGE_MAX);
        for task in tasks {
            let (id, encoded) = (task.id.clone(), task.encode_to_vec());
            let bytes = id.len() + encoded.len();
            entries.push(Entry { id, encoded, added }, bytes);
        }
    }

    pub(crate) fn get(&self, id: &str) -> Option<Task> {
        let entries = self.0.lock();
        let entry = entries.iter().rfind(|entry| entry.id == id)?;
        Task::decode(entry.encoded.as_slice()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_stays_until_a_request_finds_it_a_minute_old() {
        let [old, recent] = ["old", "recent"].map(|id| Task {
            id: id.to_owned(),
            ..Task::default()
        });
        let cache = EndedTaskCache::default();
        for task in [&old, &recent] {
            cache.extend(std::iter::once(task));
            tokio::time::advance(AGE_MAX / 2).await;
        }
        assert_eq!(cache.get("old"), Some(old));
        cache.extend(std::iter::empty());
        assert_eq!(
            (cache.get("old"), cache.get("recent")),
            (None, Some(recent))
        );
    }
}
