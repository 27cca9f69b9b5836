//! What has happened: every change of every object, on this manager's disk, for about a week.
//!
//! [`entry`] says what a change means to people, [`file`] keeps it, sealed as the raft log is. One loop
//! ([`Journal::keep`]) follows the store; when it is too slow for a flood it tells what was different afterwards.
//! Nothing depends on the journal: a disk that refuses leaves a gap.

pub mod entry;
mod file;
pub mod past;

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

/// Bytes that all files together may have.
pub const BYTES_MAX: u64 = 200 << 20;
/// Entries wait for others so long, and are written together. Longer: a crash loses more. Shorter: they take more room.
const TOGETHER: Duration = Duration::from_secs(2);
/// So many are written at once.
const ENTRIES_MAX: usize = 4096;
/// The journal works for one part of the time and rests for so many: a flood of changes is the managers' first.
const REST: u32 = 3;

/// The journal of one manager.
#[derive(Clone, Debug)]
pub struct Journal {
    /// What is not written yet. Locked after the files.
    pending: Arc<Mutex<JournalPage>>,
    files: Arc<tokio::sync::Mutex<Files>>,
    threads: Threads,
    failures: Arc<Mutex<BTreeMap<String, u64>>>,
}

impl Journal {
    /// Opens or makes the one in `dir`.
    ///
    /// # Errors
    /// The directory cannot be made or read.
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

    /// Hands out all pages that may have something from `since` on, oldest first, until `take` has enough and says false.
    /// Returns the index of the log up to which the journal goes.
    ///
    /// # Errors
    /// The disk refuses. What is damaged is left out.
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
            // What is being written is in both.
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

    /// How many tasks of each service have failed since this journal was opened.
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

    /// Follows the store until it is cancelled.
    pub async fn keep(self, store: Arc<Store>, clock: Clock, cancel: CancellationToken) {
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
            due.get_or_insert(begun + TOGETHER);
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
            let rest = begun.elapsed() * REST;
            tokio::select! {
                () = tokio::time::sleep(rest) => {}
                () = cancel.cancelled() => {}
            }
        }
    }

    /// Writes what is pending. If the disk refuses it is lost, and the next page says so.
    async fn write(&self) {
        let page = self.pending.lock().clone();
        if page.entries.is_empty() {
            return;
        }
        let (files, count) = (Arc::clone(&self.files), page.entries.len());
        let writing = async move { files.lock().await.append(&page).await };
        let written = self.threads.blocking().run(writing).await;
        let written = written.map_err(io::Error::other).flatten();
        let mut pending = self.pending.lock();
        pending.entries.drain(..count);
        pending.after_gap = written.is_err();
        if let Err(error) = written {
            tracing::warn!(%error, "what has happened is not written to the journal");
        }
    }
}

/// When it was, since the Unix epoch.
#[must_use]
pub fn time_of(entry: &JournalEntry) -> Duration {
    let at = entry.event.as_ref().and_then(|event| event.at.as_ref());
    at.map_or(Duration::ZERO, swarm_manager::clock::since_epoch)
}

#[cfg(test)]
mod tests;
