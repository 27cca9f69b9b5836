//! An in-memory disk that tracks what was synced, for tests and simulations.
//!
//! [`MemoryDisk::crash`] simulates a power cut. It keeps all synced data, plus a random prefix of
//! each database's unsynced writes and of the unsynced directory changes. Unsynced file writes are
//! torn at sector boundaries. Database batches are atomic, as in sled. Creating or removing a
//! directory is durable at once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::io;
use std::mem::take;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::{Changes, Database, DatabaseError, Disk, File, Pairs, Tree};

/// Sector size in bytes. A write of one sector is atomic.
const SECTOR: usize = 512;

/// Hooks that inject latency and errors into a [`MemoryDisk`].
#[async_trait::async_trait]
pub trait FaultInjector: Send + Sync + 'static {
    /// Runs before a sync of the file, directory or database at `path` takes effect.
    ///
    /// # Errors
    /// An error is returned to the caller of the sync, which then makes nothing durable.
    async fn sync(&self, path: &Path) -> io::Result<()>;

    /// Runs before a write to `path`.
    ///
    /// # Errors
    /// An error is returned to the caller of the write, which then writes nothing.
    fn write(&self, path: &Path) -> io::Result<()>;
}

/// A [`FaultInjector`] that adds no latency and no errors.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoFaults;

#[async_trait::async_trait]
impl FaultInjector for NoFaults {
    async fn sync(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
}

/// An in-memory disk. Clones share the same contents.
#[derive(Clone)]
pub struct MemoryDisk {
    state: Arc<Mutex<State>>,
    faults: Arc<dyn FaultInjector>,
}

impl fmt::Debug for MemoryDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemoryDisk")
    }
}

#[derive(Default)]
struct State {
    dirs: BTreeSet<PathBuf>,
    names: BTreeMap<PathBuf, u64>,
    durable_names: BTreeMap<PathBuf, u64>,
    /// Unsynced directory changes, oldest first.
    dir_changes: Vec<DirChange>,
    files: BTreeMap<u64, Content>,
    next_file: u64,
    databases: BTreeMap<PathBuf, Trees>,
    synced: u64,
}

impl State {
    /// Renames a directory. Like its creation and removal, that is durable at once.
    fn move_dir(&mut self, from: &Path, to: &Path) {
        fn rekey<T>(all: &mut BTreeMap<PathBuf, T>, moved: impl Fn(PathBuf) -> PathBuf) {
            *all = take(all)
                .into_iter()
                .map(|it| (moved(it.0), it.1))
                .collect();
        }
        let moved = |path: PathBuf| match path.strip_prefix(from) {
            Ok(rest) => to.join(rest),
            Err(_) => path,
        };
        self.dirs = take(&mut self.dirs).into_iter().map(moved).collect();
        rekey(&mut self.names, moved);
        rekey(&mut self.durable_names, moved);
        rekey(&mut self.databases, moved);
        for change in &mut self.dir_changes {
            *change = match change.clone() {
                DirChange::Link(path, file) => DirChange::Link(moved(path), file),
                DirChange::Unlink(path) => DirChange::Unlink(moved(path)),
                DirChange::Rename(old, new, file) => {
                    DirChange::Rename(moved(old), moved(new), file)
                }
            };
        }
    }
}

#[derive(Clone)]
enum DirChange {
    Link(PathBuf, u64),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf, u64),
}

impl DirChange {
    fn is_in(&self, dir: &Path) -> bool {
        let (Self::Link(path, _) | Self::Unlink(path) | Self::Rename(_, path, _)) = self;
        path.parent() == Some(dir)
    }

    fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        match self {
            Self::Link(path, file) => {
                names.insert(path.clone(), *file);
            }
            Self::Unlink(path) => {
                names.remove(path);
            }
            Self::Rename(from, to, file) => {
                names.remove(from);
                names.insert(to.clone(), *file);
            }
        }
    }
}

