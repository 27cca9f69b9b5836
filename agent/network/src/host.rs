//! Low-level access to kernel networking: netlink, nftables, namespaces, sockets and sysctls.

mod backoff;
pub mod changes;
pub(crate) mod connections;
pub(crate) mod family;
pub(crate) mod firewall;
pub(crate) mod iptables_legacy;
pub(crate) mod liveness;
pub(crate) mod marks;
pub(crate) mod netlink;
pub(crate) mod netns;
pub(crate) mod nft;
mod packets;
pub(crate) mod ping;
pub mod port_probe;
pub mod ports;
pub(crate) mod reset;
pub(crate) mod route;
pub(crate) mod settings;
pub(crate) mod sockets;
pub mod subnets;
pub(crate) mod version;
pub(crate) mod watcher;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nft::Nft;
use route::Route;

/// Handles to the host's network namespace.
#[derive(Debug)]
pub struct Host {
    /// The namespace file; `None` = the namespace of this process.
    pub netns: Option<File>,
    /// The rtnetlink socket.
    pub route: Route,
    /// The nftables socket.
    pub nft: Nft,
}

impl Host {
    /// Opens netlink sockets in the namespace.
    pub fn open(netns: Option<File>) -> io::Result<Self> {
        let (route, nft) = netns::run_in(netns.as_ref().map(AsFd::as_fd), || {
            Ok((Route::open()?, Nft::open()?))
        })?;
        Ok(Self { netns, route, nft })
    }

    /// Returns the namespace's descriptor; `None` = the namespace of this process.
    pub fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.netns.as_ref().map(AsFd::as_fd)
    }

    /// Returns an owned descriptor of the namespace, for creating interfaces in it.
    pub fn descriptor(&self) -> io::Result<OwnedFd> {
        match &self.netns {
            Some(netns) => Ok(netns.try_clone()?.into()),
            None => Ok(File::open("/proc/self/ns/net")?.into()),
        }
    }

    /// Runs the closure `inside` in the host's network namespace.
    pub fn run<T: Send>(&self, inside: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        netns::run_in(self.fd(), inside)
    }
}
