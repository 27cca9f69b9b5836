//! The final setup steps for a process that enters a container. This module performs them instead
//! of libcontainer.
//!
//! The steps run as root in a single-threaded process, inside the container's namespaces and root
//! file system. Each error message includes the path and the cause.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use libcontainer::capabilities;
use libcontainer::syscall::syscall::create_syscall;
use nix::fcntl::OFlag;
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{SFlag, fstat, makedev};
use nix::unistd::{Gid, Uid, fchown};
use oci_spec::runtime::{LinuxCapabilities, Mount, Spec};
use serde::{Deserialize, Serialize};

use super::error::{ShimError, cannot, cannot_at, syscall_cannot, syscall_cannot_at};
use crate::spec::seccomp;
use crate::spec::user::Credentials;

/// The settings that this module applies instead of libcontainer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DeferredSetup {
    /// The capabilities that the container's processes keep after setup, which needs additional
    /// ones.
    pub capabilities: LinuxCapabilities,
    /// The working directory.
    pub dir: PathBuf,
    /// Whether the root file system is read-only.
    pub read_only: bool,
}

/// The user, working directory and restrictions of a process that enters a container.
#[derive(Clone)]
pub(crate) struct Entry {
    pub identity: Credentials,
    pub dir: PathBuf,
    /// A compiled seccomp filter.
    pub filter: Vec<u8>,
    pub capabilities: LinuxCapabilities,
}

impl Entry {
    /// Changes to the working directory while still root, because the container's user may lack
    /// permission to reach it. Creates the directory if it is missing and `make` is set.
    pub fn enter_dir(&self, make: bool) -> io::Result<()> {
        enter_dir(&self.dir, make)
    }

    /// Makes the container's user the owner of the standard streams, loads the seccomp filter,
    /// switches to that user and drops capabilities. `entered` is the result of
    /// [`Self::enter_dir`]; if that failed, entering the working directory is retried as the user.
    pub fn confine(&self, entered: io::Result<()>) -> Result<(), ShimError> {
        give_streams(&self.identity)?;
        seccomp::load(&self.filter)?;
        become_user(&self.identity)?;
        // Retry as the user: some network file systems give root less access than other users.
        if entered.is_err() && enter_dir(&self.dir, false).is_err() {
            entered.map_err(cannot_at("enter working directory", &self.dir))?;
        }
        let syscall = create_syscall();
        capabilities::reset_effective(syscall.as_ref())
            .and_then(|()| capabilities::drop_privileges(&self.capabilities, syscall.as_ref()))
            .map_err(ShimError::DropCapabilities)
    }
}

/// Changes to `dir`, creating it if `make` is set, and checks that it is inside the container.
fn enter_dir(dir: &Path, make: bool) -> io::Result<()> {
    match std::env::set_current_dir(dir) {
        Err(err) if make && err.kind() == io::ErrorKind::NotFound => {
            make_dir(dir, 40)?;
            std::env::set_current_dir(dir)?;
        }
        other => other?,
    }
    // Reject a directory outside the container: a path such as /proc/self/fd/7 can lead to a host
    // directory that this process has open.
    match std::env::current_dir() {
        Ok(path) if path.is_absolute() => Ok(()),
        _ => {
            std::env::set_current_dir("/")?;
            Err(io::Error::other("the directory is outside the container"))
        }
    }
}

/// Creates a directory and its parents, including the targets of dangling symlinks.
fn make_dir(dir: &Path, links: u32) -> io::Result<()> {
    let make = || DirBuilder::new().mode(0o755).create(dir);
    let above = dir.parent().unwrap_or(Path::new("/"));
    match make() {
        Err(err) if err.kind() == io::ErrorKind::NotFound && dir != above => {
            make_dir(above, links)?;
            make()
        }
        Err(err) if err.kind() == io::ErrorKind::AlreadyExists => {
            if dir.is_dir() {
                return Ok(());
            }
            match (fs::read_link(dir), links.checked_sub(1)) {
                (Ok(target), Some(links)) => make_dir(&above.join(target), links),
                (Ok(_), None) => Err(io::Error::from_raw_os_error(libc::ELOOP)),
                (Err(_), _) => Err(io::Error::from_raw_os_error(libc::ENOTDIR)),
            }
        }
        other => other,
    }
}

