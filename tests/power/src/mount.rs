//! Exposes the disk model as a FUSE file system, with a power switch.
//!
//! fuser implements the protocol and mounts directly, so root needs neither libfuse nor fusermount.
//! The power is cut just before or after a chosen step (a write, sync or directory change). All
//! later operations fail, and the surviving contents are written to the backing directory.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use fuser::{
    BackgroundSession, Config, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem,
    FopenFlags, Generation, INodeNo, LockOwner, Mode, MountOption, OpenFlags, Owner, RenameFlags,
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen,
    ReplyWrite, Request, SecurityContext, SetAttr, WriteFlags,
};

use crate::disk::{Attributes, Disk, ROOT, Tree, store};

/// TTL of the kernel's entry and attribute caches. All changes go through the kernel anyway.
const CACHE_TTL: Duration = Duration::from_secs(3600);

/// A mounted disk.
#[derive(Debug)]
pub struct Mounted {
    below: PathBuf,
    at: PathBuf,
    power: Arc<Power>,
    session: Option<BackgroundSession>,
}

#[derive(Debug)]
struct Power {
    state: Mutex<State>,
    power_lost: Condvar,
}

#[derive(Debug)]
enum State {
    On {
        disk: Box<Disk>,
        /// Steps remaining until the scheduled cut.
        left: Option<u64>,
        /// Whether the cut happens after the last step instead of before it.
        after: bool,
    },
    Off {
        left: Tree,
        /// Number of unsynced writes at the time of the cut.
        unsynced: usize,
    },
    /// A placeholder during the transition from `On` to `Off`.
    Switching,
}

impl Power {
    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic on a FUSE thread has already failed the run.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn off(&self, state: &mut State) {
        *state = match std::mem::replace(state, State::Switching) {
            State::On { disk, .. } => State::Off {
                unsynced: disk.unsynced(),
                left: disk.cut(),
            },
            off => off,
        };
        self.power_lost.notify_all();
    }

    /// Runs a read-only operation, which does not count as a step.
    fn inspect<T>(&self, what: impl FnOnce(&mut Disk) -> nix::Result<T>) -> Result<T, Errno> {
        match &mut *self.lock() {
            State::On { disk, .. } => what(disk).map_err(errno),
            _ => Err(Errno::EIO),
        }
    }

    /// Runs a modifying operation, which counts as one step.
    fn step<T>(&self, what: impl FnOnce(&mut Disk) -> nix::Result<T>) -> Result<T, Errno> {
        let mut state = self.lock();
        let State::On { disk, left, after } = &mut *state else {
            return Err(Errno::EIO);
        };
        let last = match left {
            Some(0 | 1) => true,
            Some(left) => {
                *left -= 1;
                false
            }
            None => false,
        };
        if !last {
            return what(disk).map_err(errno);
        }
        if *after {
            // The operation takes effect, but the caller gets EIO.
            let _ = what(disk);
        }
        self.off(&mut state);
        Err(Errno::EIO)
    }
}

impl Mounted {
    /// Mounts the contents of `below` at `at`. `seed` determines what survives a cut.
    ///
    /// # Errors
    /// Fails if /dev/fuse or a directory is missing, or mounting is not permitted.
    pub fn new(below: &Path, at: &Path, seed: u64, lying: bool) -> Result<Self> {
        ensure!(
            Path::new("/dev/fuse").exists(),
            "power cuts need FUSE: there is no /dev/fuse (load the module fuse)"
        );
        let disk = Disk::load(below, seed, lying)
            .with_context(|| format!("reading {}", below.display()))?;
        let power = Arc::new(Power {
            state: Mutex::new(State::On {
                disk: Box::new(disk),
                left: None,
                after: false,
            }),
            power_lost: Condvar::new(),
        });
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName("swarm-powercut".to_owned()),
            MountOption::DefaultPermissions,
        ];
        let session = fuser::spawn_mount(FuseDisk(power.clone()), at, &config)
            .with_context(|| format!("mounting at {} (root only)", at.display()))?;
        Ok(Self {
            below: below.to_owned(),
            at: at.to_owned(),
            power,
            session: Some(session),
        })
    }

    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.at
    }

    /// Schedules a cut at the `steps`-th write, sync or directory change from now. With `after`,
    /// that step takes effect but is not acknowledged.
    pub fn cut_at(&self, steps: u64, after: bool) {
        if let State::On {
            left, after: when, ..
        } = &mut *self.power.lock()
        {
            (*left, *when) = (Some(steps), after);
        }
    }

    /// Cuts the power now, if it is still on.
    pub fn cut(&self) {
        self.power.off(&mut self.power.lock());
    }

    /// Waits for the cut. Returns false on timeout.
    #[must_use]
    pub fn wait_cut(&self, timeout: Duration) -> bool {
        let on = |state: &mut State| matches!(state, State::On { .. });
        let waited = self
            .power
            .power_lost
            .wait_timeout_while(self.power.lock(), timeout, on);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }

    /// Cuts the power if it is still on, unmounts, and writes the surviving contents to the backing
    /// directory. Returns the number of unsynced writes. The child process must be dead.
    ///
    /// # Errors
    /// Fails if the mount is busy or the directory cannot be written.
    pub fn settle(mut self) -> Result<usize> {
        self.cut();
        if let Some(session) = self.session.take() {
            let ended = session.umount_and_join();
            ended.with_context(|| format!("unmounting {}", self.at.display()))?;
        }
        match std::mem::replace(&mut *self.power.lock(), State::Switching) {
            State::Off { left, unsynced } => {
                store(&left, &self.below)
                    .with_context(|| format!("writing {}", self.below.display()))?;
                Ok(unsynced)
            }
            State::On { .. } | State::Switching => unreachable!("it was cut above"),
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Cut first, so that all requests fail immediately and unmounting cannot hang.
        self.cut();
        if self.session.take().is_some() {
            // The mount may already be gone.
            let _ = nix::mount::umount2(&self.at, nix::mount::MntFlags::MNT_DETACH);
        }
    }
}

