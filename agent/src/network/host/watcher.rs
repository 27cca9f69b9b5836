//! Notices that somebody has changed the host's links, addresses, routes, settings, packet rules or mounts.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::netlink::Socket;
use super::netns;

/// `RTNLGRP_LINK`, `_IPV4_IFADDR`, `_IPV4_ROUTE`, `_IPV4_RULE`, `_IPV6_IFADDR`, `_IPV4_NETCONF`, `_IPV6_NETCONF`
const ROUTING: [u32; 7] = [1, 5, 7, 8, 9, 24, 25];
/// `NFNLGRP_NFTABLES`
const PACKET_RULES: [u32; 1] = [7];

/// Listens to the kernel.
#[derive(Debug)]
pub struct HostWatcher {
    routing: AsyncFd<Socket>,
    packet_rules: AsyncFd<Socket>,
    mounts: AsyncFd<File>,
}

impl HostWatcher {
    /// Listens from now on, in that namespace (`None` = where this process is). Call it inside a tokio runtime.
    pub fn open(netns: Option<BorrowedFd<'_>>) -> io::Result<Self> {
        let (routing, packet_rules) = netns::run_in(netns, || {
            Ok((
                Socket::listen(libc::NETLINK_ROUTE, &ROUTING)?,
                Socket::listen(libc::NETLINK_NETFILTER, &PACKET_RULES)?,
            ))
        })?;
        Ok(Self {
            routing: register(routing, Interest::READABLE)?,
            packet_rules: register(packet_rules, Interest::READABLE)?,
            mounts: register(File::open("/proc/self/mountinfo")?, Interest::PRIORITY)?,
        })
    }

    /// Returns when something has changed since the last call.
    pub async fn changed(&self) -> io::Result<()> {
        tokio::select! {
            news = drain(&self.routing) => news,
            news = drain(&self.packet_rules) => news,
            ready = self.mounts.ready(Interest::PRIORITY) => {
                ready?.clear_ready();
                Ok(())
            }
        }
    }
}

/// Waits for readiness of a descriptor.
pub fn register<T: AsRawFd>(inner: T, interest: Interest) -> io::Result<AsyncFd<T>> {
    // SAFETY: sockets, files and owned descriptors keep one open descriptor for as long as they live.
    unsafe { AsyncFd::register_with_interest(inner, interest) }.map_err(Into::into)
}

/// Waits for notifications and throws them away: they wake, what is there decides.
async fn drain(socket: &AsyncFd<Socket>) -> io::Result<()> {
    let mut buffer = [0; 8 << 10];
    let mut ready = socket.readable().await?;
    loop {
        match ready.get_inner().discard(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                ready.clear_ready();
                return Ok(());
            }
            // More than fits into the socket: as good as any news.
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {}
            other => other?,
        }
    }
}
