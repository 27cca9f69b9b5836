//! Receives rtnetlink change notifications (`ip monitor`).
//!
//! A notification only wakes the subscriber, which then reads the current state. So a receive queue
//! overflow loses nothing: it is reported as one more change.

use std::io;

use rtnetlink::MulticastGroup;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::host::netlink::Socket;
use crate::host::watcher::{drain, register};

/// A subscription to rtnetlink multicast groups, in the namespace where it was opened.
#[derive(Debug)]
pub struct Monitor(AsyncFd<Socket>);

impl Monitor {
    /// Subscribes in the calling thread's namespace. Must be called inside a tokio runtime.
    pub fn open(groups: &[MulticastGroup]) -> io::Result<Self> {
        let groups: Vec<_> = groups.iter().map(|group| *group as u32).collect();
        let socket = Socket::listen(libc::NETLINK_ROUTE, &groups)?;
        register(socket, Interest::READABLE).map(Self)
    }

    /// Waits for a notification, and discards all that are queued. Cancel-safe.
    pub async fn changed(&self) -> io::Result<()> {
        drain(&self.0).await
    }

    /// Shrinks the receive queue to the kernel's minimum.
    #[cfg(test)]
    pub(super) fn shrink_queue(&self) {
        use nix::sys::socket::{setsockopt, sockopt};

        setsockopt(self.0.get_ref(), sockopt::RcvBuf, &0).unwrap();
    }
}