#[derive(Clone, Default)]
struct Content {
    data: Vec<u8>,
    durable: Vec<u8>,
}

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Default)]
struct Trees {
    now: BTreeMap<String, Map>,
    durable: BTreeMap<String, Map>,
    /// Unsynced write batches with their tree name, oldest first. The `first` field below holds the
    /// sequence number of the oldest batch.
    pending: VecDeque<(String, Changes)>,
    first: u64,
}

fn apply(trees: &mut BTreeMap<String, Map>, name: &str, changes: &Changes) {
    let tree = trees.entry(name.to_owned()).or_default();
    for (key, value) in changes {
        match value {
            Some(value) => {
                tree.insert(key.clone(), value.clone());
            }
            None => {
                tree.remove(key);
            }
        }
    }
}

impl Trees {
    fn change(&mut self, name: &str, changes: Changes) {
        apply(&mut self.now, name, &changes);
        self.pending.push_back((name.to_owned(), changes));
    }

    /// Makes the first `count` pending batches durable.
    fn make_durable(&mut self, count: usize) {
        for (name, changes) in self.pending.drain(..count.min(self.pending.len())) {
            apply(&mut self.durable, &name, &changes);
            self.first += 1;
        }
    }
}

impl Default for MemoryDisk {
    fn default() -> Self {
        Self::new(Arc::new(NoFaults))
    }
}

impl MemoryDisk {
    /// Creates an empty disk.
    #[must_use]
    pub fn new(faults: Arc<dyn FaultInjector>) -> Self {
        Self {
            state: Arc::default(),
            faults,
        }
    }

    /// Returns the number of completed syncs.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.state.lock().synced
    }

    /// Erases the whole disk.
    pub fn wipe(&self) {
        *self.state.lock() = State::default();
    }

    /// Simulates a power cut. `choose(n)` returns how many of `n` unsynced writes survive: 0 keeps
    /// only synced data, and `n` loses nothing. All users of the disk must have stopped.
    pub fn crash(&self, choose: &mut dyn FnMut(usize) -> usize) {
        let mut state = self.state.lock();
        let state = &mut *state;
        let survive = choose(state.dir_changes.len());
        for change in state.dir_changes.drain(..).take(survive) {
            change.apply(&mut state.durable_names);
        }
        state.names = state.durable_names.clone();
        let named: BTreeSet<u64> = state.names.values().copied().collect();
        state.files.retain(|file, _| named.contains(file));
        for content in state.files.values_mut() {
            if content.data != content.durable {
                // Simulate a torn write: the first sectors get the new data, the rest keep the old.
                let sectors = content.data.len().div_ceil(SECTOR);
                let kept = match choose(sectors) {
                    all if all == sectors => content.data.len(),
                    some => some * SECTOR,
                };
                let mut left = content.data[..kept].to_vec();
                if kept < content.data.len() {
                    left.extend_from_slice(content.durable.get(kept..).unwrap_or_default());
                }
                content.data = left.clone();
                content.durable = left;
            }
        }
        for trees in state.databases.values_mut() {
            let survive = choose(trees.pending.len());
            trees.make_durable(survive);
            trees.first += trees.pending.len() as u64;
            trees.pending.clear();
            trees.now = trees.durable.clone();
        }
    }
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, path.display().to_string())
}

