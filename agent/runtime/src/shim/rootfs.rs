//! Mounts a container's root file system, prepares the sources of its other mounts, and reads files
//! inside the root.
//!
//! Symlinks resolve as they would in the container (`RESOLVE_IN_ROOT`), so a malicious image or
//! container cannot make the shim open a host file.

use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, FromRawFd as _, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::mount::{MsFlags, mount};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};
use swarm_sys::tree;

use super::error::{RootError, ShimError, cannot, cannot_at, syscall_cannot_at};
use super::record::{ShimConfig, names};
use crate::files::subpath;
use crate::spec::user;
use crate::spec::user::{Credentials, UserSpec};

/// Maximum bytes read from /etc/passwd and /etc/group.
const MAX_TABLE: u64 = 4 << 20;

/// Reads a text file in the container's root. Returns an empty string if the file is missing or not
/// a regular file. Never opens a device, because that can have side effects.
fn read_table(root: impl AsFd, path: &'static str) -> Result<String, ShimError> {
    let found = match tree::open(root, Path::new(path), OFlag::O_PATH) {
        Ok(found) => found,
        Err(nix::Error::ENOENT | nix::Error::ENOTDIR) => return Ok(String::new()),
        Err(err) => return Err(ShimError::OpenUserTable(path, err)),
    };
    let read = || {
        let mut bytes = Vec::new();
        if File::from(found.try_clone()?).metadata()?.is_file() {
            let file = File::open(format!("/proc/self/fd/{}", found.as_raw_fd()))?;
            file.take(MAX_TABLE).read_to_end(&mut bytes)?;
        }
        io::Result::Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    read().map_err(cannot_at("read", Path::new(path)))
}

/// Resolves user and group names using the root's /etc/passwd and /etc/group.
pub(crate) fn resolve_user(root: &Path, wanted: &UserSpec) -> Result<Credentials, ShimError> {
    let root = File::open(root).map_err(cannot_at("open", root))?;
    resolve_user_in(&root, wanted)
}

/// Like [`resolve_user`], for a root that is already open.
pub(crate) fn resolve_user_in(
    root: impl AsFd,
    wanted: &UserSpec,
) -> Result<Credentials, ShimError> {
    let (users, groups) = (
        read_table(&root, "etc/passwd")?,
        read_table(&root, "etc/group")?,
    );
    Ok(user::resolve_user(wanted, &users, &groups)?)
}

/// Creates `/.dockerenv` and `/etc/mtab`, which programs expect in a container. As in Docker, they
/// replace the image's versions.
pub(crate) fn complete(root: &Path) -> Result<(), ShimError> {
    let failed = |path: &str, err: nix::Error| syscall_cannot_at("create", Path::new(path))(err);
    let root = File::open(root).map_err(cannot_at("open", root))?;
    let _ = unlinkat(&root, ".dockerenv", UnlinkatFlags::NoRemoveDir);
    let new = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
    match nix::fcntl::openat(&root, ".dockerenv", new, Mode::from_bits_truncate(0o755)) {
        Ok(_) | Err(nix::Error::EEXIST) => {}
        Err(err) => return Err(failed("/.dockerenv", err)),
    }
    match nix::sys::stat::mkdirat(&root, "etc", Mode::from_bits_truncate(0o755)) {
        Ok(()) | Err(nix::Error::EEXIST) => {}
        Err(err) => return Err(failed("/etc", err)),
    }
    let etc = tree::open_dir(&root, Path::new("etc")).map_err(|err| failed("/etc/mtab", err))?;
    let _ = unlinkat(&etc, "mtab", UnlinkatFlags::NoRemoveDir);
    match nix::unistd::symlinkat("/proc/mounts", &etc, "mtab") {
        Ok(()) | Err(nix::Error::EEXIST) => Ok(()),
        Err(err) => Err(failed("/etc/mtab", err)),
    }
}

/// Mounts the overlay of the image layers and the container's writable layer. Changes the working
/// directory to `/`.
pub(crate) fn mount_root(config: &ShimConfig, dir: &Path, flags: MsFlags) -> Result<(), RootError> {
    let open = |path: &Path| File::open(path).map_err(|err| RootError::Open(path.to_owned(), err));
    let rootfs = dir.join(names::ROOTFS);
    let mut lower = Vec::new();
    for (name, digest) in config.layers.iter().zip(&config.diff_ids).rev() {
        let path = config.layers_dir.join(name).join("fs");
        let files = File::open(&path).map_err(|source| RootError::OpenLayer {
            digest: digest.clone(),
            path,
            source,
        });
        lower.push(files?);
    }
    if lower.is_empty() {
        // The image has no layers, but overlayfs needs at least one lower directory.
        lower.push(open(&rootfs)?);
    }
    let (upper, work) = (open(&dir.join("upper"))?, open(&dir.join("work"))?);
    // Refer to the layers by file descriptor number, relative to `/proc/self/fd`. Mount options are
    // limited to one page, which is too small for the full paths of hundreds of layers.
    let lower: Vec<String> = lower
        .iter()
        .map(|file| file.as_raw_fd().to_string())
        .collect();
    let mut options = format!(
        "lowerdir={},upperdir={},workdir={}",
        lower.join(":"),
        upper.as_raw_fd(),
        work.as_raw_fd()
    );
    if !config.standalone {
        // With an index, the files of an ended task could not be read before its late unmount.
        options += ",index=off";
    }
    let none = None::<&str>;
    let mount = || -> io::Result<()> {
        // The kernel refuses a layer with this mark of a volatile mount, which 0.6.0 has made.
        tree::remove_tree(&dir.join("work/work/incompat"))?;
        std::env::set_current_dir("/proc/self/fd")?;
        let kind = Some("overlay");
        mount(kind, &rootfs, kind, flags, Some(options.as_str()))?;
        std::env::set_current_dir("/")?;
        Ok(mount(none, &rootfs, none, MsFlags::MS_PRIVATE, none)?)
    };
    let layers = config.layers.len();
    mount().map_err(|source| RootError::Overlay { layers, source })
}

/// Mounts the `/dev/shm` of the container with init process `pid` at `target`. The caller must be
/// single-threaded, because this briefly enters that container's mount namespace.
pub(crate) fn mount_shm_of(pid: i32, target: &Path) -> Result<(), ShimError> {
    use nix::sched::{CloneFlags, setns};
    let join = || -> io::Result<()> {
        make_dir(target)?;
        let own = File::open("/proc/self/ns/mnt")?;
        setns(
            File::open(format!("/proc/{pid}/ns/mnt"))?,
            CloneFlags::CLONE_NEWNS,
        )?;
        let memory = copy_of(libc::AT_FDCWD, c"/dev/shm", 0);
        setns(own, CloneFlags::CLONE_NEWNS)?;
        put(&memory?, target)
    };
    join().map_err(cannot("join the shared memory of another container"))
}

/// Mounts each volume subpath under the directory `at`, named by its index in `parts`. Fails if a
/// subpath leaves its volume.
pub(crate) fn mount_subpaths(parts: &[(String, String)], at: &Path) -> Result<(), ShimError> {
    for (number, (volume, path)) in parts.iter().enumerate() {
        let place = at.join(number.to_string());
        let mount = || -> io::Result<()> {
            make_dir(at)?;
            let part = subpath::open(Path::new(volume), path)?;
            if part.metadata()?.is_dir() {
                make_dir(&place)?
            } else {
                drop(File::create(&place)?)
            }
            put(
                &copy_of(part.as_raw_fd(), c"", libc::AT_EMPTY_PATH)?,
                &place,
            )
        };
        mount().map_err(|err| ShimError::Subpath(path.clone(), err))?;
    }
    Ok(())
}

/// Clones the bind mounts that have shared propagation, and returns each with the intermediate path
/// where the shim will attach it. Submounts then propagate both ways between container and host.
/// Must run in the host's mount namespace.
pub(crate) fn copy_shared(
    shared: &[(String, PathBuf)],
) -> Result<Vec<(OwnedFd, PathBuf)>, ShimError> {
    let mut copies = Vec::new();
    for (source, place) in shared {
        let failed = cannot_at("access bind source path", Path::new(source));
        let mut options = File::options();
        options.read(true).custom_flags(libc::O_PATH);
        let file = options.open(source).map_err(failed)?;
        let table = std::fs::read_to_string("/proc/self/mountinfo").map_err(failed)?;
        let of_file = format!("/proc/self/fdinfo/{}", file.as_raw_fd());
        let of_file = std::fs::read_to_string(of_file).map_err(failed)?;
        if let Some(point) = unshared(&table, &of_file) {
            return Err(ShimError::NotShared {
                path: source.clone(),
                mount_point: point.to_owned(),
            });
        }
        let make = || -> io::Result<OwnedFd> {
            make_dir(place.parent().unwrap_or(place))?;
            if file.metadata()?.is_dir() {
                make_dir(place)?
            } else {
                drop(File::create(place)?)
            }
            let flags = libc::AT_EMPTY_PATH | libc::AT_RECURSIVE;
            copy_of(file.as_raw_fd(), c"", flags)
        };
        copies.push((make().map_err(failed)?, place.clone()));
    }
    Ok(copies)
}

/// Enters a new mount namespace that receives the host's mounts but propagates none back, and
/// attaches the clones in `shared` there.
pub(crate) fn unshare_mounts(shared: Vec<(OwnedFd, PathBuf)>) -> Result<(), ShimError> {
    let enter = || -> io::Result<()> {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS)?;
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
        shared.iter().try_for_each(|(tree, place)| put(tree, place))
    };
    enter().map_err(cannot("create a mount namespace"))
}

