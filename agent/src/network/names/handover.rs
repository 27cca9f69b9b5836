//! The sockets of a name server go to the one that replaces it, so that no question is lost in between.
//!
//! Questions wait in a socket for as long as somebody has it open. The agent takes copies before it ends the old
//! process, and the new one inherits them.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt as _;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{SocketType, getpeername, getsockname, sockopt};
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};

use super::super::lb::{NAMES_ADDR, NAMES_PORT};
use crate::process::Handle;

/// Copies of the sockets at which a process answers questions.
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
        // One that has been closed since is no loss.
        if let Ok(socket) = pidfd_getfd(process, number, PidfdGetfdFlags::empty())
            && answers_questions(&socket)
        {
            sockets.push(socket);
        }
    }
    Ok(sockets)
}

/// Connections of clients have the same address, and a peer.
fn answers_questions(socket: &OwnedFd) -> bool {
    let at = getsockname(socket).ok();
    let at = at.and_then(|addr| SocketAddr::try_from(addr).ok());
    at == Some(SocketAddr::new(NAMES_ADDR, NAMES_PORT)) && getpeername(socket).is_err()
}

/// Sockets for questions, by the inode of their namespace: that for packets, and that for connections.
#[derive(Debug, Default)]
pub struct Inherited {
    udp: HashMap<u64, OwnedFd>,
    tcp: HashMap<u64, OwnedFd>,
}

impl Inherited {
    /// Takes in the descriptors that this process was started with.
    ///
    /// # Safety
    /// Each is open and belongs to nobody else.
    pub unsafe fn take_in(numbers: &[RawFd]) -> io::Result<Self> {
        let mut inherited = Self::default();
        for number in numbers {
            // SAFETY: as the caller promises.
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

    /// The two sockets of a namespace, if there are both.
    pub fn of(&mut self, inode: u64) -> Option<(std::net::UdpSocket, std::net::TcpListener)> {
        let (udp, tcp) = (self.udp.remove(&inode), self.tcp.remove(&inode));
        Some((udp?.into(), tcp?.into()))
    }
}

/// The inode of the network namespace that a socket belongs to.
fn namespace_of(socket: &OwnedFd) -> io::Result<u64> {
    // SAFETY: the call takes no argument, and returns a new descriptor or -1.
    let namespace = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGSKNS) };
    if namespace < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: it was just made for us.
    let namespace = unsafe { OwnedFd::from_raw_fd(namespace) };
    Ok(fs::File::from(namespace).metadata()?.ino())
}

#[cfg(test)]
mod tests {
    use std::os::fd::IntoRawFd as _;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn questions_that_wait_are_read_by_the_next_server() {
        let at = (NAMES_ADDR, NAMES_PORT);
        let udp = std::net::UdpSocket::bind(at).unwrap();
        let tcp = std::net::TcpListener::bind(at).unwrap();
        let client = std::net::TcpStream::connect(at).unwrap();
        let (_served, _) = tcp.accept().unwrap();
        let asker = std::net::UdpSocket::bind((NAMES_ADDR, 0)).unwrap();
        asker.send_to(b"question", at).unwrap();

        let own = i32::try_from(std::process::id()).unwrap();
        let process = Handle::open(own).unwrap().unwrap();
        let sockets = sockets_of(own, &process).unwrap();
        assert_eq!(sockets.len(), 2, "not the connection");
        drop((udp, tcp, client));
        let numbers: Vec<RawFd> = sockets.into_iter().map(OwnedFd::into_raw_fd).collect();
        // SAFETY: they were just given up.
        let mut inherited = unsafe { Inherited::take_in(&numbers) }.unwrap();

        let inode = fs::metadata("/proc/self/ns/net").unwrap().ino();
        assert!(inherited.of(inode + 1).is_none());
        let (udp, tcp) = inherited.of(inode).unwrap();
        let mut buffer = [0; 16];
        assert_eq!(udp.recv(&mut buffer).unwrap(), 8);
        std::net::TcpStream::connect(tcp.local_addr().unwrap()).unwrap();
        tcp.accept().unwrap();
    }
}
