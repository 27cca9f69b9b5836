//! The rule for how much a bulk writer may write.

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::Path;

use crate::capacity::Capacity;
use crate::shortage::{Resource, Shortage};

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
        let capacity = path.ancestors().find_map(|path| Capacity::at(path).ok());
        capacity.map_or(Self::UNKNOWN, Self::above_reserve)
    }

    /// Measures the file system of an open file or directory.
    pub fn of(file: impl AsFd) -> Self {
        Capacity::of(file).map_or(Self::UNKNOWN, Self::above_reserve)
    }

    fn above_reserve(capacity: Capacity) -> Self {
        let Capacity { bytes, inodes, .. } = capacity;
        if bytes.total == 0 || capacity.is_read_only {
            return Self::UNKNOWN;
        }
        let reserve = RESERVE_BYTES.min(bytes.total / RESERVE_DIVISOR);
        Self {
            bytes: bytes.free.saturating_sub(reserve),
            inodes: inodes.map_or(u64::MAX, |inodes| {
                let reserve = RESERVE_INODES.min(inodes.total / RESERVE_DIVISOR);
                inodes.free.saturating_sub(reserve)
            }),
            reserve,
        }
    }

    /// Checks that this many bytes and inodes fit.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::StorageFull`] and a message for users if they do not.
    pub fn check(&self, bytes: u64, inodes: u64) -> io::Result<()> {
        self.lack(bytes, inodes)
            .map_or(Ok(()), |lack| Err(lack.into()))
    }

    /// Returns what is lacking for this many bytes and inodes, if anything is.
    #[must_use]
    pub fn lack(&self, bytes: u64, inodes: u64) -> Option<Shortage> {
        if bytes > self.bytes {
            let (needed, free) = (bytes.div_ceil(1 << 20), self.bytes >> 20);
            let reserve = self.reserve.div_ceil(1 << 20);
            let detail = format!(
                "it needs {needed} MiB, and {free} MiB are free above the disk's reserve of {reserve} MiB"
            );
            Some(Shortage::new(Some(Resource::Bytes), detail))
        } else if inodes <= self.inodes {
            None
        } else if self.inodes == 0 {
            Some(self.reserved(Resource::Inodes))
        } else {
            let free = self.inodes;
            let detail =
                format!("it needs {inodes} inodes, and {free} are free above the disk's reserve");
            Some(Shortage::new(Some(Resource::Inodes), detail))
        }
    }

    /// Returns the shortage if only the reserve is left, of bytes or of inodes.
    #[must_use]
    pub fn exhausted(&self) -> Option<Shortage> {
        self.stops(1)
    }

    /// Returns why a writer whose total size is unknown must stop before its next `bytes`.
    fn stops(&self, bytes: u64) -> Option<Shortage> {
        if self.bytes < bytes {
            Some(self.reserved(Resource::Bytes))
        } else {
            (self.inodes == 0).then(|| self.reserved(Resource::Inodes))
        }
    }

    fn reserved(&self, resource: Resource) -> Shortage {
        let last = match resource {
            Resource::Bytes => format!("{} MiB", self.reserve.div_ceil(1 << 20)),
            Resource::Inodes => "inodes".to_owned(),
        };
        Shortage::new(
            Some(resource),
            format!("the disk's last {last} are reserved"),
        )
    }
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
            if let Some(shortage) = room.stops(bytes) {
                return Err(shortage.into());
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
    use rustix::fs::{StatVfs, StatVfsMountFlags, statvfs};

    use super::*;
    use crate::shortage::is_full;

    fn room(total_mib: u64, free_mib: u64, inodes: u64) -> Room {
        Room::above_reserve(Capacity::from_stat(&StatVfs {
            f_frsize: 1 << 20,
            f_blocks: total_mib,
            f_bfree: free_mib,
            f_bavail: free_mib,
            f_files: inodes,
            f_favail: inodes / 2,
            f_flag: StatVfsMountFlags::empty(),
            ..statvfs("/").unwrap()
        }))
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

    #[test]
    fn an_error_names_what_has_run_out_and_its_remedy() {
        let free = room(200, 100, 1000);
        assert_eq!(free.exhausted(), None);
        assert_eq!(room(200, 100, 0).exhausted(), None);
        let no_inodes = Room { inodes: 0, ..free };
        for shortage in [
            free.lack(0, 451),
            no_inodes.lack(0, 1),
            no_inodes.exhausted(),
        ] {
            let error = io::Error::from(shortage.clone().unwrap());
            let text = error.to_string();
            assert!(
                text.contains("to free inodes") && !text.contains("MiB"),
                "{text}"
            );
            assert_eq!(Shortage::of(&error), shortage);
        }
        for shortage in [
            free.lack(91 << 20, 1),
            Room { bytes: 0, ..free }.exhausted(),
        ] {
            let text = shortage.unwrap().to_string();
            assert!(text.contains("MiB") && !text.contains("inodes"), "{text}");
        }
    }
}