/// Checks whether the mount that contains an open file has shared propagation. Returns `None` if it
/// does, and otherwise its mount point. Takes the contents of `/proc/self/mountinfo` and of the
/// file's `fdinfo`.
fn unshared<'a>(mountinfo: &'a str, fdinfo: &str) -> Option<&'a str> {
    let mut lines = fdinfo.lines();
    let id = lines.find_map(|line| line.strip_prefix("mnt_id:"))?.trim();
    let mut mounts = mountinfo.lines().map(|line| line.split(' '));
    let mut fields = mounts.find(|fields| fields.clone().next() == Some(id))?;
    let point = fields.nth(4)?;
    // In mountinfo, optional fields follow the mount options and end at a dash.
    let mut optional = fields.skip(1).take_while(|field| *field != "-");
    (!optional.any(|field| field.starts_with("shared:"))).then_some(point)
}

fn make_dir(path: &Path) -> io::Result<()> {
    match std::fs::create_dir(path) {
        Err(err) if err.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// Clones the mount at `path` as a detached mount, using `open_tree`.
pub(crate) fn copy_of(dir: libc::c_int, path: &CStr, flags: libc::c_int) -> io::Result<OwnedFd> {
    const OPEN_TREE_CLONE: libc::c_int = 1;
    let flags = libc::c_long::from(OPEN_TREE_CLONE | libc::O_CLOEXEC | flags);
    // SAFETY: the path is NUL-terminated and lives through the call.
    let tree = unsafe { libc::syscall(libc::SYS_open_tree, dir, path.as_ptr(), flags) };
    let tree = i32::try_from(tree).unwrap_or(-1);
    if tree < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor was just opened and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(tree) })
}