/// Lets the container's user open the standard streams by path (such as /dev/stdout), which web
/// servers do to write their logs.
fn give_streams(identity: &Credentials) -> Result<(), ShimError> {
    let failed = syscall_cannot("set up the standard streams");
    let null = makedev(1, 3);
    for number in 0..3 {
        // SAFETY: the standard streams stay open through this function.
        let stream = unsafe { BorrowedFd::borrow_raw(number) };
        let Ok(stat) = fstat(stream) else {
            continue;
        };
        let is_device = stat.st_mode & SFlag::S_IFMT.bits() == SFlag::S_IFCHR.bits();
        if is_device && stat.st_rdev == null {
            // Replace the host's /dev/null with the container's, opened read-write.
            let own = File::options().read(true).write(true).open("/dev/null");
            let own = match own {
                Ok(own) => OwnedFd::from(own),
                // A directory bind-mounted at /dev may have no `null`. For standard input, use a
                // pipe without a writer instead, which also returns EOF.
                Err(_) if number == 0 => nix::unistd::pipe2(OFlag::O_CLOEXEC).map_err(failed)?.0,
                Err(err) => return Err(cannot("open /dev/null")(err)),
            };
            // SAFETY: replaces a standard stream, which no `OwnedFd` owns.
            unsafe { libc::dup2(own.as_raw_fd(), number) };
        } else if stat.st_uid != identity.uid {
            match fchown(stream, Some(Uid::from_raw(identity.uid)), None) {
                // Ignore the errors from sockets and from file systems that do not support owners.
                Ok(()) | Err(nix::Error::EINVAL | nix::Error::EPERM | nix::Error::EROFS) => {}
                Err(err) => return Err(failed(err)),
            }
        }
    }
    Ok(())
}

/// Switches to the user and groups of `identity`, keeping the current capabilities.
fn become_user(identity: &Credentials) -> Result<(), ShimError> {
    let groups = identity.groups.iter().copied().map(Gid::from_raw);
    let groups: Vec<Gid> = groups.collect();
    let (uid, gid) = (Uid::from_raw(identity.uid), Gid::from_raw(identity.gid));
    nix::sys::prctl::set_keepcaps(true).map_err(syscall_cannot("keep capabilities"))?;
    nix::unistd::setgroups(&groups).map_err(syscall_cannot("set supplementary groups"))?;
    nix::unistd::setresgid(gid, gid, gid).map_err(syscall_cannot("set the group ID"))?;
    nix::unistd::setresuid(uid, uid, uid).map_err(syscall_cannot("set the user ID"))?;
    nix::sys::prctl::set_keepcaps(false).map_err(syscall_cannot("keep capabilities"))
}

/// Adjusts the mounts that libcontainer has created. If `read_only` is set, the last step remounts
/// the root read-only, so no files can be created in it afterwards.
pub(crate) fn finish_mounts(spec: &Spec, read_only: bool) -> Result<(), ShimError> {
    let mounts = spec.mounts().as_deref().unwrap_or_default();
    let table =
        fs::read_to_string("/proc/self/mountinfo").map_err(cannot("read /proc/self/mountinfo"))?;
    let locked = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    for point in own_cgroup_mounts(&table, mounts) {
        // Use a bind remount, which changes only this mount point. A plain remount would make the
        // cgroup hierarchy read-only for the host too.
        change(&point, locked | MsFlags::MS_REMOUNT | MsFlags::MS_BIND)
            .map_err(|err| failed(&point, err))?;
    }
    for mount in mounts {
        let options = mount.options().as_deref().unwrap_or_default();
        let has = |option: &str| options.iter().any(|other| other == option);
        if mount.typ().as_deref() == Some("sysfs") && has("ro") {
            change(mount.destination(), locked | MsFlags::MS_REMOUNT)
                .map_err(|err| failed(mount.destination(), err))?;
        }
    }
    if read_only {
        let flags = MsFlags::MS_RDONLY | MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
        change(Path::new("/"), flags).map_err(|err| failed(Path::new("/"), err))?;
    }
    Ok(())
}

