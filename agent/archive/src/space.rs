//! Keeps backups and restores from filling a disk that containers and the Raft log also need.

use std::io;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;

/// The free space that stays untouched, unless it is more than a twentieth of the file system.
const RESERVE: u64 = 256 << 20;
/// Bytes that may be written between two readings of the free space.
const STEP: u64 = 4 << 20;

/// Returns the bytes that may be written to the file system of `dir`, without its reserve.
///
/// # Errors
/// Fails if `dir` does not exist.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let fs = statvfs(dir)?;
    // Some FUSE file systems report no size at all.
    if fs.blocks() == 0 {
        return Ok(u64::MAX);
    }
    let bytes = |blocks: u64| blocks.saturating_mul(fs.fragment_size());
    let reserve = RESERVE.min(bytes(fs.blocks()) / 20);
    Ok(bytes(fs.blocks_available()).saturating_sub(reserve))
}

/// The free space of a file system that is being written to.
pub struct Space {
    dir: PathBuf,
    /// Bytes that may be written before the free space is read again.
    allowance: u64,
}

impl Space {
    /// Watches the file system of `dir`.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            allowance: 0,
        }
    }

    /// Accounts for `bytes` that are about to be written.
    ///
    /// # Errors
    /// Fails with `ENOSPC` if only the reserve is left for them.
    pub fn take(&mut self, bytes: u64) -> io::Result<()> {
        if self.allowance < bytes {
            self.allowance = free_bytes(&self.dir)?.min(STEP.max(bytes));
        }
        let left = self.allowance.checked_sub(bytes);
        self.allowance = left.ok_or(nix::Error::ENOSPC)?;
        Ok(())
    }
}