pub(crate) fn put(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    const MOVE_MOUNT_F_EMPTY_PATH: libc::c_long = 4;
    let target = std::ffi::CString::new(target.as_os_str().as_encoded_bytes())?;
    // SAFETY: both paths are NUL-terminated and live through the call.
    let moved = unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_FDCWD,
            target.as_ptr(),
            MOVE_MOUNT_F_EMPTY_PATH,
        )
    };
    match moved {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::stat::{SFlag, makedev, mknod};

    use super::*;

    #[test]
    fn a_mount_that_is_not_shared_is_named() {
        let table = "36 35 98:0 / / rw,noatime master:1 - ext4 /dev/root rw\n\
                     40 36 0:5 / /srv rw shared:7 master:2 - tmpfs tmpfs rw\n";
        let of = |id| unshared(table, &format!("pos:\t0\nflags:\t012\nmnt_id:\t{id}\n"));
        assert_eq!((of(36), of(40)), (Some("/"), None));
    }

    #[test]
    #[ignore = "needs root"]
    fn a_device_at_etc_passwd_is_not_opened() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("etc")).unwrap();
        // This device number has no driver, so opening it would fail.
        let (device, mode) = (makedev(241, 77), Mode::S_IRUSR);
        mknod(&dir.path().join("etc/passwd"), SFlag::S_IFCHR, mode, device).unwrap();
        let root = resolve_user(dir.path(), &UserSpec::default()).unwrap();
        assert_eq!((root.uid, root.home.as_str()), (0, "/"));
    }
}
