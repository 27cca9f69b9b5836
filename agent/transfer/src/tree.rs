//! Opens, walks and removes entries of a tree that a hostile container may be changing.
//!
//! Nothing here follows a symlink, crosses a mount point, recurses, or holds a directory's names in
//! memory. Paths are bytes, relative to the root, whose own path is empty.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use swarm_sys::inode::Stat;
use swarm_sys::metadata::Handle;

use crate::error::{Context, Result};

/// Maximum depth of directories below the root. A walk keeps one descriptor open for each level.
pub const DEPTH_MAX: usize = 1000;

/// Flags that open a directory for listing.
pub const LIST: OFlags = OFlags::DIRECTORY.union(OFlags::NOATIME);

/// Opens the root of a tree.
pub fn open_root(path: &Path) -> Result<OwnedFd> {
    let root = rustix::fs::open(
        path,
        LIST | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    );
    let root = root.on("open", b"")?;
    Ok(reopen_without_atime(root.as_fd()).unwrap_or(root))
}

/// Reopens `dir` in a private `noatime` mount, which is the only way to read a symlink without
/// changing its access time. Returns `None` without root, and before Linux 5.12.
fn reopen_without_atime(dir: BorrowedFd<'_>) -> Option<OwnedFd> {
    let (empty, at) = (c"".as_ptr(), libc::AT_EMPTY_PATH as libc::c_uint);
    // Clone the mounts below `dir` too, so that a walk finds and refuses them.
    let flags =
        at | libc::AT_RECURSIVE as libc::c_uint | libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    // SAFETY: the path is a valid C string.
    let mount = unsafe { libc::syscall(libc::SYS_open_tree, dir.as_raw_fd(), empty, flags) };
    let mount = i32::try_from(mount).ok().filter(|&fd| fd >= 0)?;
    // SAFETY: the descriptor is new, and has no other owner.
    let mount = unsafe { OwnedFd::from_raw_fd(mount) };
    let attr = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_NOATIME,
        attr_clr: libc::MOUNT_ATTR__ATIME,
        propagation: 0,
        userns_fd: 0,
    };
    let (fd, size) = (mount.as_raw_fd(), size_of_val(&attr));
    // SAFETY: the path is a valid C string, and `attr` is readable for `size` bytes.
    let result = unsafe { libc::syscall(libc::SYS_mount_setattr, fd, empty, at, &attr, size) };
    (result == 0).then(|| open(&mount, b"", LIST).ok())?
}

/// Opens `path`, of any length, below `dir`.
pub fn open(dir: impl AsFd, mut path: &[u8], flags: OFlags) -> Result<OwnedFd, Errno> {
    const PATH_MAX: usize = libc::PATH_MAX as usize;
    let mut above: Option<OwnedFd> = None;
    let step = |above: &Option<OwnedFd>, path: &[u8], flags: OFlags| {
        rustix::fs::openat2(
            above.as_ref().map_or(dir.as_fd(), AsFd::as_fd),
            if path.is_empty() { b"." } else { path },
            flags | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
            ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV,
        )
    };
    while path.len() >= PATH_MAX {
        let slash = path[..PATH_MAX].iter().rposition(|&byte| byte == b'/');
        let slash = slash.ok_or(Errno::NAMETOOLONG)?;
        above = Some(step(
            &above,
            &path[..slash],
            OFlags::PATH | OFlags::DIRECTORY,
        )?);
        path = &path[slash + 1..];
    }
    step(&above, path, flags)
}

/// Opens the regular file at `path` below `dir`, or returns `None` if its inode number no longer
/// passes `is_meant`.
pub fn open_file(
    dir: BorrowedFd<'_>,
    path: &[u8],
    is_meant: impl Fn(u64) -> io::Result<bool>,
) -> io::Result<Option<(File, Stat)>> {
    // Check the type first: the container may have put a device there, and opening a device
    // can have effects on the host.
    let Some(handle) = if_present(open(dir, path, OFlags::PATH))? else {
        return Ok(None);
    };
    let stat = Stat::of(&handle)?;
    if stat.file_type != FileType::RegularFile || !is_meant(stat.inode)? {
        return Ok(None);
    }
    let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let path = Handle::Open(handle.as_fd()).path();
    match rustix::fs::open(path, flags, Mode::empty()) {
        // The container holds a lease on the file. A later pass sends it.
        Err(Errno::WOULDBLOCK) => Ok(None),
        file => Ok(Some((file?.into(), stat))),
    }
}

/// Returns the path of `name` in the directory at `parent`.
pub fn join(parent: &[u8], name: &CStr) -> Vec<u8> {
    match parent {
        [] => name.to_bytes().to_vec(),
        _ => [parent, b"/", name.to_bytes()].concat(),
    }
}

