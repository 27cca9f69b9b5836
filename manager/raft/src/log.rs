//! openraft's log storage: a queue to a single writer, and a cache of the latest entries.
//!
//! openraft does not wait for appends to reach the disk. The writer drains its queue, writes all
//! jobs, syncs once, and then completes the callbacks in order (group commit). Unwritten entries
//! are read from memory. Older entries are read from disk, on threads other than Raft's. After a
//! failed write, nothing more is acknowledged and the failure is reported as fatal.
//!
//! [`Threads`] selects where the writer runs. The writer ends when the last [`LogStore`] is
//! dropped.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use openraft::entry::RaftEntry as _;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use swarm_disk::{Blocking, Threads, WorkerHandle};
use swarm_identity::DataKey;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

use swarm_proto::bug_injection::Bug;
use swarm_proto::errors::chain;

use crate::error::{DiskError, FatalReporter};
use crate::log_database::{LogDatabase, Mark, Recovered, entry_size};
use crate::types::{Entry, LogId, TypeConfig, Vote};
use swarm_seal::Sealer;

/// Bytes of entries kept in memory while the oldest one is not committed.
const TAIL_BYTES: usize = 32 << 20;
/// Bytes of committed entries kept in memory, for the state machine and for slower followers.
const COMMITTED_BYTES: usize = 2 << 20;
/// Maximum size of the entries waiting to be written, in KiB. Further appends wait for the writer.
const PENDING_KIB: u32 = 64 << 10;
/// Capacity of the writer's job queue. One job holds a whole batch of entries, so it rarely fills.
const QUEUE: usize = 1024;
/// Target size of an append message in bytes. No entries are added once it is reached.
const MESSAGE_BYTES: usize = 1 << 20;

/// The log of one member.
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<LogInner>,
}

struct LogInner {
    disk: Arc<LogDatabase>,
    known: Arc<Mutex<LogCache>>,
    queue: mpsc::Sender<Job>,
    pending: Arc<Semaphore>,
    vote_saves: watch::Sender<VoteSave>,
    /// The executor for disk reads.
    blocking: Blocking,
}

/// The state of the latest write of a vote.
#[derive(Clone, Copy, Debug)]
pub(crate) enum VoteSave {
    InProgress,
    Took(Duration),
}

/// The in-memory state of the log.
#[derive(Default)]
struct LogCache {
    /// Notified when entries are appended.
    appended: Arc<Notify>,
    purged: Option<LogId>,
    last: Option<LogId>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    /// The newest entries, which are consecutive and end at `last`.
    tail: VecDeque<Entry>,
    tail_bytes: usize,
    /// Entries below this index are in the database; later ones are only in `tail`.
    written: u64,
}

impl LogCache {
    fn push(&mut self, entry: Entry) {
        self.last = Some(entry.log_id());
        self.tail_bytes += entry_size(&entry);
        self.tail.push_back(entry);
    }

    fn evict(&mut self) {
        while let Some(oldest) = self.tail.front().map(Entry::log_id)
            && oldest.index < self.written
            && self.tail_bytes
                > if Some(oldest) <= self.committed {
                    COMMITTED_BYTES
                } else {
                    TAIL_BYTES
                }
            && let Some(entry) = self.tail.pop_front()
        {
            self.tail_bytes -= entry_size(&entry);
        }
    }

    fn truncate_after(&mut self, keep: Option<LogId>) {
        let next = keep.map_or(0, |id| id.index + 1);
        while let Some(entry) = self.tail.back()
            && entry.log_id().index >= next
        {
            self.tail_bytes -= entry_size(entry);
            self.tail.pop_back();
        }
        self.written = self.written.min(next);
        // Truncation only moves `last` backwards, and never below the last purged entry.
        if self.last > keep {
            self.last = keep.max(self.purged);
        }
    }

    fn purge(&mut self, upto: LogId) {
        while let Some(entry) = self.tail.front()
            && entry.log_id().index <= upto.index
        {
            self.tail_bytes -= entry_size(entry);
            self.tail.pop_front();
        }
        self.purged = self.purged.max(Some(upto));
        self.last = self.last.max(Some(upto));
    }
}

