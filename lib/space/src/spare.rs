//! Blocks and inodes that a node sets aside for its own writes on a full disk.
//!
//! Whatever has filled the disk usually still runs, and takes any space that is freed. So the spare
//! space consists of small files. A write that has failed frees one, is repeated at once, and takes
//! back what is left; losing that race costs one file. The files have blocks but no length, so they
//! add nothing to a copy of the data directory.
//!
//! There is one set per process. Before [`set_aside`], the other functions have no effect. All block.

use std::cell::Cell;
use std::fs::{self, File};
use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::capacity::Capacity;
use crate::shortage::is_full;

/// The subdirectory of the data directory that holds the files.
pub const DIR: &str = "spare";
/// The size of the spare space, in bytes.
const BYTES_MAX: u64 = 64 << 20;
/// The spare space is at most the file system's size divided by this number.
const DIVISOR: u64 = 20;
/// The size of one file, in bytes.
const FILE_BYTES: u64 = 256 << 10;
/// The unit in which a file is taken back. Some file systems allocate all of a request or nothing.
const PIECE_BYTES: u64 = 32 << 10;
/// Interval between attempts to replace used files. The kernel does not report that space is free.
const REFILL_INTERVAL: Duration = Duration::from_secs(1);

static SPARE: OnceLock<Spare> = OnceLock::new();

thread_local! {
    /// Whether this thread is polling the work of [`without`].
    static IS_DENIED: Cell<bool> = const { Cell::new(false) };
}

/// Restores the earlier value of [`IS_DENIED`], also after a panic.
struct Denied(bool);

impl Drop for Denied {
    fn drop(&mut self) {
        IS_DENIED.set(self.0);
    }
}

struct Spare {
    data_dir: PathBuf,
    /// The number of files when none is used. They are used from the highest number down.
    files: u64,
    /// Whether files have yet to be replaced. The lock also serialises all changes to them.
    is_used: Mutex<bool>,
    used: Condvar,
}

/// Allocates the spare space in `data_dir`, and replaces it whenever it has been used.
///
/// # Errors
/// Fails if `data_dir` does not exist or no thread can be started, but not on a full disk.
pub fn set_aside(data_dir: &Path) -> io::Result<()> {
    let bytes = BYTES_MAX.min(Capacity::at(data_dir)?.bytes.total / DIVISOR);
    let spare = SPARE.get_or_init(|| Spare {
        data_dir: data_dir.to_owned(),
        files: bytes / FILE_BYTES,
        is_used: Mutex::new(true),
        used: Condvar::new(),
    });
    spare.refill(&mut spare.is_used.lock());
    let thread = std::thread::Builder::new().name("spare".to_owned());
    thread.spawn(|| spare.keep_filled()).map(drop)
}

/// Runs a small write to the data directory, and repeats it with spare space if the disk is full.
/// `write` must be repeatable, should allocate at once, and must not call this function.
///
/// # Errors
/// Returns the last error of `write`.
pub fn retry<T>(mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    match (write(), SPARE.get()) {
        (Err(error), Some(spare)) if is_full(&error) && !IS_DENIED.get() => spare.spend(write),
        (result, _) => result,
    }
}

/// Runs `work`, whose data may be dropped, without spare space: its writes fail on a full disk.
/// This does not extend to tasks or threads that it starts.
pub async fn without<F: Future>(work: F) -> F::Output {
    let mut work = pin!(work);
    poll_fn(|context| {
        let _denied = Denied(IS_DENIED.replace(true));
        work.as_mut().poll(context)
    })
    .await
}

/// Allocates a range of a file without changing its length, for later writes that cannot
/// be repeated. Returns false if that fails; those writes may still succeed.
///
/// XFS needs free space for the whole range, also for the parts that are allocated already.
pub fn preallocate(file: impl AsFd, range: Range<u64>) -> bool {
    SPARE.get().is_some() && retry(|| allocate(&file, range.clone())).is_ok()
}

/// Whether the disk is full and a quarter of the spare space is gone. The rest is for removals.
#[must_use]
pub fn is_running_out() -> bool {
    SPARE.get().is_some_and(|spare| {
        spare.free_bytes() < spare.files * FILE_BYTES / 4 && !spare.is_whole(spare.files * 3 / 4)
    })
}

