//! The control socket of a proxy process: JSON messages, each with at most one descriptor.

use std::fs;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::io::retry_on_intr;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::timing::PROXY_CONTROL_TIMEOUT;

/// Maximum size of a message in bytes.
const MESSAGE_MAX: usize = 1024;

/// One end of a control connection. Each operation blocks for at most [`PROXY_CONTROL_TIMEOUT`].
#[derive(Debug)]
pub struct Connection(OwnedFd);

/// Creates the control socket, replacing an existing one.
pub fn listen(path: &Path) -> io::Result<OwnedFd> {
    let socket = socket()?;
    // If the file cannot be removed, `bind` reports it.
    let _ = fs::remove_file(path);
    net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    net::listen(&socket, libc::SOMAXCONN)?;
    Ok(socket)
}

fn socket() -> io::Result<OwnedFd> {
    let (family, kind) = (AddressFamily::UNIX, SocketType::SEQPACKET);
    Ok(net::socket_with(family, kind, SocketFlags::CLOEXEC, None)?)
}

impl Connection {
    pub fn connect(path: &Path) -> io::Result<Self> {
        let connection = Self::new(socket()?)?;
        net::connect(&connection, &SocketAddrUnix::new(path)?)?;
        Ok(connection)
    }

    pub fn accept(listener: BorrowedFd<'_>) -> io::Result<Self> {
        Self::new(net::accept_with(listener, SocketFlags::CLOEXEC)?)
    }

    fn new(socket: OwnedFd) -> io::Result<Self> {
        for direction in [Timeout::Send, Timeout::Recv] {
            set_socket_timeout(&socket, direction, Some(PROXY_CONTROL_TIMEOUT))?;
        }
        Ok(Self(socket))
    }

    pub fn send(
        &self,
        message: &impl Serialize,
        attached: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let bytes = serde_json::to_vec(message)?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        ancillary.push(SendAncillaryMessage::ScmRights(attached.as_slice()));
        let parts = [IoSlice::new(&bytes)];
        retry_on_intr(|| net::sendmsg(self, &parts, &mut ancillary, SendFlags::NOSIGNAL))?;
        Ok(())
    }

    /// Returns the next message and its descriptor. Fails if the peer has closed the connection.
    pub fn receive<T: DeserializeOwned>(&self) -> io::Result<(T, Option<OwnedFd>)> {
        let mut bytes = [0; MESSAGE_MAX];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let received = retry_on_intr(|| {
            let parts = &mut [IoSliceMut::new(&mut bytes)];
            net::recvmsg(self, parts, &mut ancillary, RecvFlags::CMSG_CLOEXEC)
        })?;
        let attached = ancillary.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        Ok((serde_json::from_slice(&bytes[..received.bytes])?, attached))
    }
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