fn change(point: &Path, flags: MsFlags) -> nix::Result<()> {
    let none = None::<&str>;
    mount(none, point, none, flags, none)
}

fn failed(point: &Path, err: nix::Error) -> ShimError {
    syscall_cannot_at("change the mount at", point)(err)
}

/// Returns the container's default cgroup mounts from `mountinfo`, excluding those that the user
/// bind-mounts.
fn own_cgroup_mounts(mountinfo: &str, mounts: &[Mount]) -> Vec<PathBuf> {
    let is_group = |mount: &&Mount| mount.typ().as_deref() == Some("cgroup");
    let Some(own) = mounts.iter().find(is_group) else {
        return Vec::new();
    };
    let options = own.options().as_deref().unwrap_or_default();
    if options.iter().any(|option| option == "rw") {
        // A privileged container keeps its cgroup mounts writable.
        return Vec::new();
    }
    let own = own.destination();
    let points = mountinfo.lines().filter_map(|line| line.split(' ').nth(4));
    let inside = points.map(PathBuf::from).filter(|at| at.starts_with(own));
    let others = || mounts.iter().filter(|mount| !is_group(mount));
    let bound = |at: &PathBuf| {
        others().any(|other| {
            other.destination().starts_with(own) && at.starts_with(other.destination())
        })
    };
    inside.filter(|at| !bound(at)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_cgroup_mounts_are_distinguished_from_bind_mounts() {
        let table = "263 259 0:51 / /sys ro - sysfs sysfs rw\n\
                     264 263 0:52 / /sys/fs/cgroup rw - tmpfs tmpfs rw\n\
                     265 264 0:30 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                     266 264 0:31 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd\n";
        let mount = |kind: &str, at: &str| -> Mount {
            serde_json::from_value(serde_json::json!({ "destination": at, "type": kind })).unwrap()
        };
        let own = |mounts: &[Mount]| own_cgroup_mounts(table, mounts);
        let paths = |paths: &[&str]| paths.iter().map(PathBuf::from).collect::<Vec<_>>();
        let mut mounts = vec![mount("sysfs", "/sys"), mount("cgroup", "/sys/fs/cgroup")];
        let all = [
            "/sys/fs/cgroup",
            "/sys/fs/cgroup/cpu",
            "/sys/fs/cgroup/systemd",
        ];
        assert_eq!(own(&mounts), paths(&all));
        mounts.push(mount("bind", "/sys/fs/cgroup/systemd"));
        assert_eq!(own(&mounts), paths(&all[..2]));
        let replaced = [mount("sysfs", "/sys"), mount("bind", "/sys/fs/cgroup")];
        assert_eq!(own(&replaced), paths(&[]));
    }

    #[test]
    fn a_directory_is_created_through_dangling_symlinks() {
        let temp = tempfile::tempdir().unwrap();
        let at = |name: &str| temp.path().join(name);
        std::os::unix::fs::symlink("real/deep", at("link")).unwrap();
        make_dir(&at("link/a/b"), 40).unwrap();
        assert!(at("real/deep/a/b").is_dir());
        make_dir(&at("link/a/b"), 40).unwrap();
        std::os::unix::fs::symlink("round", at("round")).unwrap();
        let err = make_dir(&at("round/a"), 40).unwrap_err();
        assert_eq!(err.raw_os_error(), Some(libc::ELOOP));
        fs::write(at("file"), "").unwrap();
        let err = make_dir(&at("file"), 40).unwrap_err();
        assert_eq!(err.raw_os_error(), Some(libc::ENOTDIR));
    }
}
