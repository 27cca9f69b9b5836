//! Hands a DNS server's sockets over to its replacement, so that no query is lost.
//!
//! Queries stay queued while any process has the socket open. The agent duplicates the sockets
//! before it kills the old process, and the new process inherits them.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt as _;
use std::{fs, io};

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{SocketType, getpeername, getsockname, sockopt};
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};
use swarm_sys::process::Handle;

use super::wire::{DNS_ADDR, DNS_PORT};

/// Duplicates the DNS listening sockets of a process.
pub fn sockets_of(pid: i32, process: &Handle) -> io::Result<Vec<OwnedFd>> {
    let mut sockets = Vec::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let entry = entry?;
        let number = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok());
        let link = fs::read_link(entry.path());
        let is_socket = link.is_ok_and(|to| to.to_string_lossy().starts_with("socket:"));
        let Some(number) = number.filter(|_| is_socket) else {
            continue;
        };
        // Skip descriptors that were closed in the meantime.
        if let Ok(socket) = pidfd_getfd(process, number, PidfdGetfdFlags::empty())
            && is_dns_listener(&socket)
        {
            sockets.push(socket);
        }
    }
    Ok(sockets)
}

/// Whether this is a DNS listening socket. Accepted connections share its address but have a peer.
fn is_dns_listener(socket: &OwnedFd) -> bool {
    let at = getsockname(socket).ok();
    let at = at.and_then(|addr| SocketAddr::try_from(addr).ok());
    at == Some(SocketAddr::new(DNS_ADDR, DNS_PORT)) && getpeername(socket).is_err()
}

/// Inherited UDP and TCP listening sockets, by the inode of their network namespace.
#[derive(Debug, Default)]
pub struct Inherited {
    udp: HashMap<u64, OwnedFd>,
    tcp: HashMap<u64, OwnedFd>,
}

impl Inherited {
    /// Takes ownership of descriptors that this process inherited.
    ///
    /// # Safety
    /// Each descriptor must be open and have no other owner.
    pub unsafe fn from_raw_fds(numbers: &[RawFd]) -> io::Result<Self> {
        let mut inherited = Self::default();
        for number in numbers {
            // SAFETY: guaranteed by the caller.
            let socket = unsafe { OwnedFd::from_raw_fd(*number) };
            fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
            let inode = namespace_of(&socket)?;
            match sockopt::socket_type(&socket)? {
                SocketType::STREAM => inherited.tcp.insert(inode, socket),
                _ => inherited.udp.insert(inode, socket),
            };
        }
        Ok(inherited)
    }

    /// Takes the UDP and TCP sockets of a namespace, if both were inherited.
    pub fn of(&mut self, inode: u64) -> Option<(std::net::UdpSocket, std::net::TcpListener)> {
        let (udp, tcp) = (self.udp.remove(&inode), self.tcp.remove(&inode));
        Some((udp?.into(), tcp?.into()))
    }
}

/// Returns the inode of a socket's network namespace.
fn namespace_of(socket: &OwnedFd) -> io::Result<u64> {
    // SAFETY: the call takes no argument, and returns a new descriptor or -1.
    let namespace = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGSKNS) };
    if namespace < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel just returned this descriptor, so it has no other owner.
    let namespace = unsafe { OwnedFd::from_raw_fd(namespace) };
    Ok(fs::File::from(namespace).metadata()?.ino())
}

#[cfg(test)]
mod tests {
    use std::os::fd::IntoRawFd as _;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn queued_queries_are_read_by_the_next_server() {
        let at = (DNS_ADDR, DNS_PORT);
        let udp = std::net::UdpSocket::bind(at).unwrap();
        let tcp = std::net::TcpListener::bind(at).unwrap();
        let client = std::net::TcpStream::connect(at).unwrap();
        let (_served, _) = tcp.accept().unwrap();
        let asker = std::net::UdpSocket::bind((DNS_ADDR, 0)).unwrap();
        asker.send_to(b"question", at).unwrap();

        let own = i32::try_from(std::process::id()).unwrap();
        let process = Handle::open(own).unwrap().unwrap();
        let sockets = sockets_of(own, &process).unwrap();
        assert_eq!(sockets.len(), 2, "not the connection");
        drop((udp, tcp, client));
        let numbers: Vec<RawFd> = sockets.into_iter().map(OwnedFd::into_raw_fd).collect();
        // SAFETY: `into_raw_fd` just released these descriptors.
        let mut inherited = unsafe { Inherited::from_raw_fds(&numbers) }.unwrap();

        let inode = fs::metadata("/proc/self/ns/net").unwrap().ino();
        assert!(inherited.of(inode + 1).is_none());
        let (udp, tcp) = inherited.of(inode).unwrap();
        let mut buffer = [0; 16];
        assert_eq!(udp.recv(&mut buffer).unwrap(), 8);
        std::net::TcpStream::connect(tcp.local_addr().unwrap()).unwrap();
        tcp.accept().unwrap();
    }
}