fn errno(error: nix::errno::Errno) -> Errno {
    Errno::from_i32(error as i32)
}

/// The FUSE adapter for the disk.
#[derive(Debug)]
struct FuseDisk(Arc<Power>);

fn attr(attributes: &Attributes) -> FileAttr {
    let time = SystemTime::UNIX_EPOCH;
    FileAttr {
        ino: INodeNo(attributes.inode),
        size: attributes.size,
        blocks: attributes.size.div_ceil(512),
        atime: time,
        mtime: time,
        ctime: time,
        crtime: time,
        kind: kind(attributes),
        perm: u16::try_from(attributes.mode).unwrap_or(0o600),
        nlink: if attributes.directory { 2 } else { 1 },
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}

fn kind(attributes: &Attributes) -> FileType {
    if attributes.directory {
        FileType::Directory
    } else {
        FileType::RegularFile
    }
}

fn empty(done: Result<(), Errno>, reply: ReplyEmpty) {
    match done {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

fn entry(made: Result<Attributes, Errno>, reply: ReplyEntry) {
    match made {
        Ok(found) => reply.entry(&CACHE_TTL, &attr(&found), Generation(0)),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for FuseDisk {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.0.inspect(|disk| {
            let inode = disk.lookup(parent.0, name)?;
            disk.attributes(inode)
        });
        entry(found, reply);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.0.inspect(|disk| disk.attributes(ino.0)) {
            Ok(found) => reply.attr(&CACHE_TTL, &attr(&found)),
            Err(error) => reply.error(error),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let done = self.0.step(|disk| {
            if let Some(mode) = changes.mode {
                disk.set_mode(ino.0, mode.bits().into())?;
            }
            if let Some(size) = changes.size {
                disk.resize(ino.0, size)?;
            }
            disk.attributes(ino.0)
        });
        match done {
            Ok(now) => reply.attr(&CACHE_TTL, &attr(&now)),
            Err(error) => reply.error(error),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let made = self.0.step(|disk| {
            let inode = disk.make(parent.0, name, (mode & !umask).bits().into(), true)?;
            disk.attributes(inode)
        });
        entry(made, reply);
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: OpenFlags,
        _kill_suid_gid: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let made = self.0.step(|disk| {
            let inode = disk.make(parent.0, name, (mode & !umask).bits().into(), false)?;
            disk.attributes(inode)
        });
        match made {
            Ok(made) => reply.created(
                &CACHE_TTL,
                &attr(&made),
                Generation(0),
                FileHandle(0),
                FopenFlags::empty(),
            ),
            Err(error) => reply.error(error),
        }
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let done = self.0.step(|disk| disk.remove(parent.0, name, false));
        empty(done, reply);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let done = self.0.step(|disk| disk.remove(parent.0, name, true));
        empty(done, reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let noreplace = flags.contains(RenameFlags::RENAME_NOREPLACE);
        let done = self.0.step(|disk| {
            if noreplace && disk.lookup(newparent.0, newname).is_ok() {
                return Err(nix::errno::Errno::EEXIST);
            }
            disk.rename((parent.0, name), (newparent.0, newname))
        });
        empty(done, reply);
    }

    fn open(
        &self,
        _: &Request,
        ino: INodeNo,
        _: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        match self.0.inspect(|disk| disk.attributes(ino.0)) {
            Ok(_) => reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE),
            Err(error) => reply.error(error),
        }
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let data = self.0.inspect(|disk| {
            let data = disk.read(ino.0, offset, size as usize)?;
            Ok(data.to_vec())
        });
        match data {
            Ok(data) => reply.data(&data),
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.0.step(|disk| disk.write(ino.0, offset, data)) {
            Ok(()) => reply.written(u32::try_from(data.len()).unwrap_or(u32::MAX)),
            Err(error) => reply.error(error),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        empty(self.0.step(|disk| disk.sync(ino.0)), reply);
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        empty(self.0.step(|disk| disk.sync(ino.0)), reply);
    }

    fn fallocate(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        // Support only plain extension, not hole punching or other modes.
        if !mode.is_empty() {
            reply.error(Errno::EOPNOTSUPP);
            return;
        }
        let done = self.0.step(|disk| {
            let size = disk.attributes(ino.0)?.size;
            if offset + length > size {
                disk.resize(ino.0, offset + length)?;
            }
            Ok(())
        });
        empty(done, reply);
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let entries = match self.0.inspect(|disk| disk.list(ino.0)) {
            Ok(entries) => entries,
            Err(error) => {
                reply.error(error);
                return;
            }
        };
        let skipped = usize::try_from(offset).unwrap_or(usize::MAX);
        for (number, (name, found)) in (1u64..).zip(&entries).skip(skipped) {
            if reply.add(INodeNo(found.inode), number, kind(found), name) {
                break;
            }
        }
        reply.ok();
    }
}

/// FUSE requires the root directory to be inode 1.
const _: () = assert!(ROOT == 1);
