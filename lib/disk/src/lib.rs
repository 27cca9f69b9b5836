//! Durable storage of a node: ordered key-value databases and atomically replaced files.
//!
//! Production uses [`SystemDisk`]: sled and the host's file system. Simulations substitute a disk
//! that loses unsynced writes. This crate does not interpret the stored data.
//!
//! Operations that wait for the disk are `async` functions, but on [`SystemDisk`] they block their
//! thread and never yield. [`Threads`] selects the threads that run them.

#[cfg(any(test, feature = "testing"))]
pub mod memory;
mod system;
mod threads;

use std::fmt;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use system::SystemDisk;
#[cfg(feature = "testing")]
pub use system::disable_syncs;
pub use threads::{Blocking, Threads, WorkerHandle};

/// The files and databases of one host.
///
/// Writes are visible at once and durable after a sync. File names are durable after a sync of
/// their directory.
#[async_trait::async_trait]
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    /// Durably creates a directory and its parents with mode 0700. Succeeds if it already exists.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Removes a directory recursively.
    ///
    /// # Errors
    /// Fails on an I/O error, with [`io::ErrorKind::NotFound`] if the directory does not exist.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;

    /// Makes the entries of a directory durable.
    ///
    /// # Errors
    /// Fails on an I/O error.
    async fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Lists the entries of a directory.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    /// Returns whether a file or directory exists at `path`.
    fn exists(&self, path: &Path) -> bool;

    /// Reads a whole file.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Returns the size of a file in bytes.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn size(&self, path: &Path) -> io::Result<u64>;

    /// Opens a file for writing without truncating it, and creates it if it is missing.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn open(&self, path: &Path) -> io::Result<Box<dyn File>>;

    /// Removes a file.
    ///
    /// # Errors
    /// Fails on an I/O error, with [`io::ErrorKind::NotFound`] if the file does not exist.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Renames a file, replacing any existing file at `to`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Opens or creates the database in `dir`, and makes `dir` and its entries durable. Waits if an
    /// earlier handle in this process is still closing the database.
    ///
    /// # Errors
    /// Fails if the database cannot be opened or its content cannot be read.
    async fn database(
        &self,
        dir: &Path,
        cache_bytes: u64,
    ) -> Result<Arc<dyn Database>, DatabaseError>;

    /// Durably deletes the files that hold the content of the closed database in `dir`, including
    /// earlier values of its keys. After an interruption, the database is unusable until this has
    /// been repeated.
    ///
    /// # Errors
    /// Fails on an I/O error.
    async fn erase_database(&self, dir: &Path) -> io::Result<()>;
}

/// An open file.
#[async_trait::async_trait]
pub trait File: fmt::Debug + Send + Sync + 'static {
    /// Writes all of `bytes` at `offset`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Makes all written data and the file's length durable.
    ///
    /// # Errors
    /// Fails on an I/O error; it is then unknown which writes are durable.
    async fn sync(&self) -> io::Result<()>;
}

/// An error of a database operation.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// The stored data is corrupt.
    #[error("{0}")]
    Corrupt(String),
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A database of ordered key-value trees. It stays open until its last tree handle is dropped.
#[async_trait::async_trait]
pub trait Database: fmt::Debug + Send + Sync + 'static {
    /// Opens the named tree, creating it if necessary. `None` selects the default tree.
    ///
    /// # Errors
    /// Fails if the tree cannot be read or created.
    fn tree(&self, name: Option<&str>) -> Result<Box<dyn Tree>, DatabaseError>;

    /// Makes all earlier writes durable.
    ///
    /// # Errors
    /// Fails on an I/O error. It is then unknown which writes are durable, and the caller must
    /// stop writing.
    async fn sync(&self) -> Result<(), DatabaseError>;

    /// Returns the path of the database file, for error messages.
    fn path(&self) -> &Path;
}

/// An iterator over key-value pairs.
pub type Pairs =
    Box<dyn DoubleEndedIterator<Item = Result<(Vec<u8>, Vec<u8>), DatabaseError>> + Send>;

/// A batch of writes: each key with its new value, or `None` to remove the key.
pub type Changes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// An ordered key-value map in a [`Database`].
pub trait Tree: fmt::Debug + Send + Sync + 'static {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// Fails if the value cannot be read.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, DatabaseError>;

    /// Writes a value.
    ///
    /// # Errors
    /// Fails on a database error; the value may or may not have been written.
    fn put(&self, key: &[u8], value: Vec<u8>) -> Result<(), DatabaseError>;

    /// Removes a key. Succeeds if the key does not exist.
    ///
    /// # Errors
    /// Fails on a database error; the key may or may not have been removed.
    fn remove(&self, key: &[u8]) -> Result<(), DatabaseError>;

    /// Applies a batch atomically: after a crash, either all changes are present or none.
    ///
    /// # Errors
    /// Fails on a database error; the batch may or may not have been applied.
    fn apply(&self, changes: Changes) -> Result<(), DatabaseError>;

    /// Iterates over a key range in order. Concurrent writes may or may not be visible.
    fn range(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Pairs;
}

/// A [`Replacement`] is synced whenever this many bytes are unsynced. Syncs of other files on the
/// same disk also wait for these bytes, so a large backlog would stall them.
const UNSYNCED_MAX: u64 = 4 << 20;

/// A temporary file that atomically replaces its target once it is complete.
#[derive(Debug)]
pub struct Replacement<'a> {
    disk: &'a dyn Disk,
    path: &'a Path,
    temp_path: &'a Path,
    file: Box<dyn File>,
    offset: u64,
    synced: u64,
}

impl<'a> Replacement<'a> {
    /// Creates an empty file at `temp_path`; [`Replacement::finish`] renames it to `path`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn begin(disk: &'a dyn Disk, path: &'a Path, temp_path: &'a Path) -> io::Result<Self> {
        match disk.remove(temp_path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        Ok(Self {
            disk,
            path,
            temp_path,
            file: disk.open(temp_path)?,
            offset: 0,
            synced: 0,
        })
    }

    /// Appends `bytes` to the file.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        if self.offset - self.synced >= UNSYNCED_MAX {
            self.file.sync().await?;
            self.synced = self.offset;
        }
        Ok(())
    }

    /// Durably replaces the target. A crash leaves either the old file or the new one.
    ///
    /// # Errors
    /// Fails on an I/O error; the target is then either the old file or the new one.
    pub async fn finish(self) -> io::Result<()> {
        self.file.sync().await?;
        self.disk.rename(self.temp_path, self.path)?;
        match self.path.parent() {
            Some(dir) => self.disk.sync_dir(dir).await,
            None => Ok(()),
        }
    }
}

/// Atomically replaces the file at `path` with `content`, using a [`Replacement`].
///
/// # Errors
/// Fails on an I/O error; the target is then either the old file or the new one.
pub async fn replace(
    disk: &dyn Disk,
    path: &Path,
    temp_path: &Path,
    content: &[&[u8]],
) -> io::Result<()> {
    let mut file = Replacement::begin(disk, path, temp_path)?;
    for part in content {
        file.append(part).await?;
    }
    file.finish().await
}
