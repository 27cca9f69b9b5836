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
pub mod past;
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
use swarm_proto::v1::{JournalEntry, JournalPage, ObjectKind};
use swarm_store::{Change, State, Store, WatchError};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::file::Files;

/// Maximum total size of the journal files in bytes.
pub const BYTES_MAX: u64 = 200 << 20;
/// How long entries are batched before a write. A longer delay loses more entries in a crash; a
/// shorter one compresses worse and takes more disk space.
const BATCH_DELAY: Duration = Duration::from_secs(2);
/// Number of pending entries that triggers an immediate write.
const ENTRIES_MAX: usize = 4096;
/// After processing a batch, the journal loop sleeps this many times as long as the batch took.
/// The sleep leaves CPU time for the rest of the manager during a burst of changes.
const IDLE_RATIO: u32 = 3;

/// The journal of one manager.
#[derive(Clone, Debug)]
pub struct Journal {
    /// Entries that are not written yet. Lock order: `files`, then `pending`.
    pending: Arc<Mutex<JournalPage>>,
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

    /// Calls `take` with each page (a batch of entries) that may hold entries from `since` onwards,
    /// oldest first, until `take` returns false. Returns the journal's last Raft index.
    ///
    /// # Errors
    /// Fails on a disk error. Damaged pages are skipped.
    pub async fn read(
        &self,
        since: Duration,
        mut take: impl FnMut(JournalPage) -> bool + Send + 'static,
    ) -> io::Result<u64> {
        let (reader, rest, last) = {
            let files = self.files.lock().await;
            let pending = self.pending.lock();
            let written = files.last_index();
            let index = |entry: &JournalEntry| entry.event.as_ref().map_or(0, |event| event.index);
            // Skip pending entries that are already on disk: during a write they are in both.
            let rest = pending
                .entries
                .iter()
                .filter(|entry| index(entry) > written);
            let rest: Vec<JournalEntry> = rest.cloned().collect();
            let last = rest.last().map_or(written, index);
            (files.reader(since), rest, last)
        };
        let reading = async move {
            if reader.each(&mut take)? && !rest.is_empty() {
                take(JournalPage {
                    entries: rest,
                    after_gap: false,
                });
            }
            Ok(last)
        };
        let read = self.threads.blocking().run(reading).await;
        read.map_err(io::Error::other)?
    }

    /// Returns the number of failed tasks per service since the journal was opened.
    #[must_use]
    pub fn failures(&self) -> BTreeMap<String, u64> {
        self.failures.lock().clone()
    }

    fn count(&self, entries: &[JournalEntry], state: &State) {
        let events = entries.iter().filter_map(|entry| entry.event.as_ref());
        let failed = events.filter(|event| {
            event.kind() == ObjectKind::Task
                && ["failed", "rejected"].contains(&event.action.as_str())
        });
        for service in failed.filter_map(|event| state.service(&event.service_id)) {
            let name = service.name().to_owned();
            *self.failures.lock().entry(name).or_default() += 1;
        }
    }

    /// Records the store's changes until cancelled.
    pub async fn follow(self, store: Arc<Store>, clock: Clock, cancel: CancellationToken) {
        let mut known = store.state();
        let last = self.files.lock().await.last_index();
        let mut watch = match store.watch_from(last) {
            Ok(watch) => watch,
            Err(_) => {
                self.pending.lock().after_gap = last > 0;
                let (state, watch) = store.watch();
                known = state;
                watch
            }
        };
        let mut due = None;
        loop {
            let change = tokio::select! {
                () = cancel.cancelled() => {
                    self.write().await;
                    return;
                }
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    due = None;
                    self.write().await;
                    continue;
                }
                change = watch.next() => change,
            };
            let begun = Instant::now();
            let changes = match change.and_then(|first| watch.drain(first, ENTRIES_MAX)) {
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
                let entries: Vec<JournalEntry> = entry::entries(&change, clock()).collect();
                self.count(&entries, &change.state);
                known = change.state;
                let waiting = {
                    let mut pending = self.pending.lock();
                    pending.entries.extend(entries);
                    pending.entries.len()
                };
                if waiting >= ENTRIES_MAX {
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
