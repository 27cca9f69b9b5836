//! Notifies the daemon of changes to the host's interfaces, addresses and routes.

use std::io;
use std::mem::size_of;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

use tokio::io::unix::AsyncFd;
use tokio::io::{Interest, Ready};

use crate::timing::CHANGES_DEBOUNCE;

const GROUPS: i32 = libc::RTMGRP_LINK
    | libc::RTMGRP_IPV4_IFADDR
    | libc::RTMGRP_IPV4_ROUTE
    | libc::RTMGRP_IPV6_IFADDR
    | libc::RTMGRP_IPV6_ROUTE;

/// An rtnetlink subscription in the network namespace where it was created.
#[derive(Debug)]
pub struct HostChanges {
    socket: AsyncFd<OwnedFd>,
}

impl HostChanges {
    /// Subscribes to changes. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if the netlink socket cannot be opened.
    pub fn watch() -> io::Result<Self> {
        let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
        // SAFETY: plain system call; the returned descriptor has no other owner.
        let socket = unsafe {
            let raw = libc::socket(libc::AF_NETLINK, kind, libc::NETLINK_ROUTE);
            if raw < 0 {
                return Err(io::Error::last_os_error());
            }
            OwnedFd::from_raw_fd(raw)
        };
        // SAFETY: all zeros is a valid address of this plain type.
        let mut address: libc::sockaddr_nl = unsafe { std::mem::zeroed() };
        address.nl_family = libc::AF_NETLINK as libc::sa_family_t;
        address.nl_groups = GROUPS as u32;
        // SAFETY: the pointer and length describe `address`, which lives across the call.
        let bound = unsafe {
            libc::bind(
                socket.as_raw_fd(),
                (&raw const address).cast(),
                size_of::<libc::sockaddr_nl>() as u32,
            )
        };
        if bound < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the `OwnedFd` keeps the same open descriptor until it is dropped.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?;
        Ok(Self { socket })
    }

    /// Waits for a change, plus a short debounce delay. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the netlink socket can no longer be read.
    pub async fn next(&mut self) -> io::Result<()> {
        let _ = self.socket.readable().await?;
        tokio::time::sleep(CHANGES_DEBOUNCE).await;
        let mut ready = self.socket.readable().await?;
        // Discard the notifications. Their content is not used, so a queue overflow is harmless.
        let mut buffer = [0u8; 4096];
        loop {
            // SAFETY: the pointer and length describe `buffer`, which outlives the call.
            let got = unsafe {
                libc::recv(
                    self.socket.as_raw_fd(),
                    buffer.as_mut_ptr().cast(),
                    buffer.len(),
                    0,
                )
            };
            if got >= 0 {
                continue;
            }
            let error = io::Error::last_os_error();
            match error.raw_os_error() {
                Some(libc::ENOBUFS | libc::EINTR) => {}
                Some(libc::EAGAIN) => {
                    ready.clear_ready_matching(Ready::READABLE);
                    return Ok(());
                }
                _ => return Err(error),
            }
        }
    }
}
