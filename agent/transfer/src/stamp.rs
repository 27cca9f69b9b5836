//! Decides when a source file can be assumed unchanged without reading it.
//!
//! A *stamp* is a hash of a file's inode number, size and change time. The receiver stores the
//! stamp that the file had before it was read, and skips the file while it is offered with the same
//! one. That is sound only if every later write changes the stamp, so a file has no stamp:
//!
//! - if it changed shortly before the pass or during it, because the next write could get the same
//!   change time;
//! - on a file system that does not report writes through a shared mapping.
//!
//! The others report only the first such write to a page after it was written back. A live pass
//! therefore starts by writing back all pages. For a temporary copy, that would include the copy's
//! own pages, so each file is written back before it is read instead.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use swarm_sys::inode::{Stat, Time};

use crate::error::{Context, Result};
use crate::file_system::FileSystem;
use crate::hash::Key;

/// The age at which a file gets a stamp. It exceeds the coarsest timestamps, of one second.
pub const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Makes stamps valid for this process only. A power cut can keep a write and lose its change
/// time, because `fdatasync` does not store times.
pub static PROCESS: LazyLock<u128> = LazyLock::new(rand::random);

/// Issues the stamps of one pass.
pub struct Stamps {
    /// Only files whose change time is earlier get a stamp.
    pub settled_before: Option<Time>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp(u64);

impl Stamps {
    /// Prepares a pass over the tree at `root`, and writes back all pages if `sync` is set. It must
    /// be called before any file is read.
    pub fn begin(root: BorrowedFd<'_>, sync: bool) -> Result<Self> {
        let is_tracked = FileSystem::of(root).on("inspect", b"")?.tracks_writes();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).ok();
        let settled_before = now
            .filter(|_| is_tracked)
            .and_then(|now| now.checked_sub(SETTLE_TIME))
            .map(|time| Time {
                seconds: time.as_secs() as i64,
                nanos: time.subsec_nanos(),
            });
        if settled_before.is_some() && sync {
            // The first error may be an old one of another file, and is reported only once.
            let sync = || rustix::fs::syncfs(root);
            sync().or_else(|_| sync()).on("sync", b"")?;
        }
        Ok(Self { settled_before })
    }

    /// Returns the stamp of a source file, or `None` if it must be compared by content.
    pub fn of(&self, stat: &Stat, key: &Key) -> Option<Stamp> {
        let version = (stat.device, stat.inode, stat.size, stat.mtime, stat.ctime);
        (stat.ctime < self.settled_before?).then(|| Stamp(key.hash(&(*PROCESS, version)) as u64))
    }
}

/// Writes back a file's pages, so that the next write to any of them changes its stamp.
pub fn write_back(file: &File) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes no pointers, and `file` is open.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
