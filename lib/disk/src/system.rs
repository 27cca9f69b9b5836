//! The host's disk: plain files, and sled for databases.
//!
//! Works around these weaknesses of sled:
//!
//! - sled treats data as stable after `sync_file_range`, which makes nothing durable, and may then
//!   overwrite the previous copy; a later fdatasync cannot restore it. This module therefore
//!   overrides libc's [`sync_file_range`] with a real sync, and libc's [`rename`] to make the name
//!   of sled's index file durable.
//! - A crash while sled creates or opens a database leaves partial files. They are removed before
//!   sled opens the database again.
//! - sled does not survive a full disk. [`headroom`] allocates its files in advance.
//! - sled panics on some kinds of corruption. The panics are caught and returned as errors.
//!
//! sled stores a page over 128 KiB as a file in `blobs/` and never syncs it, so callers must keep
//! values far below that size.

mod headroom;

use std::ffi::{CStr, OsStr};
use std::fs;
use std::io;
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use swarm_space::spare;

use self::headroom::Headroom;
use crate::{Changes, Database, DatabaseError, Disk, File, Pairs, Tree};

/// Maximum wait for the database lock, which an earlier handle holds until it is fully dropped.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between attempts to take the database lock; sled offers no blocking wait.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The host's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemDisk;

impl SystemDisk {
    /// Returns this disk as a shared trait object.
    #[must_use]
    pub fn shared() -> Arc<dyn Disk> {
        Arc::new(Self)
    }
}

#[async_trait::async_trait]
impl Disk for SystemDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        match spare::retry(|| fs::DirBuilder::new().mode(0o700).create(dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.create_dir(parent(dir)?)?;
                return self.create_dir(dir);
            }
            Err(_) if dir.is_dir() => {}
            result => result?,
        }
        // Sync even if the directory existed: its creator may have been killed before syncing.
        sync_dir(parent(dir)?)
    }

    #[expect(clippy::disallowed_methods, reason = "only swarmd writes there")]
    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir_all(dir)
    }

    async fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        sync_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(dir)?.map(|item| Ok(item?.path())).collect()
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn size(&self, path: &Path) -> io::Result<u64> {
        Ok(fs::metadata(path)?.len())
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let mut options = fs::OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        Ok(Box::new(spare::retry(|| options.open(path))?))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        spare::retry(|| fs::rename(from, to))
    }

    async fn database(
        &self,
        dir: &Path,
        cache_bytes: u64,
    ) -> Result<Arc<dyn Database>, DatabaseError> {
        check_overrides()?;
        let path = dir.join("db");
        if !path.exists() {
            create_sled(self, dir)?;
        }
        let headroom = Arc::new(Headroom::open(&path)?);
        let db = open_sled(dir, cache_bytes)?;
        // Sync the directory, because sled renames and deletes files while it opens a database.
        sync_dir(dir)?;
        Ok(Arc::new(Sled { db, path, headroom }))
    }

    async fn erase_database(&self, dir: &Path) -> io::Result<()> {
        // sled's `conf` file holds no content. It stays, because sled would not sync a new one.
        for path in self.list(dir)? {
            let name = path.file_name().unwrap_or_default().as_encoded_bytes();
            if name == b"db" || name.starts_with(b"snap.") {
                self.remove(&path)?;
            } else if name == b"blobs" {
                self.remove_dir(&path)?;
            }
        }
        sync_dir(dir)
    }
}

fn parent(path: &Path) -> io::Result<&Path> {
    match path.parent() {
        // The parent of a single-component relative path is the current directory.
        Some(parent) if parent.as_os_str().is_empty() => Ok(Path::new(".")),
        Some(parent) => Ok(parent),
        None => Err(io::ErrorKind::InvalidInput.into()),
    }
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    if syncs_disabled() {
        return Ok(());
    }
    fs::File::open(dir).and_then(|handle| handle.sync_all())
}

