//! The host's network namespace, as this process holds it.

pub mod changes;
pub(crate) mod family;
pub(crate) mod firewall;
pub(crate) mod legacy;
pub(crate) mod netlink;
pub(crate) mod netns;
pub(crate) mod nft;
pub(crate) mod ping;
pub(crate) mod ports;
pub(crate) mod route;
pub(crate) mod settings;
pub(crate) mod sockets;
pub(crate) mod watcher;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nft::Nft;
use route::Route;

/// The host's namespace.
#[derive(Debug)]
pub struct Host {
    /// `None`: where this process is.
    pub netns: Option<File>,
    /// Its links.
    pub route: Route,
    /// Its packet rules.
    pub nft: Nft,
}

impl Host {
    /// Opens its sockets.
    pub fn open(netns: Option<File>) -> io::Result<Self> {
        let (route, nft) = netns::run_in(netns.as_ref().map(AsFd::as_fd), || {
            Ok((Route::open()?, Nft::open()?))
        })?;
        Ok(Self { netns, route, nft })
    }

    /// Its descriptor.
    pub fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.netns.as_ref().map(AsFd::as_fd)
    }

    /// Its descriptor, for placing links in it.
    pub fn descriptor(&self) -> io::Result<OwnedFd> {
        match &self.netns {
            Some(netns) => Ok(netns.try_clone()?.into()),
            None => Ok(File::open("/proc/self/ns/net")?.into()),
        }
    }

    /// Runs `inside` in it.
    pub fn run<T: Send>(&self, inside: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        netns::run_in(self.fd(), inside)
    }
}
