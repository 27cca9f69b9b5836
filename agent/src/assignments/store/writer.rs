//! The loop that writes and syncs all pending batches together.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use swarm_disk::{Changes, Database, DatabaseError, File, Tree};
use swarm_proto::bug_injection::Bug;
use tokio::sync::{mpsc, oneshot, watch};

use super::batch::WriteBatch;
use super::error::{LocalError, failed};
use super::mark::mark;
use super::records::{Checksum, SUM, part_key, put_parts};

pub(super) struct Commit {
    pub batch: WriteBatch,
    pub done: oneshot::Sender<Result<(), LocalError>>,
}

/// The files and running checksum that the writer owns.
pub(super) struct StoreFiles {
    pub db: Arc<dyn Database>,
    pub tree: Box<dyn Tree>,
    pub mark: Box<dyn File>,
    pub sum: Checksum,
}

pub(super) async fn write_loop(
    mut to: StoreFiles,
    path: PathBuf,
    mut commits: mpsc::Receiver<Commit>,
    broken: watch::Sender<Option<LocalError>>,
) {
    while let Some(first) = commits.recv().await {
        let mut group = vec![first];
        while let Ok(next) = commits.try_recv() {
            group.push(next);
        }
        let before = broken.borrow().clone();
        let result = match before {
            Some(error) => Err(error),
            None => {
                let written = to.write_group(&group).await;
                written.map_err(|error| failed("write to", &path, error))
            }
        };
        if let Err(error) = &result {
            broken.send_if_modified(|known| {
                let first = known.is_none();
                known.get_or_insert_with(|| error.clone());
                first
            });
        }
        for commit in group {
            // A caller that no longer waits has dropped the receiver.
            let _ = commit.done.send(result.clone());
        }
    }
}

impl StoreFiles {
    async fn write_group(&mut self, group: &[Commit]) -> Result<(), DatabaseError> {
        self.write(group)?;
        if Bug::AgentNotSynced.enabled() {
            return Ok(());
        }
        self.db.sync().await?;
        // Write the commit count to the `mark` file without syncing. After a power cut the count
        // may lag behind the database, which is harmless, but is never ahead of it.
        Ok(self.mark.write_at(&mark(self.sum.commits), 0)?)
    }

    /// Writes the group as one batch, because sled syncs at the start of each.
    fn write(&mut self, group: &[Commit]) -> Result<(), DatabaseError> {
        // The last write to a key wins.
        let writes: BTreeMap<&String, &Option<Vec<u8>>> = group
            .iter()
            .flat_map(|commit| &commit.batch.writes)
            .map(|(key, value)| (key, value))
            .collect();
        let mut changes = Changes::new();
        for (key, value) in writes {
            let before = match self.tree.get(&part_key(key, 0))? {
                Some(first) if first.len() >= 3 => u16::from_be_bytes([first[1], first[2]]),
                _ => 0,
            };
            let now = value
                .as_ref()
                .map_or(0, |value| put_parts(&mut changes, key, value));
            for part in now..before {
                changes.push((part_key(key, part), None));
            }
        }
        let mut sum = self.sum;
        for (key, value) in &changes {
            if let Some(old) = self.tree.get(key)? {
                sum.subtract(key, &old);
            }
            if let Some(new) = value {
                sum.add(key, new);
            }
        }
        sum.commits += 1;
        put_parts(&mut changes, SUM, &sum.encode());
        self.tree.apply(changes)?;
        self.sum = sum;
        Ok(())
    }
}