/// Number of calls to the overrides of `sync_file_range` and `rename`.
static OVERRIDE_CALLS: AtomicU64 = AtomicU64::new(0);

/// Replaces libc's `sync_file_range`, which sled mistakes for a durable sync, with an fdatasync of
/// the whole file. Only sled uses this function. The override works because the linker prefers a
/// program's own symbols to libc's; static builds wrap the symbol instead (`daemon/build.rs`).
// SAFETY: the signature is libc's, and libc's guarantee holds: writeback of the data has started,
// or an error is returned.
#[cfg_attr(not(target_feature = "crt-static"), unsafe(no_mangle))]
#[cfg_attr(
    target_feature = "crt-static",
    unsafe(export_name = "__wrap_sync_file_range")
)]
pub extern "C" fn sync_file_range(
    file: libc::c_int,
    _offset: libc::off64_t,
    _length: libc::off64_t,
    _flags: libc::c_uint,
) -> libc::c_int {
    OVERRIDE_CALLS.fetch_add(1, Ordering::Relaxed);
    if syncs_disabled() {
        return 0;
    }
    // SAFETY: fdatasync accepts any integer and fails if it is not an open file descriptor.
    unsafe { libc::fdatasync(file) }
}

/// Overrides libc's `rename` to sync the directory after sled renames its index file (`snap.*`).
/// The new name must be durable before sled erases the segments that the new index no longer needs.
/// Otherwise, after a crash, sled loads the old index, finds a gap in its log and drops later data.
/// Other files are renamed as usual.
///
/// # Safety
/// As for libc's `rename`: both pointers must point to NUL-terminated strings.
// SAFETY: behaves like libc's `rename`, by calling `renameat`. It can fail in additional cases,
// which the contract allows.
#[cfg_attr(not(target_feature = "crt-static"), unsafe(no_mangle))]
#[cfg_attr(target_feature = "crt-static", unsafe(export_name = "__wrap_rename"))]
pub unsafe extern "C" fn rename(from: *const libc::c_char, to: *const libc::c_char) -> libc::c_int {
    OVERRIDE_CALLS.fetch_add(1, Ordering::Relaxed);
    // SAFETY: the caller guarantees that both strings are valid.
    let renamed = unsafe { libc::renameat(libc::AT_FDCWD, from, libc::AT_FDCWD, to) };
    if renamed != 0 {
        return renamed;
    }
    // SAFETY: `to` is a valid C string, as renameat required.
    let to = unsafe { CStr::from_ptr(to) };
    let to = Path::new(OsStr::from_bytes(to.to_bytes()));
    let index = |name: &OsStr| name.as_bytes().starts_with(b"snap.");
    if !to.file_name().is_some_and(index) {
        return 0;
    }
    match parent(to).and_then(sync_dir) {
        Ok(()) => 0,
        Err(error) => {
            // SAFETY: errno is thread-local.
            unsafe { *libc::__errno_location() = error.raw_os_error().unwrap_or(libc::EIO) };
            -1
        }
    }
}

/// Verifies that sled's calls are linked to the overrides above.
fn check_overrides() -> io::Result<()> {
    let before = OVERRIDE_CALLS.load(Ordering::Relaxed);
    // SAFETY: the call accepts any integer and fails if it is not an open file descriptor.
    unsafe { libc::sync_file_range(-1, 0, 0, 0) };
    let between = OVERRIDE_CALLS.load(Ordering::Relaxed);
    // This rename always fails. It only shows whether the override counts the call.
    let _ = fs::rename("", "");
    if between == before || OVERRIDE_CALLS.load(Ordering::Relaxed) == between {
        return Err(io::Error::other(
            "this binary could lose data on power failure: it was linked without the overrides of sync_file_range and rename",
        ));
    }
    Ok(())
}

