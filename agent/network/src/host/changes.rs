//! Notifies the daemon of changes to the host's interfaces, addresses and routes.

use std::io;

use futures::FutureExt as _;
use rtnetlink::MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv6Ifaddr, Ipv6Route, Link};

use super::route::Monitor;
use crate::timing::CHANGES_DEBOUNCE;

/// An rtnetlink subscription in the network namespace where it was created.
#[derive(Debug)]
pub struct HostChanges {
    monitor: Monitor,
    /// Whether a change has been received but not returned, because `next` was cancelled.
    pending: bool,
}

impl HostChanges {
    /// Subscribes to changes. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if the netlink socket cannot be opened.
    pub fn watch() -> io::Result<Self> {
        Ok(Self {
            monitor: Monitor::open(&[Link, Ipv4Ifaddr, Ipv4Route, Ipv6Ifaddr, Ipv6Route])?,
            pending: false,
        })
    }

    /// Waits for a change, plus a short debounce delay. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the netlink socket can no longer be read.
    pub async fn next(&mut self) -> io::Result<()> {
        if !self.pending {
            self.monitor.changed().await?;
            self.pending = true;
        }
        tokio::time::sleep(CHANGES_DEBOUNCE).await;
        self.pending = false;
        // Discard the notifications that arrived during the delay.
        self.monitor.changed().now_or_never().unwrap_or(Ok(()))
    }
}
