//! Access to a container's file system as the container sees it, volumes included, whether or not
//! the container is running.
//!
//! For a stopped container, the file system is mounted only for the duration of the access, in a
//! mount namespace private to one thread. Paths are resolved inside the root (see [`tree`]).
//! File access blocks.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use nix::fcntl::{OFlag, readlinkat};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::FileStat;
use swarm_sys::tree;

use crate::shim::mount_points;
use crate::shim::record::{ShimConfig, names};
use crate::shim::rootfs::mount_root;
use crate::spec::parts::{self, MountExt, SpecExt};
use crate::standalone::PathStat;

/// The method of accessing a container's file system, which depends on the container's state.
#[derive(Clone, Debug)]
pub(crate) enum View {
    /// A running container, identified by the PID of its init process.
    Running(i32),
    /// A stopped container, described by its shim configuration and its directory.
    Stopped(Box<ShimConfig>, PathBuf),
    /// A stopped container without its volumes and bind mounts, read-only.
    Bare(Box<ShimConfig>, PathBuf),
}

impl View {
    /// Calls `work` with the container's root directory, on a dedicated thread.
    ///
    /// # Errors
    /// Fails if the file system cannot be mounted or `work` fails.
    pub async fn with_root<T: Send + 'static>(
        self,
        work: impl FnOnce(&OwnedFd) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = tokio::sync::oneshot::channel();
        std::thread::Builder::new()
            .name("container-files".to_owned())
            .spawn(move || {
                let outcome = self.open().and_then(|root| work(&root));
                // Ignore a send error, because the caller may have been cancelled.
                let _ = sender.send(outcome);
            })?;
        let gone = |_| io::Error::other("the thread that accesses the container's files panicked");
        result.await.map_err(gone)?
    }

    fn open(&self) -> io::Result<OwnedFd> {
        let path = match self {
            Self::Running(pid) => PathBuf::from(format!("/proc/{pid}/root")),
            Self::Stopped(config, dir) | Self::Bare(config, dir) => {
                unshare(CloneFlags::CLONE_NEWNS)?;
                let none = None::<&str>;
                mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
                if let Self::Stopped(..) = self {
                    mount_root(config, dir, MsFlags::empty()).map_err(io::Error::other)?;
                    mount_volumes(dir)?;
                } else {
                    // Unmounting a writable overlay would sync the whole file system below it.
                    mount_root(config, dir, MsFlags::MS_RDONLY).map_err(io::Error::other)?;
                }
                dir.join(names::ROOTFS)
            }
        };
        // Append a slash, so that `/proc/PID/root` resolves to the directory that it links to.
        let path = path.join("");
        File::open(&path).map(Into::into).map_err(|err| {
            io::Error::new(
                err.kind(),
                format!("cannot open the container's root directory: {err}"),
            )
        })
    }
}

/// Applies the container's bind mounts and volumes to its root file system.
fn mount_volumes(dir: &Path) -> io::Result<()> {
    let mut spec = parts::read(dir).map_err(io::Error::other)?;
    let mounts = spec.edit_mounts();
    mounts.retain(|mount| {
        let source = mount.source_path();
        // Of the mounts that the runtime adds, keep only those in `/etc`, such as `/etc/hosts`.
        // Skip secrets, which exist only while the container runs.
        let is_seen =
            !source.starts_with(dir) || mount.destination().parent() == Some(Path::new("/etc"));
        mount.kind() == "bind" && is_seen && source.is_absolute() && source.exists()
    });
    let root = dir.join(names::ROOTFS);
    for wanted in mounts {
        // Create each mount point just before mounting, because it may lie inside an earlier mount.
        mount_points::prepare(&root, dir, std::slice::from_mut(wanted))
            .map_err(io::Error::other)?;
        let target = wanted.destination();
        let place = tree::open(&File::open(&root)?, target, OFlag::O_PATH)?;
        let place = format!("/proc/self/fd/{}", place.as_raw_fd());
        let (source, none) = (wanted.source().as_deref(), None::<&str>);
        let bind = MsFlags::MS_BIND | MsFlags::MS_REC;
        mount(source, place.as_str(), none, bind, none)?;
        if wanted.has_option("ro") || wanted.has_option("rro") {
            let again = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
            let place = tree::open(&File::open(&root)?, target, OFlag::O_PATH)?;
            let place = format!("/proc/self/fd/{}", place.as_raw_fd());
            mount(none, place.as_str(), none, again, none)?;
        }
    }
    Ok(())
}

