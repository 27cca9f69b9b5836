//! Updates the containers that bind one of `swarmd`'s sockets after the socket was replaced.
//!
//! A bind mount refers to a file, not to its path, and a new listener needs a new file. The stale
//! mounts are found in each container's mount table, so it does not matter which version created the
//! container or under which path it named the socket.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use swarm_sys::mount_table::{self, MountEntry};
use swarm_sys::owner::Owner;

use super::OciRuntime;
use crate::shim::rootfs::{copy_of, put};

/// A socket's path on the host, and its place within its file system.
#[derive(Debug, PartialEq, Eq)]
struct Socket {
    path: PathBuf,
    device: String,
    root: PathBuf,
}

impl Socket {
    /// Locates the canonical `path` among the host's `mounts`.
    fn locate(path: PathBuf, mounts: &[MountEntry]) -> Option<Self> {
        let mount = mount_table::containing(mounts, &path)?;
        Some(Self {
            root: mount.root.join(path.strip_prefix(&mount.point).ok()?),
            device: mount.device.clone(),
            path,
        })
    }

    /// Whether `mount` is of an earlier file at this socket's place.
    fn replaces(&self, mount: &MountEntry) -> bool {
        mount.is_deleted && mount.device == self.device && mount.root == self.root
    }
}

impl OciRuntime {
    /// Mounts the current `sockets` in every container that has an earlier one mounted. Blocks.
    ///
    /// # Errors
    /// Fails if the sockets or the containers cannot be listed. A failure in one container is logged.
    pub fn rebind_sockets(&self, sockets: &[PathBuf]) -> io::Result<()> {
        let mounts: Vec<_> = mount_table::parse(&fs::read("/proc/self/mountinfo")?).collect();
        let mut located = Vec::new();
        for path in sockets {
            located.extend(Socket::locate(path.canonicalize()?, &mounts));
        }
        let located = &located;
        // Each container gets a thread, so that a hung mount in one does not delay the others.
        std::thread::scope(|scope| {
            for entry in fs::read_dir(&self.config.run)? {
                let id = entry?.file_name().to_string_lossy().into_owned();
                let Some(init) = self.init(&Owner::Task(id.as_str().into())) else {
                    continue;
                };
                std::thread::Builder::new().spawn_scoped(scope, move || {
                    if let Err(error) = rebind(init.pid, located)
                        && init.is_alive()
                    {
                        tracing::warn!(container = id, %error, "cannot mount swarmd's new socket in the container; restart the container");
                    }
                })?;
            }
            Ok(())
        })
    }
}

/// Replaces the stale mounts of `sockets` in the mount namespace of process `pid`.
fn rebind(pid: i32, sockets: &[Socket]) -> io::Result<()> {
    for stale in mount_table::parse(&fs::read(format!("/proc/{pid}/mountinfo"))?) {
        if let Some(socket) = sockets.iter().find(|socket| socket.replaces(&stale)) {
            let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
            // Entering the namespace changes the thread's root directory, so use a new thread.
            let swap = || replace(&namespace, &stale, &socket.path);
            std::thread::scope(|scope| {
                let thread = std::thread::Builder::new().spawn_scoped(scope, swap)?;
                thread.join().expect("replacing a mount does not panic")
            })?;
        }
    }
    Ok(())
}

fn replace(namespace: &File, stale: &MountEntry, socket: &Path) -> io::Result<()> {
    let socket = CString::new(socket.as_os_str().as_bytes())?;
    let socket = copy_of(libc::AT_FDCWD, &socket, 0)?;
    unshare(CloneFlags::CLONE_FS)?;
    setns(namespace, CloneFlags::CLONE_NEWNS)?;
    // The kernel mounts nothing on top of a deleted file.
    let detach = MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW;
    umount2(&stale.point, detach)?;
    put(&socket, &stale.point)?;
    let set = |flags| {
        mount(
            None::<&str>,
            &stale.point,
            None::<&str>,
            flags,
            None::<&str>,
        )
    };
    set(MsFlags::MS_PRIVATE)?;
    if stale.is_read_only {
        set(MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_deleted_file_at_the_place_of_the_socket_is_replaced() {
        let host = b"1 0 8:1 / / rw\n2 1 0:25 / /run rw\n3 2 8:1 /srv/run /run/swarm rw\n";
        let host: Vec<_> = mount_table::parse(host).collect();
        let socket = Socket::locate("/run/swarm/docker.sock".into(), &host).unwrap();
        let container = b"4 0 8:1 /srv/run/docker.sock//deleted /stale ro
5 0 8:1 /srv/run/docker.sock /current ro
6 0 0:25 /docker.sock//deleted /docker ro
7 0 8:2 /srv/run/docker.sock//deleted /other-disk ro";
        let stale = mount_table::parse(container).filter(|mount| socket.replaces(mount));
        let points: Vec<_> = stale.map(|mount| mount.point).collect();
        assert_eq!(points, [Path::new("/stale")]);
    }
}
