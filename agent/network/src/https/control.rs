//! The HTTPS proxy's control protocol. A large value travels as protobuf in an attached memory file.
//!
//! A new `swarmd` talks to the proxy of an earlier release, so these messages must stay compatible.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::fd::OwnedFd;

use nix::sys::memfd::{MFdFlags, memfd_create};
use prost::Message;
use serde::{Deserialize, Serialize};

/// The version of the proxy. Increment it to have running proxies replaced at an upgrade.
pub const VERSION: u32 = 3;
/// Maximum size of an attached message in bytes.
const ATTACHMENT_MAX: u64 = 256 << 20;

/// A message from `swarmd`. Each is answered by one [`Reply`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Starts to serve the attached listening socket, which has this port.
    Listen(u16),
    /// Asks for the listening socket with this port.
    GetListener(u16),
    /// Has `ProxyRoutes` attached.
    SetRoutes,
    /// Has `HostCertificates` attached.
    SetCertificates,
    /// Asks for the last `HostCertificates`. Since version 2.
    GetCertificates,
    /// Asks for `ProxyMetrics`.
    GetMetrics,
    /// Closes the listening sockets. The proxy exits after its last request.
    Stop,
}

/// A message from the proxy.
#[derive(Debug, Serialize, Deserialize)]
pub struct Reply {
    pub version: u32,
}

pub fn attachment(message: &impl Message) -> io::Result<OwnedFd> {
    let mut file = File::from(memfd_create("message", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(&message.encode_to_vec())?;
    file.rewind()?;
    Ok(file.into())
}

pub fn read<M: Message + Default>(attachment: Option<OwnedFd>) -> io::Result<M> {
    let file = File::from(attachment.ok_or(io::ErrorKind::InvalidData)?);
    // The proxy faces the internet. It must not be able to block swarmd with a pipe.
    if !file.metadata()?.is_file() {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut bytes = Vec::new();
    file.take(ATTACHMENT_MAX).read_to_end(&mut bytes)?;
    Ok(M::decode(&*bytes)?)
}
