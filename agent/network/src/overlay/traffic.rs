//! Detects the first packet that an overlay exchanges with another node.
//!
//! A packet socket waits on each VXLAN device, which costs nothing while the overlay is idle. The
//! first packet closes the sockets, so that the following packets are not copied.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use futures::future::select_all;
use nix::errno::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use tokio::io::Interest;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::host::netns::{self, Netns};
use crate::host::watcher::register;

/// Waits for one packet on a set of devices. Dropping it stops the wait.
#[derive(Debug)]
pub struct TrafficWatch {
    links: Vec<u32>,
    finished: CancellationToken,
}

impl TrafficWatch {
    /// Calls `on_traffic` once, when a packet passes one of the devices in `links` or one of them
    /// goes down. `links` must not be empty.
    pub fn start(
        netns: &Netns,
        links: Vec<u32>,
        on_traffic: impl FnOnce() + Send + 'static,
    ) -> io::Result<Self> {
        let runtime = Handle::try_current().map_err(io::Error::other)?;
        let open = || links.iter().map(|link| tap(*link)).collect();
        let sockets: Vec<OwnedFd> = netns::run_in(Some(netns.fd()), open)?;
        let interest = Interest::READABLE | Interest::ERROR;
        let sockets = sockets.into_iter().map(|socket| register(socket, interest));
        let sockets = sockets.collect::<io::Result<Vec<_>>>()?;
        let finished = CancellationToken::new();
        let token = finished.clone();
        runtime.spawn(async move {
            let each = sockets.iter().map(|it| Box::pin(it.ready(interest)));
            if token.run_until_cancelled(select_all(each)).await.is_some() {
                token.cancel();
                on_traffic();
            }
            // Closing a packet socket blocks for an RCU grace period.
            tokio::task::spawn_blocking(move || drop(sockets));
        });
        Ok(Self { links, finished })
    }

    /// Whether this is still waiting for a packet on exactly these devices.
    pub fn is_watching(&self, links: &[u32]) -> bool {
        !self.finished.is_cancelled() && self.links == links
    }
}

impl Drop for TrafficWatch {
    fn drop(&mut self) {
        self.finished.cancel();
    }
}

/// Opens a socket that receives a device's packets in both directions.
fn tap(link: u32) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    // Without a protocol, the socket receives nothing until it is bound.
    let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?;
    // The packets are never read, so keep the smallest queue.
    rustix::net::sockopt::set_socket_recv_buffer_size(&socket, 1)?;
    let addr = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
        sll_ifindex: link.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let length = size_of_val(&addr) as libc::socklen_t;
    // SAFETY: the pointer and length describe `addr`, which lives across the call.
    Errno::result(unsafe { libc::bind(socket.as_raw_fd(), (&raw const addr).cast(), length) })?;
    Ok(socket)
}
