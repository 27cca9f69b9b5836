//! The last steps of a process on its way into a container, which libcontainer leaves to us.
//!
//! They run as root, in the container's namespaces and its root file system, in a process with one thread.
//! Each failure is a sentence with path and cause.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use libcontainer::capabilities;
use libcontainer::oci_spec::runtime::{LinuxCapabilities, Mount, Spec};
use libcontainer::syscall::syscall::create_syscall;
use nix::fcntl::OFlag;
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{SFlag, fstat, makedev};
use nix::unistd::{Gid, Uid, fchown};
use serde::{Deserialize, Serialize};

use crate::runtime::spec::seccomp;
use crate::runtime::spec::user::Credentials;

/// What libcontainer is not told, since it is done here.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Aside {
    /// Those that the container's processes keep. Until then they have more.
    pub capabilities: LinuxCapabilities,
    /// The working directory.
    pub dir: PathBuf,
    /// Whether the root file system is read-only.
    pub read_only: bool,
}

/// What a process becomes and what it gives up.
#[derive(Clone)]
pub(crate) struct Entry {
    pub identity: Credentials,
    pub dir: PathBuf,
    /// A compiled seccomp filter.
    pub filter: Vec<u8>,
    pub capabilities: LinuxCapabilities,
}

impl Entry {
    /// Goes to the working directory, as root: a user may work where he could not go himself.
    /// `make`: it is made if it is missing.
    pub fn enter_dir(&self, make: bool) -> io::Result<()> {
        enter_dir(&self.dir, make)
    }

    /// Becomes the container's user, who may use the standard streams, and gives up what it does not keep.
    /// `entered` is how [`Self::enter_dir`] went.
    pub fn confine(&self, entered: io::Result<()>) -> Result<(), String> {
        give_streams(&self.identity)?;
        seccomp::load(&self.filter)?;
        become_user(&self.identity)?;
        // Some network file systems let root do less than others.
        if entered.is_err() && enter_dir(&self.dir, false).is_err() {
            entered.map_err(|err| format!("working directory {}: {err}", self.dir.display()))?;
        }
        let syscall = create_syscall();
        capabilities::reset_effective(syscall.as_ref())
            .and_then(|()| capabilities::drop_privileges(&self.capabilities, syscall.as_ref()))
            .map_err(|err| format!("drop capabilities: {err}"))
    }
}

/// Enters a directory, which may be made, and makes sure that it is one of the container's.
fn enter_dir(dir: &Path, make: bool) -> io::Result<()> {
    match std::env::set_current_dir(dir) {
        Err(err) if make && err.kind() == io::ErrorKind::NotFound => {
            make_dir(dir, 40)?;
            std::env::set_current_dir(dir)?;
        }
        other => other?,
    }
    // A path like /proc/self/fd/7 may lead to a directory of the host that is open in this process.
    match std::env::current_dir() {
        Ok(path) if path.is_absolute() => Ok(()),
        _ => {
            std::env::set_current_dir("/")?;
            Err(io::Error::other("it is outside of the container"))
        }
    }
}

/// Makes a directory and those above it, also where a symbolic link leads nowhere yet.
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

/// Lets the user open the standard streams by their names (/dev/stdout), as web servers do for their logs.
fn give_streams(identity: &Credentials) -> Result<(), String> {
    let failed = |err: nix::Error| format!("set up the standard streams: {err}");
    let null = makedev(1, 3);
    for number in 0..3 {
        // SAFETY: the standard streams stay open through this function.
        let stream = unsafe { BorrowedFd::borrow_raw(number) };
        let Ok(stat) = fstat(stream) else {
            continue;
        };
        let is_device = stat.st_mode & SFlag::S_IFMT.bits() == SFlag::S_IFCHR.bits();
        if is_device && stat.st_rdev == null {
            // The container's own device, open for both directions whatever the outer one was.
            let own = File::options().read(true).write(true).open("/dev/null");
            let own = match own {
                Ok(own) => OwnedFd::from(own),
                // A directory that is bound at /dev may have none. A closed pipe reads the same.
                Err(_) if number == 0 => nix::unistd::pipe2(OFlag::O_CLOEXEC).map_err(failed)?.0,
                Err(err) => return Err(format!("open /dev/null: {err}")),
            };
            // SAFETY: replaces a standard stream, which nobody owns as a descriptor.
            unsafe { libc::dup2(own.as_raw_fd(), number) };
        } else if stat.st_uid != identity.uid {
            match fchown(stream, Some(Uid::from_raw(identity.uid)), None) {
                // A socket or a file system without owners.
                Ok(()) | Err(nix::Error::EINVAL | nix::Error::EPERM | nix::Error::EROFS) => {}
                Err(err) => return Err(failed(err)),
            }
        }
    }
    Ok(())
}

/// Becomes this user, with the capabilities that the process has.
fn become_user(identity: &Credentials) -> Result<(), String> {
    let step = |what: &str, err: nix::Error| format!("{what}: {err}");
    let groups = identity.groups.iter().copied().map(Gid::from_raw);
    let groups: Vec<Gid> = groups.collect();
    let (uid, gid) = (Uid::from_raw(identity.uid), Gid::from_raw(identity.gid));
    nix::sys::prctl::set_keepcaps(true).map_err(|err| step("keep capabilities", err))?;
    nix::unistd::setgroups(&groups).map_err(|err| step("set groups", err))?;
    nix::unistd::setresgid(gid, gid, gid).map_err(|err| step("set group", err))?;
    nix::unistd::setresuid(uid, uid, uid).map_err(|err| step("set user", err))?;
    nix::sys::prctl::set_keepcaps(false).map_err(|err| step("keep capabilities", err))
}

/// Completes the mounts that libcontainer has made. Nothing can be made in a root that is `read_only` afterwards.
pub(crate) fn finish_mounts(spec: &Spec, read_only: bool) -> Result<(), String> {
    let mounts = spec.mounts().as_deref().unwrap_or_default();
    let table = fs::read_to_string("/proc/self/mountinfo")
        .map_err(|err| format!("read /proc/self/mountinfo: {err}"))?;
    let locked = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    for point in own_cgroup_mounts(&table, mounts) {
        // Of this mount only: the hierarchy is the host's as well.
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
        // libcontainer leaves them dependent on the host's.
        for (option, all) in [("rprivate", MsFlags::MS_REC), ("private", MsFlags::empty())] {
            if !has(option) {
                continue;
            }
            match change(mount.destination(), MsFlags::MS_PRIVATE | all) {
                // Another mount hides it.
                Ok(()) | Err(nix::Error::ENOENT | nix::Error::EINVAL) => {}
                Err(err) => return Err(failed(mount.destination(), err)),
            }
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

fn failed(point: &Path, err: nix::Error) -> String {
    format!("change the mount at {}: {}", point.display(), err.desc())
}

/// The control groups that every container sees, in the table of its mounts: not those that the task binds.
fn own_cgroup_mounts(mountinfo: &str, mounts: &[Mount]) -> Vec<PathBuf> {
    let is_group = |mount: &&Mount| mount.typ().as_deref() == Some("cgroup");
    let Some(own) = mounts.iter().find(is_group) else {
        return Vec::new();
    };
    let options = own.options().as_deref().unwrap_or_default();
    if options.iter().any(|option| option == "rw") {
        // A privileged container's.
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
    fn the_containers_own_control_groups_are_told_from_bound_ones() {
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
    fn a_directory_is_made_where_links_lead() {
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
