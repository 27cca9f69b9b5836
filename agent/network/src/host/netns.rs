//! Network namespaces that are kept alive by a bind mount, and running code inside them.
//!
//! A namespace is entered only by a dedicated thread, which runs one synchronous closure and exits.
//! So no future is ever polled in another namespace, and async worker threads never switch
//! namespaces. No helper process is needed.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns, unshare};

use super::netlink::Socket;
use super::nft::Nft;
use super::route::Route;

/// Runs the closure `inside` on a new thread in `netns` (`None` = this process's namespace).
pub fn run_in<T: Send>(
    netns: Option<BorrowedFd<'_>>,
    inside: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .spawn_scoped(scope, move || {
                if let Some(netns) = netns {
                    setns(netns, CloneFlags::CLONE_NEWNET)?;
                }
                inside()
            })?
            .join()
            .unwrap_or_else(|_| {
                Err(io::Error::other(
                    "a thread running in a network namespace panicked",
                ))
            })
    })
}

/// Opens the network namespace of a process. Returns `None` if that is the namespace of this
/// process, as with host networking.
pub fn own_namespace_of(pid: i32) -> io::Result<Option<File>> {
    let netns = File::open(format!("/proc/{pid}/ns/net"))?;
    let is_shared = netns.metadata()?.ino() == fs::metadata("/proc/self/ns/net")?.ino();
    Ok((!is_shared).then_some(netns))
}

/// Writes a sysctl below `/proc/sys/net` in the calling thread's network namespace.
pub fn sysctl(path: &str, value: &str) -> io::Result<()> {
    fs::write(Path::new("/proc/sys/net").join(path), value)
}

/// Reads a sysctl below `/proc/sys/net` in the calling thread's network namespace.
pub fn read_sysctl(path: &str) -> io::Result<String> {
    let text = fs::read_to_string(Path::new("/proc/sys/net").join(path))?;
    Ok(text.trim().to_owned())
}

/// Enables IPv6 on an interface in the calling thread's namespace. Disables duplicate address
/// detection, so that addresses work at once. Also ignores router advertisements and redirects, so
/// that no container can become the interface's router.
pub fn allow_ipv6(link: &str) -> io::Result<()> {
    for setting in [
        "accept_dad",
        "accept_ra",
        "accept_redirects",
        "disable_ipv6",
    ] {
        let path = format!("ipv6/conf/{link}/{setting}");
        if read_sysctl(&path)? != "0" {
            sysctl(&path, "0")?;
        }
    }
    Ok(())
}

/// Disables IPv6 by default in a new namespace. Ignores errors, which mean the kernel has no IPv6.
pub fn forbid_ipv6() {
    for links in ["all", "default"] {
        let _ = sysctl(&format!("ipv6/conf/{links}/disable_ipv6"), "1");
    }
}

/// An open network namespace with its netlink sockets.
#[derive(Debug)]
pub struct Netns {
    path: PathBuf,
    file: File,
    /// The rtnetlink socket in the namespace.
    pub route: Route,
    /// The nftables socket in the namespace.
    pub nft: Nft,
}

impl Netns {
    /// Creates a namespace, runs `prepare` in it, and bind-mounts it to `path`.
    pub fn create(
        path: &Path,
        prepare: impl FnOnce(&Route) -> io::Result<()> + Send,
    ) -> io::Result<Self> {
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent)?;
        }
        // A crash can leave a file with no namespace mounted on it.
        remove(path)?;
        File::create_new(path)?;
        let made = run_in(None, || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            let route = Route::open()?;
            let nft = Nft::open()?;
            if let Some(loopback) = route.link("lo")? {
                route.set_up(loopback.index)?;
            }
            prepare(&route)?;
            mount(
                Some("/proc/thread-self/ns/net"),
                path,
                None::<&str>,
                MsFlags::MS_BIND,
                None::<&str>,
            )?;
            Ok((route, nft))
        });
        let opened = made.and_then(|(route, nft)| {
            Ok(Self {
                path: path.to_owned(),
                file: File::open(path)?,
                route,
                nft,
            })
        });
        if opened.is_err() {
            let _ = remove(path);
        }
        opened
    }

    /// Opens an existing namespace; `None` if the file is missing or is not a namespace.
    pub fn open(path: &Path) -> io::Result<Option<Self>> {
        let file = match File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        match run_in(Some(file.as_fd()), || Ok((Route::open()?, Nft::open()?))) {
            Ok((route, nft)) => Ok(Some(Self {
                path: path.to_owned(),
                file,
                route,
                nft,
            })),
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Enables IPv6 on these interfaces; it is disabled by default in our namespaces.
    pub fn allow_ipv6(&self, links: &[&str]) -> io::Result<()> {
        run_in(Some(self.fd()), || {
            links.iter().try_for_each(|link| allow_ipv6(link))
        })
    }

    /// Returns the namespace's descriptor.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Restores the bind mount if it was unmounted or removed. Returns true if it was missing.
    pub fn restore_mount(&self) -> io::Result<bool> {
        let own = self.file.metadata()?;
        if let Ok(there) = fs::metadata(&self.path)
            && (there.dev(), there.ino()) == (own.dev(), own.ino())
        {
            return Ok(false);
        }
        remove(&self.path)?;
        if let Some(parent) = self.path.parent() {
            fs::create_dir_all(parent)?;
        }
        File::create_new(&self.path)?;
        let own = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        mount(
            Some(own.as_str()),
            &self.path,
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        )?;
        Ok(true)
    }

    /// Deletes the interfaces of a group, with their peers.
    pub fn remove_links(&self, group: u32) -> io::Result<()> {
        if let Err(error) = self.begin_removal(group) {
            tracing::debug!(%error, "cannot delete interfaces in the background");
        }
        // This waits for the kernel's lock, and so until the interfaces are gone.
        self.route.remove_group(group)
    }

    /// Starts the deletion on another thread, and returns once the kernel works on it.
    ///
    /// After the interfaces are gone, the kernel makes the caller wait tens of milliseconds until it
    /// can free their memory.
    fn begin_removal(&self, group: u32) -> io::Result<()> {
        let (route, changes) = run_in(Some(self.fd()), || {
            Ok((
                Route::open()?,
                Socket::listen(libc::NETLINK_ROUTE, &[libc::RTNLGRP_LINK])?,
            ))
        })?;
        let (ended, running) = io::pipe()?;
        std::thread::Builder::new().spawn(move || drop((route.remove_group(group), running)))?;
        let mut either =
            [changes.as_fd(), ended.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        Ok(poll(&mut either, PollTimeout::NONE).map(drop)?)
    }

    /// Deletes the namespace's interfaces, then its mount. A process may keep the namespace alive.
    pub fn destroy(self) -> io::Result<()> {
        for link in self.route.links()? {
            if link.name != "lo" {
                self.route.remove_link(&link.name)?;
            }
        }
        remove(&self.path)
    }

    /// Returns the path of the bind mount.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Unmounts and deletes a namespace file. Succeeds if it is already gone.
pub fn remove(path: &Path) -> io::Result<()> {
    match umount2(path, MntFlags::MNT_DETACH) {
        Ok(()) | Err(nix::errno::Errno::EINVAL | nix::errno::Errno::ENOENT) => {}
        Err(error) => return Err(error.into()),
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
