//! The rule for how much a bulk writer may write.

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{StatVfs, StatVfsMountFlags, fstatvfs, statvfs};

/// The bytes that bulk writers leave free.
const RESERVE_BYTES: u64 = 256 << 20;
/// The inodes that bulk writers leave free.
const RESERVE_INODES: u64 = 4096;
/// A reserve is at most the file system's size divided by this number.
const RESERVE_DIVISOR: u64 = 20;
/// Bytes that may be written between two readings of the free space.
const STEP: u64 = 1 << 20;
/// The bytes that are accounted for a new directory entry and its inode.
const ENTRY_BYTES: u64 = 4096;

/// Whether the error means that a disk is full, or that only its reserve is left.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// What bulk writers may use of a file system. Blocks that it keeps for root do not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// The free bytes above the reserve.
    pub bytes: u64,
    /// The free inodes above the reserve.
    pub inodes: u64,
    /// The size of the reserve, in bytes.
    pub reserve: u64,
}

impl Room {
    /// For a file system that reports no size. A write finds out whether it is possible.
    const UNKNOWN: Self = Self {
        bytes: u64::MAX,
        inodes: u64::MAX,
        reserve: 0,
    };

    /// Measures the file system of `path`, or of its closest ancestor that exists.
    #[must_use]
    pub fn at(path: &Path) -> Self {
        let stat = path.ancestors().find_map(|path| statvfs(path).ok());
        stat.map_or(Self::UNKNOWN, Self::from_stat)
    }

    /// Measures the file system of an open file or directory.
    pub fn of(file: impl AsFd) -> Self {
        fstatvfs(file).map_or(Self::UNKNOWN, Self::from_stat)
    }

    fn from_stat(stat: StatVfs) -> Self {
        if stat.f_blocks == 0 || stat.f_flag.contains(StatVfsMountFlags::RDONLY) {
            return Self::UNKNOWN;
        }
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        let reserve = RESERVE_BYTES.min(bytes(stat.f_blocks) / RESERVE_DIVISOR);
        Self {
            bytes: bytes(stat.f_bavail).saturating_sub(reserve),
            inodes: match stat.f_files {
                0 => u64::MAX,
                all => (stat.f_favail).saturating_sub(RESERVE_INODES.min(all / RESERVE_DIVISOR)),
            },
            reserve,
        }
    }

    /// Checks that this many bytes and inodes fit.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::StorageFull`] and a message for users if they do not.
    pub fn check(&self, bytes: u64, inodes: u64) -> io::Result<()> {
        self.lack(bytes, inodes)
            .map_or(Ok(()), |lack| Err(full(&lack)))
    }

    /// Describes what is lacking for this many bytes and inodes, if anything is.
    #[must_use]
    pub fn lack(&self, bytes: u64, inodes: u64) -> Option<String> {
        if bytes > self.bytes {
            let (needed, free) = (bytes.div_ceil(1 << 20), self.bytes >> 20);
            let reserve = self.reserve.div_ceil(1 << 20);
            return Some(format!(
                "it needs {needed} MiB, and {free} MiB are free above the disk's reserve of {reserve} MiB"
            ));
        }
        let free = self.inodes;
        (inodes > free).then(|| {
            format!("it needs {inodes} inodes, and {free} are free above the disk's reserve")
        })
    }
}

fn full(detail: &str) -> io::Error {
    let text = format!("not enough space: {detail}; free some space or enlarge the disk");
    io::Error::new(io::ErrorKind::StorageFull, text)
}

/// Stops a writer at the reserve, also if others write to the disk at the same time.
#[derive(Debug, Default)]
pub struct Guard {
    /// Bytes that may be written before the free space is read again.
    allowance: u64,
}

impl Guard {
    /// Accounts for `bytes` that are about to be written to `file`.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::StorageFull`] if only the reserve is left for them.
    pub fn take(&mut self, file: impl AsFd, bytes: u64) -> io::Result<()> {
        if self.allowance < bytes {
            let room = Room::of(file);
            if room.bytes < bytes {
                let reserve = room.reserve.div_ceil(1 << 20);
                return Err(full(&format!("the disk's last {reserve} MiB are reserved")));
            } else if room.inodes == 0 {
                return Err(full("the disk's last inodes are reserved"));
            }
            let entries = room.inodes.saturating_mul(ENTRY_BYTES);
            self.allowance = room.bytes.min(entries).min(STEP).max(bytes);
        }
        self.allowance -= bytes;
        Ok(())
    }

    /// Accounts for an entry that is about to be created in `dir`.
    ///
    /// # Errors
    /// As for [`Self::take`].
    pub fn take_entry(&mut self, dir: impl AsFd) -> io::Result<()> {
        self.take(dir, ENTRY_BYTES)
    }
}

/// A file whose writes pass a [`Guard`].
#[derive(Debug)]
pub struct Guarded<F> {
    file: F,
    guard: Guard,
}

impl<F> Guarded<F> {
    /// Wraps `file`.
    pub fn new(file: F) -> Self {
        let guard = Guard::default();
        Self { file, guard }
    }
}

impl<F: AsFd + Write> Write for Guarded<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.guard.take(&self.file, bytes.len() as u64)?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn room(total_mib: u64, free_mib: u64, inodes: u64) -> Room {
        Room::from_stat(StatVfs {
            f_frsize: 1 << 20,
            f_blocks: total_mib,
            f_bavail: free_mib,
            f_files: inodes,
            f_favail: inodes / 2,
            f_flag: StatVfsMountFlags::empty(),
            ..statvfs("/").unwrap()
        })
    }

    #[test]
    fn the_reserve_is_smaller_on_a_small_disk() {
        assert_eq!(room(100_000, 1000, 0).bytes, 744 << 20);
        assert_eq!(room(200, 100, 0).bytes, 90 << 20);
        assert_eq!(room(200, 5, 0).bytes, 0);
        assert_eq!(room(0, 0, 0), Room::UNKNOWN);
        assert!(room(200, 100, 0).check(90 << 20, u64::MAX).is_ok());
        assert!(room(200, 100, 1000).check(0, 450).is_ok());
        assert!(is_full(&room(200, 100, 1000).check(0, 451).unwrap_err()));
    }

    #[test]
    fn more_than_the_free_space_is_refused() {
        let (file, mut guard) = (tempfile::tempfile().unwrap(), Guard::default());
        guard.take(&file, 1).unwrap();
        let error = guard.take(&file, 1 << 60).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }
}