/// Creates an empty database atomically. sled does not sync a new database, and refuses to open a
/// partially created one.
#[expect(clippy::disallowed_methods, reason = "only swarmd writes there")]
fn create_sled(disk: &SystemDisk, dir: &Path) -> Result<(), DatabaseError> {
    disk.create_dir(parent(dir)?)?;
    let temp_path = dir.with_extension("making");
    if temp_path.exists() {
        fs::remove_dir_all(&temp_path)?;
    }
    disk.create_dir(&temp_path)?;
    let db = open_sled(&temp_path, 1 << 20)?;
    catch_panic(|| db.flush())?;
    drop(db);
    for file in disk.list(&temp_path)? {
        if file.is_file() {
            fs::File::open(&file)?.sync_all()?;
        }
    }
    sync_dir(&temp_path)?;
    match fs::rename(&temp_path, dir) {
        // The target directory is not empty but has no database file. Let sled open it as it is;
        // the code that uses the database detects any missing data.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::AlreadyExists
            ) =>
        {
            fs::remove_dir_all(&temp_path)?;
        }
        result => result?,
    }
    Ok(sync_dir(parent(dir)?)?)
}

#[cfg(not(feature = "testing"))]
const fn syncs_disabled() -> bool {
    false
}

#[cfg(feature = "testing")]
fn syncs_disabled() -> bool {
    SYNCS_DISABLED.load(Ordering::Relaxed)
}

#[cfg(feature = "testing")]
static SYNCS_DISABLED: std::sync::atomic::AtomicBool = std::sync::atomic::AtomicBool::new(false);

/// Disables all syncs in this process, to check that the power-cut tests detect the data loss.
#[cfg(feature = "testing")]
pub fn disable_syncs() {
    SYNCS_DISABLED.store(true, Ordering::Relaxed);
}

#[async_trait::async_trait]
impl File for fs::File {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        spare::retry(|| self.write_all_at(bytes, offset))
    }

    async fn sync(&self) -> io::Result<()> {
        if syncs_disabled() {
            return Ok(());
        }
        self.sync_data()
    }
}

impl From<sled::Error> for DatabaseError {
    fn from(error: sled::Error) -> Self {
        match error {
            sled::Error::Io(error) if error.kind() != io::ErrorKind::InvalidData => Self::Io(error),
            other => Self::Corrupt(other.to_string()),
        }
    }
}

/// Runs a sled operation and converts a panic, which sled raises on some corruption, to an error.
fn catch_panic<T>(work: impl FnOnce() -> sled::Result<T>) -> Result<T, DatabaseError> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => Ok(result?),
        Err(_) => Err(DatabaseError::Corrupt(
            "sled panicked while accessing the database".to_owned(),
        )),
    }
}

