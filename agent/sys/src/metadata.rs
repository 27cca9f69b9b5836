//! Reads and writes the owner, mode, times and extended attributes of an inode, for image layers,
//! copies into containers, restores and volume moves.
//!
//! An extended attribute that the file system cannot store is skipped with a warning, unless that
//! would lose data or permissions: if it [`is_essential`] and the copy replaces its [`Original`],
//! writing fails.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::inode::{Stat, Time};

/// Maximum number of attribute names that one [`Writer`] warns about.
const WARNINGS_MAX: usize = 100;

/// Maximum size of one inode's extended attributes, names and values together.
const XATTRS_MAX: usize = 256 << 10;

/// The SELinux label, which belongs to the host's policy and is not copied.
const SELINUX_LABEL: &CStr = c"security.selinux";

/// The values of extended attributes, by name.
pub type Xattrs = BTreeMap<CString, Vec<u8>>;

/// The properties of an inode that can be set. It is part of the volume transfer protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "inode(7) describes the fields")]
pub struct Metadata {
    pub uid: u32,
    pub gid: u32,
    pub mode: u16,
    pub atime: Time,
    pub mtime: Time,
    pub xattrs: Xattrs,
}

/// A reference to an inode. No operation on it follows a symlink.
#[derive(Clone, Copy)]
pub enum Handle<'a> {
    /// An open file or directory.
    Open(BorrowedFd<'a>),
    /// A name in a directory, for inodes that must not or need not be opened.
    Named(BorrowedFd<'a>, &'a OsStr),
}

impl Metadata {
    /// Reads the metadata of an inode whose status is `stat`.
    pub fn read(inode: Handle<'_>, stat: &Stat) -> io::Result<Self> {
        Ok(Self {
            uid: stat.uid,
            gid: stat.gid,
            mode: stat.mode,
            atime: stat.atime,
            mtime: stat.mtime,
            xattrs: inode.xattrs()?,
        })
    }
}

/// Whether an extended attribute holds a file's data or permissions. Others, such as
/// `btrfs.compression`, belong to one kind of file system. Images have only essential ones.
pub fn is_essential(key: &[u8]) -> bool {
    key == b"security.capability"
        || key.starts_with(b"user.")
        || key.starts_with(b"system.posix_acl_")
}

/// What becomes of the files that are copied.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Original {
    /// They stay, as those of an image or an upload do.
    Kept,
    /// The copy takes their place, as that of a moved or restored volume does.
    Replaced,
}

/// Writes the metadata of the files of one copy.
pub struct Writer {
    original: Original,
    /// The skipped attributes. Each gets one warning, however many files have it.
    warned: BTreeSet<CString>,
}

impl Writer {
    /// Creates a writer.
    pub fn new(original: Original) -> Self {
        let warned = BTreeSet::new();
        Self { original, warned }
    }

    /// Gives `inode` this metadata, and leaves its other extended attributes. Returns the attributes
    /// that were skipped.
    pub fn write(&mut self, inode: Handle<'_>, metadata: &Metadata) -> io::Result<Xattrs> {
        let before = inode.stat()?;
        // The order matters: a new owner clears setuid and capabilities, and an ACL sets the mode.
        if (before.uid, before.gid) != (metadata.uid, metadata.gid) {
            inode.set_owner(metadata.uid, metadata.gid)?;
        }
        let mut skipped = Xattrs::new();
        for (key, value) in &metadata.xattrs {
            if let Err(errno) = inode.set_xattr(key, value) {
                self.skip(inode, key, errno)?;
                skipped.insert(key.clone(), value.clone());
            }
        }
        if before.file_type != FileType::Symlink {
            inode.set_mode(metadata.mode)?;
        }
        inode.set_times(metadata.atime, metadata.mtime)?;
        Ok(skipped)
    }