enum Job {
    Append {
        entries: Vec<Entry>,
        done: IOFlushed<TypeConfig>,
        _pending: OwnedSemaphorePermit,
    },
    Vote(Vote, oneshot::Sender<io::Result<()>>),
    Truncate(Option<LogId>, oneshot::Sender<io::Result<()>>),
    /// Purges up to this entry. The second field is the log's last index.
    Purge(LogId, u64),
    Close,
}

/// A handle to the log's last entry ID that does not keep the log's files open.
#[derive(Clone)]
pub(crate) struct LogEnd(Arc<Mutex<LogCache>>);

impl LogEnd {
    pub(crate) fn get(&self) -> Option<LogId> {
        self.0.lock().last
    }

    /// Waits until the last entry's ID meets the condition, which is checked after each append.
    pub(crate) async fn wait_for(&self, condition: impl Fn(Option<LogId>) -> bool) {
        let appended = Arc::clone(&self.0.lock().appended);
        loop {
            let next = appended.notified();
            if condition(self.get()) {
                return;
            }
            next.await;
        }
    }
}

/// A handle to stop and join the log writer. It does not keep the writer alive.
pub(crate) struct WriterHandle {
    queue: mpsc::WeakSender<Job>,
    worker: WorkerHandle,
}

impl WriterHandle {
    /// Aborts the writer, like a crash.
    #[cfg(test)]
    pub(crate) fn kill(self) {
        if let WorkerHandle::Task(task) = self.worker {
            task.abort();
        }
    }

    /// Lets the writer finish its queued jobs, and waits for it to end.
    pub(crate) async fn close(self) {
        if let Some(queue) = self.queue.upgrade() {
            // An error means that the writer has already ended.
            let _ = queue.send(Job::Close).await;
        }
        if !self.worker.ended().await {
            tracing::error!("the log writer panicked");
        }
    }
}

impl LogStore {
    /// Opens or creates the log in `dir` and starts its writer. Waits for the disk.
    ///
    /// # Errors
    /// Fails if the log is unreadable or damaged. The error names the file and the key.
    pub(crate) async fn open(
        host: Arc<dyn swarm_disk::Disk>,
        dir: &Path,
        key: &DataKey,
        threads: Threads,
        blocking: Blocking,
        fatal: FatalReporter,
    ) -> Result<(Self, WriterHandle), DiskError> {
        let (disk, found) = LogDatabase::open(host, dir, Sealer::new(key)).await?;
        Self::start(disk, found, threads, blocking, fatal)
    }

    /// Watches the writes of votes.
    pub(crate) fn vote_saves(&self) -> watch::Receiver<VoteSave> {
        self.shared.vote_saves.subscribe()
    }

    fn start(
        disk: LogDatabase,
        found: Recovered,
        threads: Threads,
        blocking: Blocking,
        fatal: FatalReporter,
    ) -> Result<(Self, WriterHandle), DiskError> {
        let disk = Arc::new(disk);
        let known = Arc::new(Mutex::new(LogCache {
            purged: found.purged,
            last: found.last,
            vote: found.vote,
            committed: found.committed,
            written: found.last.map_or(0, |id| id.index + 1),
            ..LogCache::default()
        }));
        let (queue, jobs) = mpsc::channel(QUEUE);
        let writer = DiskWriter {
            last: found.last,
            purged: found.purged,
            committed: found.committed,
            durable_term: found.vote.map_or(0, |vote| vote.leader_id().term),
            disk: disk.clone(),
            known: known.clone(),
            fatal,
            failed: None,
        };
        let worker = threads
            .start("raft-log", async move {
                if threads == Threads::Dedicated {
                    crate::runtime::raise_priority();
                }
                writer.run(jobs).await;
            })
            .map_err(|e| DiskError::io("start the writer of", disk.path(), e))?;
        let writer = WriterHandle {
            queue: queue.downgrade(),
            worker,
        };
        let shared = LogInner {
            disk,
            known,
            queue,
            pending: Arc::new(Semaphore::new(PENDING_KIB as usize)),
            vote_saves: watch::Sender::new(VoteSave::Took(Duration::ZERO)),
            blocking,
        };
        Ok((
            Self {
                shared: Arc::new(shared),
            },
            writer,
        ))
    }

    pub(crate) fn end(&self) -> LogEnd {
        LogEnd(Arc::clone(&self.shared.known))
    }