/// Only nodes have spare space, but the command-line client uses this crate on other systems too.
#[cfg(not(target_os = "linux"))]
fn allocate(_: impl AsFd, _: Range<u64>) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(target_os = "linux")]
fn allocate(file: impl AsFd, Range { start, end }: Range<u64>) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    Ok(fallocate(
        file,
        FallocateFlags::KEEP_SIZE,
        start,
        end - start,
    )?)
}

impl Spare {
    fn path(&self, number: u64) -> PathBuf {
        self.data_dir.join(DIR).join(number.to_string())
    }

    fn open(&self, number: u64) -> io::Result<File> {
        let mut options = File::options();
        options
            .append(true)
            .create(true)
            .mode(0o600)
            .open(self.path(number))
    }

    fn is_whole(&self, number: u64) -> bool {
        fs::metadata(self.path(number)).is_ok_and(|file| file.blocks() * 512 >= FILE_BYTES)
    }

    /// Returns the bytes that new files can use, which is none without a free inode.
    fn free_bytes(&self) -> u64 {
        Capacity::at(&self.data_dir).map_or(u64::MAX, |capacity| match capacity.inodes {
            Some(inodes) if inodes.free == 0 => 0,
            _ => capacity.bytes.free,
        })
    }

    fn spend<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut is_used = self.is_used.lock();
        if !std::mem::replace(&mut *is_used, true) {
            tracing::warn!(dir = %self.data_dir.display(), "the disk is full; writing the node's state to spare space");
            self.used.notify_one();
        }
        let mut freed = Vec::new();
        let mut unused = (0..self.files).rev().filter(|at| self.free(*at).is_ok());
        let result = loop {
            // A large write may need its space all at once.
            let before = freed.len();
            freed.extend(unused.by_ref().take(1 + before / 4));
            match write() {
                Err(error) if is_full(&error) && freed.len() > before => {}
                result => break result,
            }
        };
        // This fails where the space ends.
        let _ = freed.into_iter().rev().try_for_each(|number| {
            let file = self.open(number)?;
            (0..FILE_BYTES / PIECE_BYTES)
                .map(|piece| piece * PIECE_BYTES)
                .try_for_each(|start| allocate(&file, start..start + PIECE_BYTES))
        });
        result
    }

    fn free(&self, number: u64) -> io::Result<()> {
        let file = File::options().write(true).open(self.path(number))?;
        let removed = fs::remove_file(self.path(number));
        // XFS frees the blocks of a deleted file only in the background.
        file.set_len(0).or(removed)
    }

    fn keep_filled(&self) {
        let mut is_used = self.is_used.lock();
        loop {
            self.used.wait_while(&mut is_used, |is_used| !*is_used);
            self.used.wait_for(&mut is_used, REFILL_INTERVAL);
            self.refill(&mut is_used);
        }
    }

    fn refill(&self, is_used: &mut bool) {
        // If this fails for another reason than that it exists, so does the first file.
        let _ = fs::DirBuilder::new()
            .mode(0o700)
            .create(self.data_dir.join(DIR));
        let mut missing = (0..self.files).filter(|number| !self.is_whole(*number));
        let filled = missing.try_for_each(|number| {
            // Leave the containers at least as much as is set aside.
            if self.free_bytes() > (number + 2) * FILE_BYTES {
                allocate(self.open(number)?, 0..FILE_BYTES)
            } else {
                Err(io::ErrorKind::StorageFull.into())
            }
        });
        *is_used = filled.as_ref().is_err_and(is_full);
        if let (Err(error), false) = (filled, *is_used) {
            tracing::warn!(dir = %self.data_dir.display(), %error, "cannot set space aside; swarmd will stop if this disk fills up");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn attempts_on_a_full_disk() -> u32 {
        let mut attempts = 0;
        let result: io::Result<()> = retry(|| {
            attempts += 1;
            Err(rustix::io::Errno::NOSPC.into())
        });
        assert!(result.is_err());
        attempts
    }

    #[test]
    fn a_droppable_write_gets_no_spare_space() {
        SPARE.get_or_init(|| Spare {
            data_dir: PathBuf::new(),
            files: 0,
            is_used: Mutex::new(true),
            used: Condvar::new(),
        });
        let work = pin!(without(async { attempts_on_a_full_disk() }));
        let attempts = work.poll(&mut Context::from_waker(Waker::noop()));
        assert_eq!(attempts, Poll::Ready(1));
        assert_eq!(attempts_on_a_full_disk(), 2);
    }
}
