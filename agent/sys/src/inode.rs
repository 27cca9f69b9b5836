//! The type and status of an inode. [`Time`] and [`Kind`] are part of the volume transfer protocol.

use std::ffi::{CStr, CString};
use std::os::fd::AsFd;

use nix::sys::time::TimeSpec;
use rustix::fs::{AtFlags, FileType, StatxAttributes, StatxFlags, StatxTimestamp, Timespec};
use rustix::io::Result;
use rustix::path::Arg;
use serde::{Deserialize, Serialize};

/// A point in time, since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Time {
    /// Whole seconds, rounded down.
    pub seconds: i64,
    /// Nanoseconds after them.
    pub nanos: u32,
}

impl From<StatxTimestamp> for Time {
    fn from(time: StatxTimestamp) -> Self {
        Self {
            seconds: time.tv_sec,
            nanos: time.tv_nsec,
        }
    }
}

impl From<TimeSpec> for Time {
    fn from(time: TimeSpec) -> Self {
        Self {
            seconds: time.tv_sec(),
            nanos: time.tv_nsec() as u32,
        }
    }
}

impl From<Time> for Timespec {
    fn from(time: Time) -> Self {
        Self {
            tv_sec: time.seconds,
            tv_nsec: time.nanos.into(),
        }
    }
}

/// The result of `statx`.
#[derive(Clone, Copy)]
#[expect(missing_docs, reason = "statx(2) describes the fields")]
pub struct Stat {
    pub file_type: FileType,
    /// The permission bits, with setuid, setgid and sticky.
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
    pub device: u64,
    pub inode: u64,
    pub links: u32,
    pub size: u64,
    pub disk_bytes: u64,
    pub atime: Time,
    pub mtime: Time,
    pub ctime: Time,
    pub is_mount_point: bool,
    /// The device that a device node stands for.
    rdev: u64,
}

impl Stat {
    /// Returns the status of an open file.
    pub fn of(file: impl AsFd) -> Result<Self> {
        Self::at(file, c"")
    }

    /// Returns the status of `name` in `dir`, without following a symlink.
    pub fn at(dir: impl AsFd, name: impl Arg) -> Result<Self> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::EMPTY_PATH;
        let stat = rustix::fs::statx(dir, name, flags, StatxFlags::BASIC_STATS)?;
        Ok(Self {
            file_type: FileType::from_raw_mode(stat.stx_mode.into()),
            mode: stat.stx_mode & 0o7777,
            uid: stat.stx_uid,
            gid: stat.stx_gid,
            device: rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor),
            inode: stat.stx_ino,
            links: stat.stx_nlink,
            size: stat.stx_size,
            disk_bytes: stat.stx_blocks.saturating_mul(512),
            atime: stat.stx_atime.into(),
            mtime: stat.stx_mtime.into(),
            ctime: stat.stx_ctime.into(),
            is_mount_point: stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT),
            rdev: rustix::fs::makedev(stat.stx_rdev_major, stat.stx_rdev_minor),
        })
    }
}

/// The type of an inode, with the properties that are fixed when it is created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "inode(7) describes the types")]
pub enum Kind {
    Directory,
    File,
    Symlink(CString),
    Fifo,
    Socket,
    CharacterDevice(u64),
    BlockDevice(u64),
}

impl Kind {
    /// Returns the kind of a block or character device.
    pub fn device(is_block: bool, major: u32, minor: u32) -> Self {
        if is_block {
            Self::BlockDevice(rustix::fs::makedev(major, minor))
        } else {
            Self::CharacterDevice(rustix::fs::makedev(major, minor))
        }
    }

    /// Returns the kind of `name` in `dir`, whose status is `stat`.
    pub fn at(dir: impl AsFd, name: &CStr, stat: &Stat) -> Result<Self> {
        Ok(match stat.file_type {
            FileType::Directory => Self::Directory,
            FileType::RegularFile => Self::File,
            FileType::Symlink => Self::Symlink(rustix::fs::readlinkat(dir, name, Vec::new())?),
            FileType::Fifo => Self::Fifo,
            FileType::Socket => Self::Socket,
            FileType::CharacterDevice => Self::CharacterDevice(stat.rdev),
            FileType::BlockDevice => Self::BlockDevice(stat.rdev),
            FileType::Unknown => return Err(rustix::io::Errno::NOTSUP),
        })
    }

    /// Creates an empty inode of this kind, which only its owner can access.
    pub fn create(&self, dir: impl AsFd, name: impl Arg) -> Result<()> {
        use rustix::fs::Mode;
        let (file_type, device) = match *self {
            Self::Directory => return rustix::fs::mkdirat(dir, name, Mode::RWXU),
            Self::Symlink(ref target) => return rustix::fs::symlinkat(target, dir, name),
            Self::File => (FileType::RegularFile, 0),
            Self::Fifo => (FileType::Fifo, 0),
            Self::Socket => (FileType::Socket, 0),
            Self::CharacterDevice(device) => (FileType::CharacterDevice, device),
            Self::BlockDevice(device) => (FileType::BlockDevice, device),
        };
        rustix::fs::mknodat(dir, name, file_type, Mode::RUSR | Mode::WUSR, device)
    }
}