#[async_trait::async_trait]
impl Disk for MemoryDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.faults.write(dir)?;
        let mut state = self.state.lock();
        state.dirs.extend(dir.ancestors().map(Path::to_owned));
        Ok(())
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.faults.write(dir)?;
        let mut state = self.state.lock();
        if !state.dirs.contains(dir) {
            return Err(not_found(dir));
        }
        state.dirs.retain(|path| !path.starts_with(dir));
        state.names.retain(|path, _| !path.starts_with(dir));
        state.durable_names.retain(|path, _| !path.starts_with(dir));
        let inside = |change: &DirChange| {
            let (DirChange::Link(path, _)
            | DirChange::Unlink(path)
            | DirChange::Rename(_, path, _)) = change;
            path.starts_with(dir)
        };
        state.dir_changes.retain(|change| !inside(change));
        state.databases.retain(|path, _| !path.starts_with(dir));
        Ok(())
    }

    async fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let count = self.state.lock().dir_changes.len();
        self.faults.sync(dir).await?;
        let mut state = self.state.lock();
        let state = &mut *state;
        let mut left = Vec::new();
        for (number, change) in state.dir_changes.drain(..).enumerate() {
            if number < count && change.is_in(dir) {
                change.apply(&mut state.durable_names);
            } else {
                left.push(change);
            }
        }
        state.dir_changes = left;
        state.synced += 1;
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.state.lock();
        if !state.dirs.contains(dir) {
            return Err(not_found(dir));
        }
        let inside = |path: &&PathBuf| path.parent() == Some(dir);
        let files = state.names.keys().filter(inside);
        Ok(files
            .chain(state.dirs.iter().filter(inside))
            .cloned()
            .collect())
    }

    fn exists(&self, path: &Path) -> bool {
        let state = self.state.lock();
        state.names.contains_key(path) || state.dirs.contains(path)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let state = self.state.lock();
        let file = state.names.get(path).ok_or_else(|| not_found(path))?;
        Ok(state.files[file].data.clone())
    }

    fn size(&self, path: &Path) -> io::Result<u64> {
        let state = self.state.lock();
        let file = state.names.get(path).ok_or_else(|| not_found(path))?;
        Ok(state.files[file].data.len() as u64)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        self.faults.write(path)?;
        let mut state = self.state.lock();
        let file = match state.names.get(path) {
            Some(&file) => file,
            None => {
                let file = state.next_file;
                state.next_file += 1;
                state.files.insert(file, Content::default());
                state.names.insert(path.to_owned(), file);
                state
                    .dir_changes
                    .push(DirChange::Link(path.to_owned(), file));
                file
            }
        };
        Ok(Box::new(MemoryFile {
            disk: self.clone(),
            path: path.to_owned(),
            file,
        }))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.faults.write(path)?;
        let mut state = self.state.lock();
        state.names.remove(path).ok_or_else(|| not_found(path))?;
        state.dir_changes.push(DirChange::Unlink(path.to_owned()));
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.faults.write(to)?;
        let mut state = self.state.lock();
        if state.dirs.contains(from) {
            state.move_dir(from, to);
            return Ok(());
        }
        let file = state.names.remove(from).ok_or_else(|| not_found(from))?;
        state.names.insert(to.to_owned(), file);
        let change = DirChange::Rename(from.to_owned(), to.to_owned(), file);
        state.dir_changes.push(change);
        Ok(())
    }

    async fn database(&self, dir: &Path, _: u64) -> Result<Arc<dyn Database>, DatabaseError> {
        self.create_dir(dir)?;
        let mut state = self.state.lock();
        state.databases.entry(dir.to_owned()).or_default();
        Ok(Arc::new(MemoryDatabase {
            disk: self.clone(),
            dir: dir.to_owned(),
            path: dir.join("db"),
        }))
    }

    async fn erase_database(&self, dir: &Path) -> io::Result<()> {
        self.faults.write(dir)?;
        self.state.lock().databases.remove(dir);
        Ok(())
    }
}

#[derive(Debug)]
struct MemoryFile {
    disk: MemoryDisk,
    path: PathBuf,
    file: u64,
}

#[async_trait::async_trait]
impl File for MemoryFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.faults.write(&self.path)?;
        let mut state = self.disk.state.lock();
        // Writes to a file that no longer exists are discarded.
        if let Some(content) = state.files.get_mut(&self.file) {
            let start = usize::try_from(offset).map_err(io::Error::other)?;
            let end = start + bytes.len();
            if content.data.len() < end {
                content.data.resize(end, 0);
            }
            content.data[start..end].copy_from_slice(bytes);
        }
        Ok(())
    }

    async fn sync(&self) -> io::Result<()> {
        let data = {
            let state = self.disk.state.lock();
            state
                .files
                .get(&self.file)
                .map(|content| content.data.clone())
        };
        self.disk.faults.sync(&self.path).await?;
        let mut state = self.disk.state.lock();
        state.synced += 1;
        if let (Some(content), Some(data)) = (state.files.get_mut(&self.file), data) {
            content.durable = data;
        }
        Ok(())
    }
}

