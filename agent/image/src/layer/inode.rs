//! Operations on a single directory entry, given by its parent's descriptor and its name. None of
//! them follows a symlink at that name.

use std::ffi::{CString, OsStr};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::Path;

use nix::fcntl::{AtFlags, OFlag, openat, renameat};
use nix::sys::stat::{Mode, fstatat};
use nix::unistd::{Gid, Uid, UnlinkatFlags, fchownat, unlinkat};
use swarm_proto::id::random_id;
use swarm_sys::tree::{self, OPAQUE_XATTR, is_whiteout};

use super::error::{LayerError, write_error};

/// Maximum size of an extended attribute in bytes, as in the kernel.
const MAX_XATTR: usize = 64 << 10;

/// Marks the directory as opaque, which hides its contents in lower layers.
pub(super) fn mark_opaque(dir: BorrowedFd<'_>) -> io::Result<()> {
    xattr_set(dir, OPAQUE_XATTR.as_bytes(), b"y")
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
    let path = format!("/proc/self/fd/{}", parent.as_raw_fd());
    tree::remove(&Path::new(&path).join(name))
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

pub(super) fn set_owner_and_mode(
    parent: BorrowedFd<'_>,
    name: &OsStr,
    uid: u32,
    gid: u32,
    mode: Option<u32>,
) -> nix::Result<()> {
    let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
    fchownat(
        parent,
        name,
        Some(uid),
        Some(gid),
        AtFlags::AT_SYMLINK_NOFOLLOW,
    )?;
    if let Some(mode) = mode {
        // Do not follow symlinks, because a running container may have just replaced the file with
        // one.
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let file = openat(parent, name, flags, Mode::empty())?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let follow = nix::sys::stat::FchmodatFlags::FollowSymlink;
        let mode = Mode::from_bits_truncate(mode);
        nix::sys::stat::fchmodat(nix::fcntl::AT_FDCWD, path.as_str(), mode, follow)?;
    }
    Ok(())
}

/// Sets the extended attributes that are allowed in images. Skips `trusted.*`, with which an image
/// could forge overlayfs metadata.
pub(super) fn set_attributes(
    file: BorrowedFd<'_>,
    attributes: &[(Vec<u8>, Vec<u8>)],
) -> io::Result<()> {
    for (key, value) in attributes {
        let capability = key == b"security.capability";
        let other = key.starts_with(b"user.") || key.starts_with(b"system.posix_acl_");
        if !(capability || other) || value.len() > MAX_XATTR {
            continue;
        }
        match xattr_set(file, key, value) {
            // Ignore ENOTSUP, because containers still work on a file system without extended
            // attributes.
            Err(err) if err.raw_os_error() == Some(libc::ENOTSUP) => {}
            result => result.map_err(|err| {
                let key = String::from_utf8_lossy(key);
                io::Error::new(
                    err.kind(),
                    format!("cannot set extended attribute {key}: {err}"),
                )
            })?,
        }
    }
    Ok(())
}

fn xattr_set(file: BorrowedFd<'_>, key: &[u8], value: &[u8]) -> io::Result<()> {
    let key = CString::new(key)?;
    // SAFETY: the descriptor is open, the name is NUL-terminated, the value has the given length.
    let result = unsafe {
        libc::fsetxattr(
            file.as_raw_fd(),
            key.as_ptr(),
            value.as_ptr().cast(),
            value.len(),
            0,
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