fn open_sled(dir: &Path, cache_bytes: u64) -> Result<sled::Db, DatabaseError> {
    let config = sled::Config::new()
        .path(dir)
        .mode(sled::Mode::LowSpace)
        .cache_capacity(cache_bytes)
        .flush_every_ms(None);
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        remove_unfinished(dir)?;
        match catch_panic(|| config.open()) {
            // sled reports a held lock only as text.
            Err(DatabaseError::Io(error))
                if error.kind() == io::ErrorKind::WouldBlock
                    || error.to_string().starts_with("could not acquire lock") =>
            {
                if Instant::now() >= deadline {
                    return Err(DatabaseError::Io(error));
                }
                std::thread::sleep(LOCK_POLL_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Removes sled's unfinished `*.generating` files, unless another handle has the database open.
fn remove_unfinished(dir: &Path) -> io::Result<()> {
    let lock = match fs::File::open(dir.join("db")) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    // The lock is released on return, so that sled can take it when it opens the database.
    if lock.try_lock().is_err() {
        return Ok(());
    }
    for item in fs::read_dir(dir)? {
        let path = item?.path();
        if path.extension().is_some_and(|end| end == "generating") {
            fs::remove_file(path)?;
        }
    }
    lock.unlock()
}

struct Sled {
    db: sled::Db,
    path: PathBuf,
    headroom: Arc<Headroom>,
}

impl std::fmt::Debug for Sled {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Sled({})", self.path.display())
    }
}

#[async_trait::async_trait]
impl Database for Sled {
    fn tree(&self, name: Option<&str>) -> Result<Box<dyn Tree>, DatabaseError> {
        let tree = match name {
            Some(name) => catch_panic(|| self.db.open_tree(name))?,
            None => (*self.db).clone(),
        };
        Ok(Box::new(SledTree {
            tree,
            headroom: self.headroom.clone(),
            _db: self.db.clone(),
        }))
    }

    async fn sync(&self) -> Result<(), DatabaseError> {
        self.headroom.add(0);
        // The flush is durable because of the `sync_file_range` override.
        catch_panic(|| self.db.flush())?;
        self.headroom.synced();
        Ok(())
    }

    fn path(&self) -> &Path {
        &self.path
    }
}

struct SledTree {
    tree: sled::Tree,
    headroom: Arc<Headroom>,
    /// Keeps the database open for as long as this tree exists.
    _db: sled::Db,
}

impl std::fmt::Debug for SledTree {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "SledTree({})",
            String::from_utf8_lossy(&self.tree.name())
        )
    }
}

impl Tree for SledTree {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, DatabaseError> {
        Ok(catch_panic(|| self.tree.get(key))?.map(|value| value.to_vec()))
    }

    fn put(&self, key: &[u8], value: Vec<u8>) -> Result<(), DatabaseError> {
        self.headroom.add(key.len() + value.len());
        catch_panic(|| self.tree.insert(key, value)).map(drop)
    }

    fn remove(&self, key: &[u8]) -> Result<(), DatabaseError> {
        self.headroom.add(key.len());
        catch_panic(|| self.tree.remove(key)).map(drop)
    }

    fn apply(&self, changes: Changes) -> Result<(), DatabaseError> {
        let sizes = changes
            .iter()
            .map(|(key, value)| key.len() + value.as_ref().map_or(0, Vec::len));
        self.headroom.add(sizes.sum());
        let mut batch = sled::Batch::default();
        for (key, value) in changes {
            match value {
                Some(value) => batch.insert(key, value),
                None => batch.remove(key),
            }
        }
        catch_panic(|| self.tree.apply_batch(batch))
    }

    fn range(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Pairs {
        Box::new(SledPairs(self.tree.range::<&[u8], _>((from, to))))
    }
}

struct SledPairs(sled::Iter);

type Pair = Result<(Vec<u8>, Vec<u8>), DatabaseError>;

fn pair(next: impl FnOnce() -> Option<sled::Result<(sled::IVec, sled::IVec)>>) -> Option<Pair> {
    match catch_panic(|| next().transpose()) {
        Ok(pair) => pair.map(|(key, value)| Ok((key.to_vec(), value.to_vec()))),
        Err(error) => Some(Err(error)),
    }
}

impl Iterator for SledPairs {
    type Item = Pair;

    fn next(&mut self) -> Option<Pair> {
        pair(|| self.0.next())
    }
}

impl DoubleEndedIterator for SledPairs {
    fn next_back(&mut self) -> Option<Pair> {
        pair(|| self.0.next_back())
    }
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;

    use super::*;

    #[test]
    fn unfinished_sled_files_are_removed_on_open() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("log");
        let open = || block_on(SystemDisk.database(&dir, 1 << 20)).unwrap();
        open()
            .tree(None)
            .unwrap()
            .put(b"key", b"value".to_vec())
            .unwrap();
        // A crash or a full disk leaves such a file behind.
        let unfinished = dir.join("snap.FFFFFFFFFFFFFFF0.generating");
        fs::write(&unfinished, b"").unwrap();
        let database = open();
        let value = database.tree(None).unwrap().get(b"key").unwrap();
        assert_eq!(value.as_deref(), Some(&b"value"[..]));
        assert!(!unfinished.exists());
        // The file is kept while another handle has the database open.
        fs::write(&unfinished, b"").unwrap();
        remove_unfinished(&dir).unwrap();
        assert!(unfinished.exists());
    }
}
