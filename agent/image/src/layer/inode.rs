//! Operations on a single directory entry, given by its parent's descriptor and its name. None of
//! them follows a symlink at that name.

use std::ffi::OsStr;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;

use nix::fcntl::{AtFlags, renameat};
use nix::sys::stat::fstatat;
use nix::unistd::{UnlinkatFlags, unlinkat};
use swarm_proto::id::random_id;
use swarm_sys::metadata::Handle;
use swarm_sys::tree::{self, OPAQUE_XATTR, is_whiteout};

use super::error::{LayerError, write_error};

/// Marks the directory as opaque, which hides its contents in lower layers.
pub(super) fn mark_opaque(dir: BorrowedFd<'_>) -> io::Result<()> {
    Ok(Handle::Open(dir).set_xattr(OPAQUE_XATTR, b"y")?)
}

pub(super) fn same_file(
    left: BorrowedFd<'_>,
    name: &OsStr,
    right: BorrowedFd<'_>,
    other: &OsStr,
) -> bool {
    let look = |dir: BorrowedFd<'_>, name: &OsStr| {
        let stat = fstatat(dir, name, AtFlags::AT_SYMLINK_NOFOLLOW).ok()?;
        Some((stat.st_dev, stat.st_ino))
    };
    look(left, name).is_some_and(|left| look(right, other) == Some(left))
}

/// Removes an existing entry so that a later entry can replace it. Keeps a directory if
/// `keep_directory` is set. Returns whether the removed entry was a whiteout.
pub(super) fn remove_existing(
    parent: BorrowedFd<'_>,
    name: &OsStr,
    keep_directory: bool,
) -> nix::Result<bool> {
    let meta = match fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
        Ok(meta) => meta,
        Err(nix::Error::ENOENT) => return Ok(false),
        Err(err) => return Err(err),
    };
    if tree::kind(&meta) != libc::S_IFDIR {
        unlinkat(parent, name, UnlinkatFlags::NoRemoveDir)?;
        return Ok(is_whiteout(&meta));
    }
    if keep_directory {
        return Ok(false);
    }
    // Address the entry through `/proc/self/fd`, because the tree may belong to a container, whose
    // paths resolve differently on the host.
    tree::remove(&Handle::Named(parent, name).path())
        .map_err(|err| nix::Error::from_raw(err.raw_os_error().unwrap_or(libc::EIO)))?;
    Ok(false)
}

/// Creates the file at `path` atomically: calls `create` with a temporary name in the file's
/// directory (`parent`), then renames the result. If `create` fails, removes the temporary file and
/// leaves `path` unchanged.
pub(super) fn replace_file(
    parent: BorrowedFd<'_>,
    path: &Path,
    create: impl FnOnce(&OsStr) -> Result<(), LayerError>,
) -> Result<(), LayerError> {
    let temporary = format!(".swarm-cp-{}", random_id());
    let (temporary, name) = (OsStr::new(&temporary), tree::split(path).1);
    let rename = || renameat(parent, temporary, parent, name);
    let replaced = create(temporary).and_then(|()| {
        let renamed = match rename() {
            Err(nix::Error::EISDIR) => remove_existing(parent, name, false).and_then(|_| rename()),
            other => other,
        };
        renamed.map_err(|err| write_error(path, err))
    });
    if replaced.is_err() {
        // Ignore the error, because the temporary file may never have been created.
        let _ = unlinkat(parent, temporary, UnlinkatFlags::NoRemoveDir);
    }
    replaced
}