/// A file in a container, resolved from a user-supplied path.
#[derive(Debug)]
pub(crate) struct Found {
    /// The path relative to the root, with parent symlinks resolved. The last component may be a
    /// symlink unless the given path ended with a slash.
    pub place: PathBuf,
    /// The file's name in an archive.
    pub name: String,
    pub stat: FileStat,
}

/// Resolves `path`, or returns `None` if it does not exist. "/a/link" is the symlink itself;
/// "/a/link/" and "/a/link/." are its target.
pub(crate) fn find(root: &OwnedFd, path: &str) -> io::Result<Option<Found>> {
    let whole = Path::new("/").join(path.trim_start_matches('/'));
    let through = path.ends_with('/') || path.ends_with("/.") || path == ".";
    let place = match (through, whole.file_name()) {
        (false, Some(name)) => {
            let above = whole.parent().unwrap_or(Path::new("/"));
            tree::resolve(root, above, |_| false)?.join(name)
        }
        _ => tree::resolve(root, &whole, |_| false)?,
    };
    let Some(stat) = tree::lstat(root, &place)? else {
        return Ok(None);
    };
    if through && tree::kind(&stat) != libc::S_IFDIR {
        return Ok(None);
    }
    let name = match path.rsplit('/').find(|part| !part.is_empty()) {
        None => "/".to_owned(),
        Some(name) => name.to_owned(),
    };
    Ok(Some(Found { place, name, stat }))
}

/// Returns the file's metadata in the form that Docker clients expect.
pub(crate) fn describe(root: &OwnedFd, found: &Found) -> io::Result<PathStat> {
    let mut link_target = String::new();
    if tree::kind(&found.stat) == libc::S_IFLNK {
        let (parent, name) = tree::split(&found.place);
        let link = readlinkat(&tree::open_dir(root, parent)?, name)?;
        // Follow a chain of symlinks to its end.
        let end = tree::resolve(root, &parent.join(&link), |_| false)?;
        link_target = Path::new("/").join(end).to_string_lossy().into_owned();
    }
    let seconds = u64::try_from(found.stat.st_mtime).unwrap_or_default();
    let nanos = u32::try_from(found.stat.st_mtime_nsec).unwrap_or_default();
    Ok(PathStat {
        name: found.name.clone(),
        size: found.stat.st_size,
        mode: found.stat.st_mode,
        modified: SystemTime::UNIX_EPOCH + Duration::new(seconds, nanos),
        link_target,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_final_symlink_is_followed_only_with_a_trailing_slash() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("data/sub")).unwrap();
        symlink("/data", dir.path().join("link")).unwrap();
        symlink("../../../etc", dir.path().join("data/out")).unwrap();
        let root = OwnedFd::from(File::open(dir.path()).unwrap());
        let look = |path: &str| {
            let found = find(&root, path).unwrap()?;
            let stat = describe(&root, &found).unwrap();
            Some((
                found.place.to_str()?.to_owned(),
                found.name,
                stat.link_target,
            ))
        };
        let own = |place: &str, name: &str, link: &str| {
            Some((place.to_owned(), name.to_owned(), link.to_owned()))
        };
        assert_eq!(look("/link"), own("link", "link", "/data"));
        assert_eq!(look("/link/"), own("data", "link", ""));
        assert_eq!(look("link/."), own("data", ".", ""));
        assert_eq!(look("/link/sub"), own("data/sub", "sub", ""));
        assert_eq!(look("/data/out"), own("data/out", "out", "/etc"));
        assert_eq!(look("/"), own("", "/", ""));
        // The host's `/etc/passwd` must not be visible.
        assert_eq!(look("/data/out/passwd"), None);
        assert_eq!(look("/none"), None);
    }
}
