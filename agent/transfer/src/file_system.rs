//! What each kind of file system guarantees. No probe can show these properties, so they are listed.

use std::io;
use std::os::fd::AsFd;

const BCACHEFS: u32 = 0xCA45_1A4E;
const BTRFS: u32 = 0x9123_683E;
const EXT4: u32 = 0xEF53;
const F2FS: u32 = 0xF2F5_2010;
const XFS: u32 = 0x5846_5342;

/// A kind of file system, by its magic number in statfs(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileSystem(u32);

impl FileSystem {
    /// Returns the file system of an open file or directory.
    ///
    /// # Errors
    /// Fails if it cannot be inspected.
    pub fn of(file: impl AsFd) -> io::Result<Self> {
        Ok(Self(rustix::fs::fstatfs(file)?.f_type as u32))
    }

    /// Whether it reports writes through a shared mapping in a file's times, so that a pass can skip
    /// the unchanged files without reading them.
    #[must_use]
    pub fn tracks_writes(self) -> bool {
        matches!(self.0, BTRFS | EXT4 | F2FS | XFS)
    }

    /// Whether a clone of a file that has just been written waits only for that file's pages.
    ///
    /// ZFS clones an empty file at once, but a changed one only after the pool's next transaction
    /// group: it waits for that, or fails. overlayfs and network file systems pass the call on to a
    /// file system that is unknown, and may be ZFS.
    pub(crate) fn clones_changed_files(self) -> bool {
        matches!(self.0, BCACHEFS | BTRFS | XFS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_with_a_clone_call_is_not_trusted_for_that_alone() {
        for (name, magic, clones, tracks) in [
            ("XFS", libc::XFS_SUPER_MAGIC as u32, true, true),
            ("Btrfs", libc::BTRFS_SUPER_MAGIC as u32, true, true),
            ("ext4", libc::EXT4_SUPER_MAGIC as u32, false, true),
            ("F2FS", libc::F2FS_SUPER_MAGIC as u32, false, true),
            ("bcachefs", libc::BCACHEFS_SUPER_MAGIC as u32, true, false),
            ("ZFS", 0x2FC1_2FC1, false, false),
            (
                "overlayfs",
                libc::OVERLAYFS_SUPER_MAGIC as u32,
                false,
                false,
            ),
            ("NFS", libc::NFS_SUPER_MAGIC as u32, false, false),
            ("OCFS2", libc::OCFS2_SUPER_MAGIC as u32, false, false),
            ("CIFS", 0xFE53_4D42, false, false),
        ] {
            let kind = FileSystem(magic);
            assert_eq!(kind.clones_changed_files(), clones, "{name}");
            assert_eq!(kind.tracks_writes(), tracks, "{name}");
        }
    }
}
