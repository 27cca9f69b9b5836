//! Tells whether a remote task's program runs, although its kernel answers either way.
//!
//! A program that runs sends data or closes connections; a kernel alone only acknowledges. So a tap
//! waits for such a segment from the task. In case all its connections are idle, a probe connects
//! and at once closes its own side, to which a server responds by closing the other.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use rustix::net::{
    AddressFamily, RecvFlags, SocketFlags, SocketType, eth, recv, socket_with, sockopt,
};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpSocket;

use super::family::{Family, octets};
use super::netns;
use super::packets::TCP;

const FLAGS: SocketFlags = SocketFlags::CLOEXEC.union(SocketFlags::NONBLOCK);

/// Records whether a task sends data, a FIN or a reset to a namespace. Closing it blocks briefly.
#[derive(Debug)]
pub struct Tap(OwnedFd);

impl Tap {
    pub fn open(netns: BorrowedFd<'_>, task: IpAddr) -> io::Result<Self> {
        let (family, kind) = (AddressFamily::PACKET, SocketType::DGRAM);
        let open = || Ok(socket_with(family, kind, FLAGS, Some(eth::ALL))?);
        let tap = Self(netns::run_in(Some(netns), open)?);
        sockopt::set_socket_recv_buffer_size(&tap.0, 1)?;
        let mut filter = filter(task);
        let program = libc::sock_fprog {
            len: filter.len() as u16,
            filter: filter.as_mut_ptr(),
        };
        // SAFETY: the pointer and length describe `program`, which lives across the call with `filter`.
        Errno::result(unsafe {
            libc::setsockopt(
                tap.0.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_ATTACH_FILTER,
                (&raw const program).cast(),
                size_of_val(&program) as libc::socklen_t,
            )
        })?;
        // Discard what has arrived before the filter. The small buffer holds only a few packets.
        for _ in 0..16 {
            tap.has_heard();
        }
        Ok(tap)
    }

    /// Whether such a segment has arrived. Consumes it.
    pub fn has_heard(&self) -> bool {
        recv(&self.0, &mut [0; 1][..], RecvFlags::empty()).is_ok()
    }
}

/// Returns a classic BPF program that accepts the TCP segments from `task` with PSH, FIN or RST.
fn filter(task: IpAddr) -> Vec<libc::sock_filter> {
    use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, BPF_W};
    const FIN_RST_PSH: u32 = 0x0d;
    const TCP_FLAGS: u32 = 13;
    let family = Family::of(task);
    let protocol = if task.is_ipv4() { 9 } else { 6 };
    // Each test has the size and offset of a field, a comparison and a value.
    let mut tests = vec![(BPF_B, protocol, BPF_JEQ, TCP.into())];
    let offsets = (family.source()..).step_by(4);
    for (offset, word) in offsets.zip(octets(task).as_chunks().0) {
        tests.push((BPF_W, offset, BPF_JEQ, u32::from_be_bytes(*word)));
    }
    tests.push((BPF_B, family.header() + TCP_FLAGS, BPF_JSET, FIN_RST_PSH));
    let instruction = |code: u32, k, skip_if_false: usize| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf: skip_if_false as u8,
        k,
    };
    let mut program = Vec::new();
    for (number, &(size, offset, comparison, value)) in tests.iter().enumerate() {
        let to_rejection = (tests.len() - number) * 2 - 1;
        program.push(instruction(BPF_LD | size | BPF_ABS, offset, 0));
        program.push(instruction(BPF_JMP | comparison, value, to_rejection));
    }
    program.extend([1, 0].map(|bytes| instruction(BPF_RET, bytes, 0)));
    program
}

/// A connection that carries no data, and is reset when it is dropped.
#[derive(Debug)]
pub struct Probe {
    socket: OwnedFd,
    server: SocketAddr,
}

impl Probe {
    /// Creates the socket. `mark` selects its routing table, unless it is 0.
    pub fn open(netns: BorrowedFd<'_>, server: SocketAddr, mark: u32) -> io::Result<Self> {
        let family = match server {
            SocketAddr::V4(_) => AddressFamily::INET,
            SocketAddr::V6(_) => AddressFamily::INET6,
        };
        let open = || Ok(socket_with(family, SocketType::STREAM, FLAGS, None)?);
        let socket = netns::run_in(Some(netns), open)?;
        nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::Mark, &mark)?;
        sockopt::set_socket_linger(&socket, Some(std::time::Duration::ZERO))?;
        Ok(Self { socket, server })
    }

    /// Connects, and closes the sending side. Returns only if that fails.
    pub async fn run(self) -> io::Result<!> {
        let socket = TcpSocket::from_std_stream(self.socket.into());
        let mut stream = socket.connect(self.server).await?;
        stream.shutdown().await?;
        std::future::pending().await
    }
}
