//! Waits until a task has written a file to a volume.

use std::collections::HashMap;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{Notify, OnceCell};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::timing::{UNWATCHED_SEARCH_INTERVAL, WRITE_SEARCH_INTERVAL};

/// Maximum number of watched directories in one volume.
const WATCHES_MAX: usize = 256;
/// Maximum number of entries that one search visits.
const ENTRIES_MAX: usize = 100_000;

/// Watches the volumes of all tasks with one inotify instance, of which a user may have only 128.
#[derive(Debug, Default)]
pub(crate) struct WriteWatcher(OnceCell<Option<(Arc<Watches>, AbortOnDropHandle<()>)>>);

#[derive(Debug)]
struct Watches {
    inotify: Inotify,
    waiting: Mutex<HashMap<WatchDescriptor, Arc<Notify>>>,
}

impl WriteWatcher {
    /// Returns once `dir` has a regular file that was modified after `since`.
    pub async fn wait(&self, dir: &Path, since: SystemTime) {
        let started = self.0.get_or_init(async || start().ok()).await;
        loop {
            let watch = Watch::new(started.as_ref().map(|it| Arc::clone(&it.0)));
            let dir = dir.to_owned();
            match tokio::task::spawn_blocking(move || watch.search(dir, since)).await {
                Ok(None) => return,
                Ok(Some(watch)) if !watch.has_gaps => watch.changed.notified().await,
                _ => sleep(UNWATCHED_SEARCH_INTERVAL).await,
            }
            sleep(WRITE_SEARCH_INTERVAL).await;
        }
    }
}

fn start() -> io::Result<(Arc<Watches>, AbortOnDropHandle<()>)> {
    let watches = Arc::new(Watches {
        inotify: Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?,
        waiting: Mutex::default(),
    });
    let copy = watches.inotify.as_fd().try_clone_to_owned()?;
    // SAFETY: the `AsyncFd` owns the descriptor, so it stays open for as long as it is registered.
    let readable = unsafe { AsyncFd::register_with_interest(copy, Interest::READABLE) }?;
    let shared = Arc::clone(&watches);
    let reader = tokio::spawn(async move {
        let read = |_: &_| Ok(shared.inotify.read_events()?);
        while let Ok(events) = readable.async_io(Interest::READABLE, read).await {
            let waiting = shared.waiting.lock();
            for event in events {
                if event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW) {
                    waiting.values().for_each(|it| it.notify_one());
                } else if let Some(changed) = waiting.get(&event.wd) {
                    changed.notify_one();
                }
            }
        }
    });
    Ok((watches, AbortOnDropHandle::new(reader)))
}

/// The watches on the directories of one volume, which end when it is dropped.
struct Watch {
    watches: Option<Arc<Watches>>,
    descriptors: Vec<WatchDescriptor>,
    changed: Arc<Notify>,
    /// Some directory is not watched.
    has_gaps: bool,
}

impl Watch {
    fn new(watches: Option<Arc<Watches>>) -> Self {
        Self {
            watches,
            descriptors: Vec::new(),
            changed: Arc::default(),
            has_gaps: false,
        }
    }

    /// Watches the tree, and returns `None` if it has a file from after `since`. Blocks.
    fn search(mut self, root: PathBuf, since: SystemTime) -> Option<Self> {
        let is_written = |meta: &fs::Metadata| {
            meta.is_file() && meta.len() > 0 && meta.modified().is_ok_and(|at| at > since)
        };
        let (mut pending, mut left) = (vec![root], ENTRIES_MAX);
        while let Some(dir) = pending.pop() {
            self.has_gaps |= self.add(&dir).is_none();
            for entry in fs::read_dir(&dir)
                .into_iter()
                .flatten()
                .flatten()
                .take(left)
            {
                left -= 1;
                match entry.metadata() {
                    Ok(meta) if meta.is_dir() => pending.push(entry.path()),
                    Ok(meta) if is_written(&meta) => return None,
                    _ => {}
                }
            }
        }
        Some(self)
    }

    fn add(&mut self, dir: &Path) -> Option<()> {
        let has_room = self.descriptors.len() < WATCHES_MAX;
        let watches = self.watches.as_ref().filter(|_| has_room)?;
        let events = AddWatchFlags::IN_CREATE
            | AddWatchFlags::IN_MODIFY
            | AddWatchFlags::IN_MOVED_TO
            | AddWatchFlags::IN_DONT_FOLLOW
            | AddWatchFlags::IN_ONLYDIR;
        let mut waiting = watches.waiting.lock();
        let descriptor = watches.inotify.add_watch(dir, events).ok()?;
        // Another task watches a kept volume while it shares that with this one.
        if waiting.contains_key(&descriptor) {
            return None;
        }
        waiting.insert(descriptor, Arc::clone(&self.changed));
        self.descriptors.push(descriptor);
        Some(())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let Some(watches) = &self.watches else { return };
        let mut waiting = watches.waiting.lock();
        for descriptor in &self.descriptors {
            waiting.remove(descriptor);
            // The kernel has removed the watch of a deleted directory.
            let _ = watches.inotify.rm_watch(*descriptor);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_later_file_with_content_is_a_write() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a/b");
        fs::create_dir_all(&deep).unwrap();
        fs::write(deep.join("mount point"), "").unwrap();
        fs::write(deep.join("of the image"), "text").unwrap();
        let since = SystemTime::UNIX_EPOCH;
        let file = fs::File::open(deep.join("of the image")).unwrap();
        file.set_modified(since).unwrap();

        let (watches, _reader) = start().unwrap();
        let watch = Watch::new(Some(Arc::clone(&watches)));
        let watch = watch.search(dir.path().to_owned(), since).unwrap();
        assert!(!watch.has_gaps);
        fs::write(deep.join("rows"), "1").unwrap();
        watch.changed.notified().await;
        drop(watch);
        assert!(watches.waiting.lock().is_empty());
        WriteWatcher::default().wait(dir.path(), since).await;
    }
}