    /// Returns the last purged entry.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.shared.known.lock().purged
    }

    async fn enqueue(&self, job: Job) -> io::Result<()> {
        self.shared.queue.send(job).await.map_err(|_| closed())
    }

    async fn read(&self, from: u64, end: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let (on_disk, mut in_memory) = {
            let known = self.shared.known.lock();
            let from = from.max(known.purged.map_or(0, |id| id.index + 1));
            let end = end.min(known.last.map_or(0, |id| id.index + 1));
            let tail_start = known.tail.front().map_or(end, |entry| entry.log_id().index);
            let on_disk = from..end.min(tail_start);
            let skip = usize::try_from(from.saturating_sub(tail_start)).unwrap_or(usize::MAX);
            let take = usize::try_from(end.saturating_sub(from.max(tail_start))).unwrap_or(0);
            let mut bytes = 0;
            let in_memory: Vec<Entry> = known
                .tail
                .iter()
                .skip(skip)
                .take(take)
                .take_while(|entry| {
                    let fits = bytes < max_bytes;
                    bytes += entry_size(entry);
                    fits
                })
                .cloned()
                .collect();
            (on_disk, in_memory)
        };
        if on_disk.is_empty() {
            return Ok(in_memory);
        }
        let disk = self.shared.disk.clone();
        let range = on_disk.start..=on_disk.end - 1;
        let mut entries = self
            .shared
            .blocking
            .run(async move { disk.read(range, max_bytes) })
            .await
            .map_err(io::Error::other)??;
        // With a size limit, return only the entries from disk: the limit may have cut the disk
        // read short, and appending the cached entries would then leave a gap.
        if entries.is_empty() || max_bytes == usize::MAX {
            entries.append(&mut in_memory);
        }
        Ok(entries)
    }
}

fn closed() -> io::Error {
    io::Error::other("the raft log is closed")
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(&index) => index,
        Bound::Excluded(&index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&index) => index.saturating_add(1),
        Bound::Excluded(&index) => index,
        Bound::Unbounded => u64::MAX,
    };
    (from, end)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (from, end) = bounds(&range);
        self.read(from, end, usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.shared.known.lock().vote)
    }

    // Keeps an append message below the limit of the transport: one entry, or about 1 MiB.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, MESSAGE_BYTES).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let known = self.shared.known.lock();
        Ok(LogState {
            last_purged_log_id: known.purged,
            last_log_id: known.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let (done, saved) = oneshot::channel();
        let begun = Instant::now();
        self.shared.vote_saves.send_replace(VoteSave::InProgress);
        self.enqueue(Job::Vote(*vote, done)).await?;
        saved.await.map_err(|_| closed())??;
        let took = VoteSave::Took(begun.elapsed());
        self.shared.vote_saves.send_replace(took);
        self.shared.known.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        // The writer saves it before its next sync. An earlier write would not be durable anyway.
        self.shared.known.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.shared.known.lock().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let bytes: usize = entries.iter().map(entry_size).sum();
        let kib = u32::try_from(bytes / 1024 + 1)
            .unwrap_or(PENDING_KIB)
            .min(PENDING_KIB);
        let pending = self
            .shared
            .pending
            .clone()
            .acquire_many_owned(kib)
            .await
            .map_err(|_| closed())?;
        {
            let mut known = self.shared.known.lock();
            entries.iter().cloned().for_each(|entry| known.push(entry));
            known.appended.notify_waiters();
            known.evict();
        }
        self.enqueue(Job::Append {
            entries,
            done: callback,
            _pending: pending,
        })
        .await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let (done, truncated) = oneshot::channel();
        self.enqueue(Job::Truncate(last_log_id, done)).await?;
        // Truncate the cache only after the writer has processed all earlier appends, so that the
        // cache and the disk agree.
        truncated.await.map_err(|_| closed())??;
        self.shared.known.lock().truncate_after(last_log_id);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let last = {
            let mut known = self.shared.known.lock();
            let last = known.last.map_or(0, |id| id.index);
            known.purge(log_id);
            last
        };
        // Do not wait for the disk: if a crash loses the purge, it is repeated after the restart.
        self.enqueue(Job::Purge(log_id, last)).await
    }
}