#[derive(Debug)]
struct MemoryDatabase {
    disk: MemoryDisk,
    dir: PathBuf,
    path: PathBuf,
}

#[async_trait::async_trait]
impl Database for MemoryDatabase {
    fn tree(&self, name: Option<&str>) -> Result<Box<dyn Tree>, DatabaseError> {
        Ok(Box::new(MemoryTree {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            name: name.unwrap_or_default().to_owned(),
        }))
    }

    async fn sync(&self) -> Result<(), DatabaseError> {
        let upto = {
            let state = self.disk.state.lock();
            let trees = state.databases.get(&self.dir);
            trees.map_or(0, |trees| trees.first + trees.pending.len() as u64)
        };
        self.disk.faults.sync(&self.path).await?;
        let mut state = self.disk.state.lock();
        state.synced += 1;
        if let Some(trees) = state.databases.get_mut(&self.dir) {
            let count = upto.saturating_sub(trees.first);
            trees.make_durable(usize::try_from(count).unwrap_or(usize::MAX));
        }
        Ok(())
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

#[derive(Debug)]
struct MemoryTree {
    disk: MemoryDisk,
    dir: PathBuf,
    name: String,
}

impl Tree for MemoryTree {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, DatabaseError> {
        let state = self.disk.state.lock();
        let trees = state.databases.get(&self.dir);
        let tree = trees.and_then(|trees| trees.now.get(&self.name));
        Ok(tree.and_then(|tree| tree.get(key)).cloned())
    }

    fn put(&self, key: &[u8], value: Vec<u8>) -> Result<(), DatabaseError> {
        self.apply(vec![(key.to_vec(), Some(value))])
    }

    fn remove(&self, key: &[u8]) -> Result<(), DatabaseError> {
        self.apply(vec![(key.to_vec(), None)])
    }

    fn apply(&self, changes: Changes) -> Result<(), DatabaseError> {
        self.disk.faults.write(&self.dir)?;
        let mut state = self.disk.state.lock();
        if let Some(trees) = state.databases.get_mut(&self.dir) {
            trees.change(&self.name, changes);
        }
        Ok(())
    }

    fn range(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Pairs {
        Box::new(MemoryPairs {
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            name: self.name.clone(),
            from: from.map(<[u8]>::to_vec),
            to: to.map(<[u8]>::to_vec),
        })
    }
}

/// A range iterator that is not a snapshot: each step reads the current tree.
struct MemoryPairs {
    disk: MemoryDisk,
    dir: PathBuf,
    name: String,
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
}

impl MemoryPairs {
    fn step(&self, back: bool) -> Option<(Vec<u8>, Vec<u8>)> {
        let (from, to) = (self.from.as_ref(), self.to.as_ref());
        // `BTreeMap::range` panics if the range ends before it begins, so check that first.
        if let (
            Bound::Included(from) | Bound::Excluded(from),
            Bound::Included(to) | Bound::Excluded(to),
        ) = (from, to)
            && (from > to
                || (from == to
                    && !matches!(
                        (&self.from, &self.to),
                        (Bound::Included(_), Bound::Included(_))
                    )))
        {
            return None;
        }
        let state = self.disk.state.lock();
        let tree = state.databases.get(&self.dir)?.now.get(&self.name)?;
        let mut range = tree.range::<Vec<u8>, _>((from, to));
        let found = if back {
            range.next_back()
        } else {
            range.next()
        };
        found.map(|(key, value)| (key.clone(), value.clone()))
    }
}

impl Iterator for MemoryPairs {
    type Item = Result<(Vec<u8>, Vec<u8>), DatabaseError>;

    fn next(&mut self) -> Option<Self::Item> {
        let found = self.step(false)?;
        self.from = Bound::Excluded(found.0.clone());
        Some(Ok(found))
    }
}

impl DoubleEndedIterator for MemoryPairs {
    fn next_back(&mut self) -> Option<Self::Item> {
        let found = self.step(true)?;
        self.to = Bound::Excluded(found.0.clone());
        Some(Ok(found))
    }
}

#[cfg(test)]
mod tests;
