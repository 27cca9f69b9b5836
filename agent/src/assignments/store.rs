//! The agent's persistent state: accepted assignments (tasks, and networks with their tables),
//! each task's progress, and the known managers. Registry logins are kept in memory only.
//!
//! The database is in `<data>/agent`. A single writer commits all pending batches together and
//! syncs them. Values are split into 6 KiB parts under several keys, because sled stores a page
//! over 128 KiB as a blob that it never syncs. After a failed write the disk's contents are
//! unknown, so nothing more is written: the process must exit, and the next one resumes from the
//! disk. Running tasks are not affected.
//!
//! A damaged database can return old versions of some or all pages, which could start a task a
//! second time. To detect this, every commit also writes a checksum over all records and a commit
//! count, and the `mark` file next to the database records the last durable count.

mod batch;
mod contents;
mod error;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod mark;
mod migrations;
mod records;
mod writer;

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use swarm_disk::{Disk, Threads, WorkerHandle};
use tokio::sync::{mpsc, oneshot, watch};

pub use self::batch::WriteBatch;
pub use self::contents::{LocalState, StoredTask, TaskRecord};
pub use self::error::LocalError;
use self::error::failed;
use self::mark::open_mark;
use self::records::read_all;
use self::writer::{Commit, StoreFiles, write_loop};

/// Size of the database's page cache. The agent has all records in memory anyway.
const CACHE_BYTES: u64 = 1 << 20;
/// Capacity of the writer's queue. Callers wait when it is full.
const PENDING_MAX: usize = 256;

/// The open store. Clones share it.
#[derive(Clone, Debug)]
pub struct LocalStore {
    writer: Arc<Writer>,
    broken: watch::Receiver<Option<LocalError>>,
}

#[derive(Debug)]
struct Writer {
    queue: Option<mpsc::Sender<Commit>>,
    worker: Option<WorkerHandle>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        // Closing the queue makes the writer finish its pending commits and exit. Wait for it only
        // if it is a thread: a Tokio task cannot be awaited in `drop`.
        drop(self.queue.take());
        if let Some(WorkerHandle::Thread(thread)) = self.worker.take()
            && thread.join().is_err()
        {
            tracing::error!("the writer thread of the agent's local store panicked");
        }
    }
}

impl LocalStore {
    /// Opens or creates the store in `<data_dir>/agent` and reads all of it. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails with a [`LocalError`] that names the file. A corrupt store is rejected and left
    /// unmodified, because starting without it would stop the node's containers.
    pub async fn open(
        disk: &dyn Disk,
        threads: Threads,
        data_dir: &Path,
    ) -> Result<(Self, LocalState), LocalError> {
        let dir = data_dir.join("agent");
        let path = dir.join("db");
        migrations::finish(disk, &dir, CACHE_BYTES).await?;
        let (mut written, mut state) = read(disk, &dir).await?;
        if migrations::is_needed(disk, &dir, &state, written.sum) {
            migrations::begin(disk, &dir, &*written.tree, &state, written.sum.commits).await?;
            drop(written);
            migrations::finish(disk, &dir, CACHE_BYTES).await?;
            (written, state) = read(disk, &dir).await?;
        }
        migrations::mark_done(disk, &dir)?;
        let (queue, commits) = mpsc::channel(PENDING_MAX);
        let (breaks, broken) = watch::channel(None);
        let worker = threads
            .start("agent-store", write_loop(written, path, commits, breaks))
            .map_err(|error| failed("start the writer thread for", &dir, error.into()))?;
        let store = Self {
            writer: Arc::new(Writer {
                queue: Some(queue),
                worker: Some(worker),
            }),
            broken,
        };
        Ok((store, state))
    }

    /// Watches for the first failed write, after which the store accepts no more writes.
    pub fn broken(&self) -> watch::Receiver<Option<LocalError>> {
        self.broken.clone()
    }

    /// Writes the batch and returns once it is durable.
    ///
    /// # Errors
    /// Fails with [`LocalError::Io`], after which every commit fails.
    pub async fn commit(&self, batch: WriteBatch) -> Result<(), LocalError> {
        let gone = || LocalError::Io {
            step: "write to",
            path: PathBuf::from("agent/db"),
            reason: "the database writer thread has stopped".to_owned(),
        };
        if batch.is_empty() {
            return Ok(());
        }
        let (done, result) = oneshot::channel();
        let queue = self.writer.queue.as_ref().ok_or_else(gone)?;
        queue
            .send(Commit { batch, done })
            .await
            .map_err(|_| gone())?;
        result.await.map_err(|_| gone())?
    }
}

/// Opens the files of the store in `dir`, and reads and checks all records.
async fn read(disk: &dyn Disk, dir: &Path) -> Result<(StoreFiles, LocalState), LocalError> {
    let path = dir.join("db");
    let opened = disk.database(dir, CACHE_BYTES).await;
    let db = opened.map_err(|error| failed("open", &path, error))?;
    let tree = db.tree(None);
    let tree = tree.map_err(|error| failed("open", &path, error))?;
    let records = tree.range(Bound::Unbounded, Bound::Unbounded);
    let (state, sum) = read_all(records, &path)?;
    let mark = open_mark(disk, dir, sum.commits).await?;
    let files = StoreFiles {
        db,
        tree,
        mark,
        sum,
    };
    Ok((files, state))
}

#[cfg(test)]
mod tests;