/// The single writer of the log.
struct DiskWriter {
    disk: Arc<LogDatabase>,
    known: Arc<Mutex<LogCache>>,
    fatal: FatalReporter,
    /// The last written entry. It is durable once its batch has been synced.
    last: Option<LogId>,
    purged: Option<LogId>,
    /// The last commit position that was saved.
    committed: Option<LogId>,
    durable_term: u64,
    failed: Option<String>,
}

impl DiskWriter {
    async fn run(mut self, mut jobs: mpsc::Receiver<Job>) {
        let mut batch = Vec::new();
        while let Some(job) = jobs.recv().await {
            batch.push(job);
            while let Ok(job) = jobs.try_recv() {
                batch.push(job);
            }
            let close = batch.iter().any(|job| matches!(job, Job::Close));
            self.commit(&mut batch).await;
            if close {
                break;
            }
        }
        if self.failed.is_none()
            && let Err(error) = self.sync().await
        {
            self.fail(&error);
        }
    }

    async fn commit(&mut self, batch: &mut Vec<Job>) {
        if self.failed.is_none() {
            let done = AssertUnwindSafe(self.write(batch)).catch_unwind();
            match done.await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => self.fail(&error),
                Err(_) => self.fail(&DiskError::io(
                    "write",
                    self.disk.path(),
                    io::Error::other("the raft log database panicked"),
                )),
            }
        }
        for job in batch.drain(..) {
            let result = match &self.failed {
                None => Ok(()),
                Some(reason) => Err(io::Error::other(reason.clone())),
            };
            match job {
                Job::Append { done, .. } => done.io_completed(result),
                // Ignore a send error, which only means that the Raft core has stopped.
                Job::Vote(_, done) | Job::Truncate(_, done) => drop(done.send(result)),
                Job::Purge(..) | Job::Close => {}
            }
        }
    }

    async fn write(&mut self, batch: &[Job]) -> Result<(), DiskError> {
        let mut sync = false;
        for job in batch {
            match job {
                Job::Append { entries, .. } => {
                    self.disk.append(self.last, entries)?;
                    if let Some(last) = entries.last() {
                        self.last = Some(last.log_id());
                        let mut known = self.known.lock();
                        known.written = known.written.max(last.log_id().index + 1);
                        known.evict();
                    }
                    sync = true;
                }
                Job::Vote(vote, _) => {
                    self.disk.save_vote(vote)?;
                    self.durable_term = self.durable_term.max(vote.leader_id().term);
                    sync = true;
                }
                Job::Truncate(keep, _) => {
                    self.disk.truncate_after(*keep).await?;
                    if self.last > *keep {
                        self.last = (*keep).max(self.purged);
                    }
                    sync = true;
                }
                Job::Purge(upto, last) => {
                    self.disk.purge(upto, *last)?;
                    self.purged = self.purged.max(Some(*upto));
                    self.last = self.last.max(self.purged);
                    sync = true;
                }
                Job::Close => {}
            }
        }
        let votes = |job: &Job| matches!(job, Job::Vote(..));
        let appends = |job: &Job| matches!(job, Job::Append { .. });
        let only = |one: fn(&Job) -> bool, other: fn(&Job) -> bool| {
            batch.iter().any(one) && !batch.iter().any(other)
        };
        sync &= !(Bug::AckedBeforeSync.enabled() && only(appends, votes));
        sync &= !(Bug::VoteNotSynced.enabled() && only(votes, appends));
        if sync {
            self.sync().await?;
            self.disk
                .write_mark(Mark::new(self.last, self.durable_term))?;
        }
        Ok(())
    }

    /// Saves the commit position, unless its entry is still queued, and makes all writes durable.
    async fn sync(&mut self) -> Result<(), DiskError> {
        let committed = self.known.lock().committed;
        if committed != self.committed && committed <= self.last {
            self.disk.save_committed(&committed)?;
            self.committed = committed;
        }
        self.disk.sync().await
    }

    fn fail(&mut self, error: &DiskError) {
        let reason = chain(error);
        let what = match error {
            DiskError::Damaged { .. } => "reading the raft log",
            DiskError::Io { .. } => "writing the raft log",
        };
        self.fatal.report(what, self.disk.path(), &reason);
        self.failed = Some(reason);
    }
}

#[cfg(test)]
mod tests;