    /// Fails unless the copy may lack the attribute `key`, which was refused with `errno`.
    fn skip(&mut self, inode: Handle<'_>, key: &CStr, errno: Errno) -> io::Result<()> {
        let text = format!("cannot set the extended attribute {key:?}: {errno}");
        if !matches!(errno, Errno::NOTSUP | Errno::TOOBIG) {
            return Err(io::Error::new(errno.kind(), text));
        } else if self.original == Original::Replaced && is_essential(key.to_bytes()) {
            let text = format!("{text}; choose a node whose file system can store it");
            return Err(io::Error::new(errno.kind(), text));
        }
        if self.warned.len() < WARNINGS_MAX && self.warned.insert(key.to_owned()) {
            let (Handle::Open(file) | Handle::Named(file, _)) = inode;
            let at = Handle::Open(file).path().read_link().unwrap_or_default();
            tracing::warn!(?at, "{text}; files are copied without it");
        }
        Ok(())
    }
}

/// Copies the metadata of an open file, except the attributes whose names start with `except`.
pub fn copy(from: impl AsFd, to: impl AsFd, except: &[u8]) -> io::Result<()> {
    let (from, to) = (Handle::Open(from.as_fd()), Handle::Open(to.as_fd()));
    let mut metadata = Metadata::read(from, &from.stat()?)?;
    metadata
        .xattrs
        .retain(|key, _| !key.to_bytes().starts_with(except));
    Writer::new(Original::Kept).write(to, &metadata).map(drop)
}

impl<'a> Handle<'a> {
    /// Refers to `name` in `dir`.
    pub fn at(dir: BorrowedFd<'a>, name: &'a CStr) -> Self {
        Self::Named(dir, OsStr::from_bytes(name.to_bytes()))
    }

    /// Returns a path to the inode, for system calls that take no descriptor.
    pub fn path(self) -> PathBuf {
        match self {
            Self::Open(file) => format!("/proc/self/fd/{}", file.as_raw_fd()).into(),
            Self::Named(dir, name) => Self::Open(dir).path().join(name),
        }
    }

    /// Returns the inode's status.
    pub fn stat(self) -> Result<Stat, Errno> {
        match self {
            Self::Open(file) => Stat::of(file),
            Self::Named(dir, name) => Stat::at(dir, name),
        }
    }

    /// Sets the times of the last access and modification.
    pub fn set_times(self, atime: Time, mtime: Time) -> Result<(), Errno> {
        let times = Timestamps {
            last_access: atime.into(),
            last_modification: mtime.into(),
        };
        match self {
            Self::Open(file) => fs::futimens(file, &times),
            Self::Named(dir, name) => fs::utimensat(dir, name, &times, AtFlags::SYMLINK_NOFOLLOW),
        }
    }

    fn set_owner(self, uid: u32, gid: u32) -> Result<(), Errno> {
        let uid = Some(Uid::from_raw_unchecked(uid));
        let gid = Some(Gid::from_raw_unchecked(gid));
        match self {
            Self::Open(file) => fs::fchown(file, uid, gid),
            Self::Named(dir, name) => fs::chownat(dir, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW),
        }
    }

    fn set_mode(self, mode: u16) -> Result<(), Errno> {
        let mode = Mode::from_raw_mode(mode.into());
        match self {
            Self::Open(file) => fs::fchmod(file, mode),
            Self::Named(dir, name) => {
                // `chmod` would follow a symlink that a running container has just put there.
                let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let file = fs::openat(dir, name, flags, Mode::empty())?;
                fs::chmod(Handle::Open(file.as_fd()).path(), mode)
            }
        }
    }