/// Returns `None` if the error means that the entry was removed or replaced.
pub fn if_present<T>(result: Result<T, impl Into<io::Error>>) -> io::Result<Option<T>> {
    match result.map_err(Into::into) {
        Ok(value) => Ok(Some(value)),
        Err(err) => match Errno::from_io_error(&err) {
            Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            _ => Err(err),
        },
    }
}

/// Returns the next name in `dir` other than `.` and `..`.
pub fn next_name(dir: &mut Dir) -> Result<Option<CString>, Errno> {
    for entry in dir {
        let entry = entry?;
        if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
            return Ok(Some(entry.file_name().to_owned()));
        }
    }
    Ok(None)
}

/// An entry that a walk has found.
pub struct Entry<'a> {
    pub parent: BorrowedFd<'a>,
    pub name: &'a CStr,
    pub path: &'a [u8],
    pub stat: &'a Stat,
}

/// One step of a walk.
pub enum Step<'a> {
    /// A directory and its descriptor. Its entries follow.
    Enter(Entry<'a>, BorrowedFd<'a>),
    /// Anything but a directory.
    Leaf(Entry<'a>),
    /// The end of a directory.
    Leave(Entry<'a>),
}

/// Visits the whole tree depth-first, starting with the root, which is named `.`.
///
/// Entries that change during the walk may be skipped or visited twice. Fails at a mount point and
/// below [`DEPTH_MAX`].
pub fn walk(root: BorrowedFd<'_>, visit: impl FnMut(Step<'_>) -> Result<()>) -> Result<()> {
    walk_from(root, c".", Vec::new(), visit)
}

/// Removes `name`, whose path is `path`, from `dir`, with everything below it.
pub fn remove(dir: BorrowedFd<'_>, name: &CStr, path: &[u8]) -> Result<()> {
    walk_from(dir, name, path.to_vec(), |step| {
        let (entry, flags) = match step {
            Step::Enter(..) => return Ok(()),
            Step::Leaf(entry) => (entry, AtFlags::empty()),
            Step::Leave(entry) => (entry, AtFlags::REMOVEDIR),
        };
        rustix::fs::unlinkat(entry.parent, entry.name, flags).on("remove", entry.path)
    })
}

/// A directory that a walk is in.
struct Level {
    dir: Dir,
    name: CString,
    path_len: usize,
    stat: Stat,
}

fn walk_from(
    top: BorrowedFd<'_>,
    name: &CStr,
    mut path: Vec<u8>,
    mut visit: impl FnMut(Step<'_>) -> Result<()>,
) -> Result<()> {
    let mut levels: Vec<Level> = Vec::new();
    let mut next = Some(name.to_owned());
    loop {
        let left = if next.is_none() { levels.pop() } else { None };
        let parent = levels.last().map_or(Ok(top), |level| level.dir.fd());
        let parent = parent.on("list", &path)?;
        if let Some(Level { name, stat, .. }) = &left {
            visit(Step::Leave(Entry {
                parent,
                name,
                path: &path,
                stat,
            }))?;
        } else if let Some(name) = next
            && let Some((stat, dir)) = inspect(parent, &name, &levels).on("read", &path)?
        {
            let entry = Entry {
                parent,
                name: &name,
                path: &path,
                stat: &stat,
            };
            if let Some(dir) = dir {
                visit(Step::Enter(entry, dir.as_fd()))?;
                let (dir, path_len) = (Dir::new(dir).on("list", &path)?, path.len());
                levels.push(Level {
                    dir,
                    name,
                    path_len,
                    stat,
                });
            } else {
                visit(Step::Leaf(entry))?;
            }
        }
        let Some(level) = levels.last_mut() else {
            return Ok(());
        };
        path.truncate(level.path_len);
        next = next_name(&mut level.dir).on("list", &path)?;
        if let Some(name) = &next {
            path = join(&path, name);
        }
    }
}

/// Returns the status of an entry below the directories `above`, and opens it if it is a directory.
/// Returns `None` if it is gone.
fn inspect(
    parent: BorrowedFd<'_>,
    name: &CStr,
    above: &[Level],
) -> io::Result<Option<(Stat, Option<OwnedFd>)>> {
    let Some(stat) = if_present(Stat::at(parent, name))? else {
        return Ok(None);
    };
    let is_dir = stat.file_type == FileType::Directory;
    // A Btrfs subvolume is no mount point, but has its own device and inode numbers.
    if let Some(top) = above.first()
        && (stat.is_mount_point || is_dir && stat.device != top.stat.device)
    {
        return Err(io::Error::other(
            "it is a mount point or a subvolume; unmount it or move it out of the volume",
        ));
    }
    if !is_dir {
        return Ok(Some((stat, None)));
    }
    if above.len() > DEPTH_MAX {
        return Err(io::Error::other(format!(
            "too many levels of directories: at most {DEPTH_MAX} are supported; flatten or remove the deeper ones"
        )));
    }
    let dir = if_present(open(parent, name.to_bytes(), LIST))?;
    Ok(dir.map(|dir| (stat, Some(dir))))
}
