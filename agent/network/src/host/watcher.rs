//! Wakes the repair loop when the host's interfaces, addresses, routes, sysctls, nftables rules or
//! mounts change.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use rtnetlink::MulticastGroup;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::netlink::Socket;
use super::netns;
use super::route::Monitor;

const ROUTING: [MulticastGroup; 9] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv4Netconf,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv6Rule,
    MulticastGroup::Ipv6Netconf,
];
/// The netlink multicast group for nftables changes (`NFNLGRP_NFTABLES`).
const PACKET_RULES: [u32; 1] = [7];

/// Subscriptions to rtnetlink, nftables and mount table notifications.
#[derive(Debug)]
pub struct HostWatcher {
    routing: Monitor,
    packet_rules: AsyncFd<Socket>,
    mounts: AsyncFd<File>,
}

impl HostWatcher {
    /// Subscribes to changes in `netns` (`None` = this process's namespace). Needs a tokio runtime.
    pub fn open(netns: Option<BorrowedFd<'_>>) -> io::Result<Self> {
        let runtime = tokio::runtime::Handle::current();
        let (routing, packet_rules) = netns::run_in(netns, || {
            let _runtime = runtime.enter();
            Ok((
                Monitor::open(&ROUTING)?,
                Socket::listen(libc::NETLINK_NETFILTER, &PACKET_RULES)?,
            ))
        })?;
        Ok(Self {
            routing,
            packet_rules: register(packet_rules, Interest::READABLE)?,
            mounts: register(File::open("/proc/self/mountinfo")?, Interest::PRIORITY)?,
        })
    }

    /// Returns when something has changed since the last call.
    pub async fn changed(&self) -> io::Result<()> {
        tokio::select! {
            result = self.routing.changed() => result,
            result = drain(&self.packet_rules) => result,
            ready = self.mounts.ready(Interest::PRIORITY) => {
                ready?.clear_ready();
                Ok(())
            }
        }
    }
}

/// Registers a descriptor with the tokio reactor.
pub fn register<T: AsRawFd>(inner: T, interest: Interest) -> io::Result<AsyncFd<T>> {
    // SAFETY: sockets, files and owned descriptors keep one open descriptor for as long as they
    // live.
    unsafe { AsyncFd::register_with_interest(inner, interest) }.map_err(Into::into)
}

/// Waits for notifications and discards them; the caller reads the current state instead.
pub(super) async fn drain(socket: &AsyncFd<Socket>) -> io::Result<()> {
    let mut buffer = [0; 8 << 10];
    let mut ready = socket.readable().await?;
    loop {
        match ready.get_inner().discard(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                ready.clear_ready();
                return Ok(());
            }
            // A queue overflow also means that something changed.
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {}
            other => other?,
        }
    }
}