    fn xattrs(self) -> io::Result<Xattrs> {
        let names = read_sized(|buffer| match self {
            Self::Open(file) => fs::flistxattr(file, buffer),
            Self::Named(..) => fs::llistxattr(self.path(), buffer),
        });
        let names = match names {
            Err(Errno::NOTSUP) => Vec::new(),
            other => other?,
        };
        let (mut xattrs, mut size) = (Xattrs::new(), names.len());
        let keys = names.split_inclusive(|&byte| byte == 0);
        let keys = keys.filter_map(|key| CStr::from_bytes_with_nul(key).ok());
        for key in keys.filter(|&key| key != SELINUX_LABEL) {
            let value = read_sized(|buffer| match self {
                Self::Open(file) => fs::fgetxattr(file, key, buffer),
                Self::Named(..) => fs::lgetxattr(self.path(), key, buffer),
            });
            let value = match value {
                // The attribute was removed after it was listed.
                Err(Errno::NODATA) => continue,
                other => other?,
            };
            size += value.len();
            if size > XATTRS_MAX {
                return Err(io::Error::other(format!(
                    "its extended attributes exceed {} KiB; remove some",
                    XATTRS_MAX >> 10
                )));
            }
            xattrs.insert(key.to_owned(), value);
        }
        Ok(xattrs)
    }

    /// Sets one extended attribute.
    pub fn set_xattr(self, key: impl rustix::path::Arg, value: &[u8]) -> Result<(), Errno> {
        match self {
            Self::Open(file) => fs::fsetxattr(file, key, value, XattrFlags::empty()),
            Self::Named(..) => fs::lsetxattr(self.path(), key, value, XattrFlags::empty()),
        }
    }

    /// Removes one extended attribute.
    pub fn remove_xattr(self, key: &CStr) -> Result<(), Errno> {
        match self {
            Self::Open(file) => fs::fremovexattr(file, key),
            Self::Named(..) => fs::lremovexattr(self.path(), key),
        }
    }
}

/// Returns the list or the value that `call` writes into a buffer.
fn read_sized(call: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    /// The kernel's limit for both.
    const SIZE_MAX: usize = 64 << 10;
    let read = |buffer: &mut [u8]| call(buffer).map(|len| buffer[..len].to_vec());
    match read(&mut [0; 256]) {
        Err(Errno::RANGE) => read(&mut vec![0; SIZE_MAX]),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    fn read(inode: Handle<'_>) -> Metadata {
        Metadata::read(inode, &inode.stat().unwrap()).unwrap()
    }

    #[test]
    fn an_unsupported_attribute_is_skipped_unless_data_would_be_lost() {
        // No local file system supports these names.
        let (foreign, essential) = (c"system.nfs4_acl", c"system.posix_acl_x");
        for (original, key, is_skipped) in [
            (Original::Kept, foreign, true),
            (Original::Kept, essential, true),
            (Original::Replaced, foreign, true),
            (Original::Replaced, essential, false),
        ] {
            let file = tempfile::tempfile().unwrap();
            let (inode, mut writer) = (Handle::Open(file.as_fd()), Writer::new(original));
            let mut metadata = read(inode);
            metadata.xattrs.insert(key.into(), vec![1]);
            let skipped = writer.write(inode, &metadata).ok();
            assert_eq!(skipped, is_skipped.then_some(metadata.xattrs), "{key:?}");
            assert_eq!(writer.warned.contains(key), is_skipped);
        }
    }

    #[test]
    fn the_target_of_a_symlink_is_never_changed() {
        let dir = tempfile::tempdir().unwrap();
        let file = File::create(dir.path().join("file")).unwrap();
        std::os::unix::fs::symlink("file", dir.path().join("link")).unwrap();
        let parent = File::open(&dir).unwrap();
        let (target, link) = (
            Handle::Open(file.as_fd()),
            Handle::at(parent.as_fd(), c"link"),
        );
        let before = read(target);
        let metadata = Metadata {
            mtime: Time::default(),
            ..read(link)
        };
        Writer::new(Original::Kept).write(link, &metadata).unwrap();
        assert_eq!(read(link), metadata);
        // As if the link had replaced a file after its type was checked.
        let _ = link.set_mode(0o777);
        assert_eq!(read(target), before);
    }
}
