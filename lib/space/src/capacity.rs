//! The size and the free part of a file system, in bytes and in inodes.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{StatVfs, StatVfsMountFlags, fstatvfs, statvfs};

/// How much a file system has of one resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Amount {
    /// The used and the free part together.
    pub total: u64,
    /// What programs may still use.
    pub free: u64,
}

/// What a file system can hold. It is full when either of its resources is used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// Its bytes. As in `df`, the blocks that it keeps for root do not count.
    pub bytes: Amount,
    /// Its inodes; `None` if it reports no limit, as Btrfs and many network file systems do.
    pub inodes: Option<Amount>,
    /// Whether it is mounted read-only.
    pub is_read_only: bool,
}

impl Capacity {
    /// Measures the file system of `path`.
    ///
    /// # Errors
    /// Fails if `path` does not exist or cannot be inspected.
    pub fn at(path: &Path) -> io::Result<Self> {
        Ok(Self::from_stat(&statvfs(path)?))
    }

    /// Measures the file system of an open file or directory.
    pub(crate) fn of(file: impl AsFd) -> io::Result<Self> {
        Ok(Self::from_stat(&fstatvfs(file)?))
    }

    pub(crate) fn from_stat(stat: &StatVfs) -> Self {
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        let used = stat.f_blocks.saturating_sub(stat.f_bfree);
        // CephFS reports the number of its files, and -1 free inodes.
        let has_inode_limit = stat.f_files > 0 && stat.f_favail <= stat.f_files;
        Self {
            bytes: Amount {
                total: bytes(used.saturating_add(stat.f_bavail)),
                free: bytes(stat.f_bavail),
            },
            inodes: has_inode_limit.then_some(Amount {
                total: stat.f_files,
                free: stat.f_favail,
            }),
            is_read_only: stat.f_flag.contains(StatVfsMountFlags::RDONLY),
        }
    }

    /// Whether less than `percent` of the bytes, or of the inodes, are free.
    #[must_use]
    pub fn has_less_free_than(&self, percent: u8) -> bool {
        let mut amounts = std::iter::once(self.bytes).chain(self.inodes);
        amounts.any(|it| u128::from(it.free) * 100 < u128::from(it.total) * u128::from(percent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_resource_makes_a_disk_short_unless_it_has_no_limit() {
        for (free_blocks, inodes, free_inodes, expected) in [
            (15, 1000, 150, false),
            (14, 1000, 900, true),
            (90, 1000, 149, true),
            (90, 0, 0, false),
            (14, 0, 0, true),
            (90, 1000, u64::MAX, false),
        ] {
            let capacity = Capacity::from_stat(&StatVfs {
                // Five blocks are kept for root.
                f_blocks: 105,
                f_bfree: free_blocks + 5,
                f_bavail: free_blocks,
                f_files: inodes,
                f_favail: free_inodes,
                ..statvfs("/").unwrap()
            });
            assert_eq!(capacity.has_less_free_than(15), expected, "{capacity:?}");
        }
    }
}
