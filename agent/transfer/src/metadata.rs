//! Reads and sets the owner, mode, times and extended attributes of an inode.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::BorrowedFd;

use rustix::fs::{self, AtFlags, FileType, Gid, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::error::{Context, Error, Result};
use crate::inode::{Stat, Time};
use crate::tree::proc_path;

/// Maximum size of one inode's extended attributes, names and values together.
const XATTRS_MAX: usize = 256 << 10;

/// The SELinux label, which belongs to the host's policy and is not copied.
const SELINUX_LABEL: &CStr = c"security.selinux";

pub type Xattrs = BTreeMap<CString, Vec<u8>>;

/// The properties of an inode that can be set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    Open(BorrowedFd<'a>),
    /// A name in a directory, for inodes that must not or need not be opened.
    Named(BorrowedFd<'a>, &'a CStr),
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

    /// Gives the inode at `path` exactly this metadata, which also removes ACLs that it inherited.
    /// Returns its new status, and whether anything changed.
    pub fn apply(&self, inode: Handle<'_>, path: &[u8]) -> Result<(Stat, bool)> {
        let before = inode.stat().on("inspect", path)?;
        // The order matters: a new owner clears setuid and capabilities, and an ACL sets the mode.
        let new_owner = (before.uid, before.gid) != (self.uid, self.gid);
        if new_owner {
            let result = inode.set_owner(self.uid, self.gid);
            result.on("set the owner of", path)?;
        }
        let new_xattrs = inode.set_xattrs(&self.xattrs);
        let new_xattrs = new_xattrs.on("set the extended attributes of", path)?;
        let new_access = new_owner || new_xattrs || before.mode != self.mode;
        if new_access && before.file_type != FileType::Symlink {
            inode.set_mode(self.mode).on("set the mode of", path)?;
        }
        if (before.atime, before.mtime) != (self.atime, self.mtime) {
            let result = inode.set_times(self.atime, self.mtime);
            result.on("set the times of", path)?;
        } else if !new_access {
            return Ok((before, false));
        }
        let after = inode.stat().on("inspect", path)?;
        if (after.uid, after.gid, after.mode, after.mtime)
            != (self.uid, self.gid, self.mode, self.mtime)
        {
            let what = "has an owner, mode or time that the target's file system cannot store";
            return Err(Error::mismatch(path, what));
        }
        Ok((after, new_access || before.mtime != self.mtime))
    }
}

impl Handle<'_> {
    pub fn stat(self) -> Result<Stat, Errno> {
        match self {
            Self::Open(file) => Stat::of(file),
            Self::Named(dir, name) => Stat::at(dir, name),
        }
    }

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

    /// The caller must have checked that the inode is not a symlink, which `chmod` would follow.
    fn set_mode(self, mode: u16) -> Result<(), Errno> {
        let mode = fs::Mode::from_raw_mode(mode.into());
        match self {
            Self::Open(file) => fs::fchmod(file, mode),
            Self::Named(dir, name) => fs::chmodat(dir, name, mode, AtFlags::empty()),
        }
    }

    fn xattrs(self) -> io::Result<Xattrs> {
        let names = read_sized(|buffer| match self {
            Self::Open(file) => fs::flistxattr(file, buffer),
            Self::Named(dir, name) => fs::llistxattr(proc_path(dir, name), buffer),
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
                Self::Named(dir, name) => fs::lgetxattr(proc_path(dir, name), key, buffer),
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

    /// Replaces all extended attributes, and returns whether any changed.
    fn set_xattrs(self, wanted: &Xattrs) -> io::Result<bool> {
        let present = self.xattrs()?;
        for key in present.keys().filter(|&key| !wanted.contains_key(key)) {
            match self {
                Self::Open(file) => fs::fremovexattr(file, key),
                Self::Named(dir, name) => fs::lremovexattr(proc_path(dir, name), key),
            }?;
        }
        let flags = XattrFlags::empty();
        for (key, value) in wanted {
            if present.get(key) != Some(value) {
                match self {
                    Self::Open(file) => fs::fsetxattr(file, key, value, flags),
                    Self::Named(dir, name) => {
                        fs::lsetxattr(proc_path(dir, name), key, value, flags)
                    }
                }?;
            }
        }
        Ok(present != *wanted)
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
