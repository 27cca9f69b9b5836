//! The proxy's control protocol: JSON messages on a Unix socket, each with at most one descriptor.
//!
//! A new `swarmd` uses [`Request::List`] and [`Request::Close`] to replace the proxy of an earlier
//! release, so these messages must stay compatible.

use std::io;
use std::os::fd::BorrowedFd;

use serde::{Deserialize, Serialize};

use super::port::ProxyPort;
pub use crate::control_socket::Connection;

/// The version of the proxy. Increment it to have running proxies replaced at an upgrade.
pub const VERSION: u32 = 1;

/// The kind of object that publishes a port. After a restart, each kind is adopted separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Publisher {
    /// A service, through the routing mesh.
    Ingress,
    /// A task, in host mode.
    Task,
    /// A standalone container.
    Standalone,
}

/// A message from `swarmd`.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Asks for one [`Reply::Listener`] per port.
    List,
    /// Starts to serve the attached listening socket.
    Open(ProxyPort, Publisher),
    /// Closes a listening socket. Its TCP connections continue.
    Close(ProxyPort),
}

/// A message from the proxy.
#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    /// A port, with its listening socket attached.
    Listener(ProxyPort, Publisher),
    /// Ends the reply to each request.
    Done { version: u32 },
}

impl Connection {
    /// Sends an `Open` or `Close` request, and waits until the proxy has carried it out.
    pub fn call(&self, request: &Request, attached: Option<BorrowedFd<'_>>) -> io::Result<()> {
        self.send(request, attached)?;
        self.receive::<Reply>().map(drop)
    }
}
