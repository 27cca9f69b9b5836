//! The event journal: about a week of changes to all objects, stored on this manager's disk.
//!
//! [`entry`] describes each change for users, and [`file`] stores it, encrypted like the Raft log.
//! One loop ([`Journal::follow`]) watches the store. If the loop cannot keep up with a burst of
//! changes, it records only their net result. Cluster operation does not depend on the journal, so
//! a disk error only leaves a gap in the history.

mod assets;
pub mod entry;
mod file;
pub(crate) mod filter;
mod nodes;
mod objects;
mod page;
pub mod past;
mod quoted_values;
mod services;
mod volumes;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_disk::{Disk, Threads};
use swarm_identity::DataKey;
use swarm_manager::clock::Clock;
use swarm_proto::v1::{JournalEntry, ObjectKind};
use swarm_store::{Change, ChangeHold, Event, State, Store, WatchError};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::file::Files;
use self::page::Page;

/// Maximum total size of the journal files in bytes.
pub const BYTES_MAX: u64 = 200 << 20;
/// How long entries are batched before a write. A longer delay loses more entries in a crash; a
/// shorter one compresses worse and takes more disk space.
const BATCH_DELAY: Duration = Duration::from_secs(2);
/// Size of the pending entries that triggers an immediate write, in bytes.
const PENDING_BYTES: usize = 768 << 10;
/// Number of events that the loop takes from the store at a time.
const EVENTS_MAX: usize = 4096;
/// After processing a batch, the journal loop sleeps this many times as long as the batch took.
/// The sleep leaves CPU time for the rest of the manager during a burst of changes.
const IDLE_RATIO: u32 = 3;

/// The journal of one manager.
#[derive(Clone, Debug)]
pub struct Journal {
    /// Entries that are not written yet. Lock order: `files`, then `pending`.
    pending: Arc<Mutex<Page>>,
    files: Arc<tokio::sync::Mutex<Files>>,
    threads: Threads,
    failures: Arc<Mutex<BTreeMap<String, u64>>>,
}

impl Journal {
    /// Opens the journal in `dir`, creating it if needed.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or read.
    pub async fn open(
        disk: Arc<dyn Disk>,
        threads: Threads,
        dir: PathBuf,
        key: &DataKey,
        bytes_max: u64,
    ) -> io::Result<Self> {
        let key = key.clone();
        let opening = async move { Files::open(disk, dir, &key, bytes_max) };
        let files = threads.blocking().run(opening).await;
        Ok(Self {
            pending: Arc::default(),
            files: Arc::new(tokio::sync::Mutex::new(files.map_err(io::Error::other)??)),
            threads,
            failures: Arc::default(),
        })
    }

    /// Calls `take` with each entry from `since` onwards, oldest first, until `take` returns false.
    /// Returns the journal's last Raft index.
    ///
    /// # Errors
    /// Fails on a disk error. Damaged pages are skipped.
    pub async fn read(
        &self,
        since: Duration,
        mut take: impl FnMut(JournalEntry) -> bool + Send + 'static,
    ) -> io::Result<u64> {
        let (reader, pending, written) = {
            let files = self.files.lock().await;
            (
                files.reader(since),
                self.pending.lock().clone(),
                files.last_index(),
            )
        };
        let reading = async move {
            let last = written.max(pending.last_index().unwrap_or(0));
            if reader.each(&mut take)? {
                // During a write, entries are both pending and on disk.
                let mut rest = pending.select(|at| at.index > written && at.time() >= since);
                rest.all(take);
            }
            Ok(last)
        };
        let read = self.threads.blocking().run(reading).await;
        read.map_err(io::Error::other)?
    }

    /// Returns the number of failed tasks of each existing service since the journal was opened.
    #[must_use]
    pub fn failures(&self) -> BTreeMap<String, u64> {
        self.failures.lock().clone()
    }

    /// Adds the entries of a change to the pending ones, and returns their size in bytes.
    fn record(&self, change: &Change, now: Duration) -> usize {
        let mut page = Page::default();
        let entries = entry::entries(change, now).inspect(|entry| self.count(entry, &change.state));
        let bytes = entries.map(|entry| page.push(&entry)).sum();
        // Readers must see all entries of an index or none.
        self.pending.lock().entries.append(&mut page.entries);
        for event in change.events.iter() {
            if let Event::Service {
                old: Some(old),
                new: None,
            } = event
            {
                self.failures.lock().remove(old.name());
            }
        }
        bytes
    }

    fn count(&self, entry: &JournalEntry, state: &State) {
        if let Some(event) = &entry.event
            && event.kind() == ObjectKind::Task
            && ["failed", "rejected"].contains(&event.action.as_str())
            && let Some(service) = state.service(&event.service_id)
        {
            let name = service.name().to_owned();
            *self.failures.lock().entry(name).or_default() += 1;
        }
    }

    /// Records the store's changes until cancelled.
    ///
    /// `hold` has kept the changes while the journal opened.
    pub async fn follow(
        self,
        store: Arc<Store>,
        hold: ChangeHold,
        clock: Clock,
        cancel: CancellationToken,
    ) {
        let mut known = store.state();
        let last = self.files.lock().await.last_index();
        let mut watch = store.watch_from(last).unwrap_or_else(|_| {
            self.pending.lock().after_gap = last > 0;
            store.watch_retained()
        });
        drop(hold);
        let (mut due, mut pending_bytes) = (None, 0);
        loop {
            let change = tokio::select! {
                () = cancel.cancelled() => {
                    self.write().await;
                    return;
                }
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    (due, pending_bytes) = (None, 0);
                    self.write().await;
                    continue;
                }
                change = watch.next() => change,
            };
            let begun = Instant::now();
            let changes = match change.and_then(|first| watch.drain(first, EVENTS_MAX)) {
                Ok(changes) => changes,
                Err(WatchError::Lagged { .. }) => {
                    let (state, next) = store.watch();
                    watch = next;
                    vec![Change::between(&known, state)]
                }
                Err(WatchError::Closed) => return,
            };
            due.get_or_insert(begun + BATCH_DELAY);
            for change in changes {
                pending_bytes += self.record(&change, clock());
                known = change.state;
                if pending_bytes >= PENDING_BYTES {
                    pending_bytes = 0;
                    self.write().await;
                }
            }
            let rest = begun.elapsed() * IDLE_RATIO;
            tokio::select! {
                () = tokio::time::sleep(rest) => {}
                () = cancel.cancelled() => {}
            }
        }
    }

    /// Writes the pending entries to disk. On a disk error they are dropped, and the next batch is
    /// flagged with `after_gap` to record that entries are missing.
    async fn write(&self) {
        let page = self.pending.lock().clone();
        if page.entries.is_empty() {
            return;
        }
        let (files, count) = (Arc::clone(&self.files), page.entries.len());
        let writing = async move { files.lock().await.append(&page).await };
        let writing = swarm_space::spare::without(writing);
        let written = self.threads.blocking().run(writing).await;
        let written = written.map_err(io::Error::other).flatten();
        let mut pending = self.pending.lock();
        pending.entries.drain(..count);
        pending.after_gap = written.is_err();
        if let Err(error) = written {
            tracing::warn!(%error, "cannot write to the event journal; dropping the pending events");
        }
    }
}

/// Returns an entry's time since the Unix epoch.
#[must_use]
pub fn time_of(entry: &JournalEntry) -> Duration {
    let at = entry.event.as_ref().and_then(|event| event.at.as_ref());
    at.map_or(Duration::ZERO, swarm_proto::time::since_epoch)
}

#[cfg(test)]
mod tests;
