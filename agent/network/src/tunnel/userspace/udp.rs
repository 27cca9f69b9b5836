//! The helper's UDP socket. It sends and receives many messages per system call, and each message
//! holds many datagrams if the kernel and the network card allow it (UDP GSO and GRO).

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::{array, mem, ptr};

use nix::errno::Errno;
use nix::sys::socket::{SockaddrLike as _, SockaddrStorage, setsockopt, sockopt};
use rustix::net::{AddressFamily, SocketType};

use super::outbox::Batch;
use super::packet::PACKET_MAX;
use crate::host::ping::{discover_mtu, enlarge_buffers};

/// Maximum messages sent per system call.
const SENT_MAX: usize = 64;
/// Maximum messages received per system call.
const RECEIVED_MAX: usize = 16;
/// Buffer size in bytes for [`Socket::receive`].
pub const BUFFER: usize = RECEIVED_MAX * PACKET_MAX;
/// Requested send buffer size in bytes; the kernel doubles it. On a slow link, this bounds the
/// queue in which a ping waits: 170 ms at 100 Mbit/s.
const SEND_BUFFER: usize = 1 << 20;

/// A non-blocking UDP socket.
#[derive(Debug)]
pub struct Socket(UdpSocket);

/// A control message that carries the length of a message's datagrams.
#[repr(C)]
struct DatagramSize<T> {
    header: libc::cmsghdr,
    size: T,
}

impl<T> DatagramSize<T> {
    fn new(kind: i32, size: T) -> Self {
        // SAFETY: all fields are integers, for which zero is valid.
        let mut header: libc::cmsghdr = unsafe { mem::zeroed() };
        header.cmsg_len = (mem::offset_of!(Self, size) + size_of::<T>()) as _;
        (header.cmsg_level, header.cmsg_type) = (libc::SOL_UDP, kind);
        Self { header, size }
    }
}

impl Socket {
    /// Binds a dual-stack socket, or an IPv4 one if the host has no IPv6.
    pub fn bind(port: u16) -> io::Result<Self> {
        let socket = match rustix::net::socket(AddressFamily::INET6, SocketType::DGRAM, None) {
            Ok(socket) => {
                rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
                rustix::net::bind(&socket, &SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))?;
                socket.into()
            }
            Err(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?,
        };
        enlarge_buffers(&socket);
        let _ = setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER);
        // Without GRO, each message is one datagram.
        let _ = setsockopt(&socket, sockopt::UdpGroSegment, &true);
        // Allow fragmentation, as kernel WireGuard does.
        discover_mtu(&socket, libc::IP_PMTUDISC_DONT);
        socket.set_nonblocking(true)?;
        Ok(Self(socket))
    }

    /// Returns the local port.
    pub fn port(&self) -> io::Result<u16> {
        Ok(self.0.local_addr()?.port())
    }

    /// Sends batches in order. Errors count as packet loss.
    pub fn send(&self, mut batches: &[Batch<'_>]) {
        while let [first, rest @ ..] = batches {
            batches = match self.send_some(batches) {
                Ok(count) => &batches[count.max(1)..],
                // The route's device cannot segment (`EIO`), or the datagrams need fragmentation.
                // This differs between peers and changes over time, so it is not remembered.
                Err(Errno::EIO | Errno::EINVAL | Errno::EMSGSIZE)
                    if first.bytes.len() > first.size =>
                {
                    let datagrams = first.bytes.chunks(first.size);
                    let singles = datagrams.map(|bytes| Batch { bytes, ..*first });
                    self.send(&singles.collect::<Vec<_>>());
                    rest
                }
                Err(_) => rest,
            };
        }
    }

    /// Sends the batches up to the first one that fails, and returns how many were sent. Returns an
    /// error only if that is the first of all.
    fn send_some(&self, batches: &[Batch<'_>]) -> nix::Result<usize> {
        let parts = batches.iter().take(SENT_MAX).map(|batch| {
            // A size of 0 disables segmentation.
            let size = if batch.bytes.len() > batch.size {
                batch.size
            } else {
                0
            };
            (
                SockaddrStorage::from(batch.to),
                IoSlice::new(batch.bytes),
                DatagramSize::new(libc::UDP_SEGMENT, size as u16),
            )
        });
        let mut parts: Vec<_> = parts.collect();
        let headers = parts.iter_mut().map(|(to, bytes, size)| {
            let to = (to.as_ptr().cast_mut(), to.len());
            message_header(to, ptr::from_mut(bytes).cast(), size)
        });
        let mut headers: Vec<_> = headers.collect();
        let (socket, count) = (self.0.as_raw_fd(), headers.len() as u32);
        // SAFETY: the headers point into `parts` and `batches`, which outlive the call, and the
        // kernel only reads those. `IoSlice` has the layout of `iovec`.
        let sent = unsafe { libc::sendmmsg(socket, headers.as_mut_ptr(), count, 0) };
        Errno::result(sent).map(|sent| sent as usize)
    }

    /// Receives into `buffer`, which has [`BUFFER`] bytes, and calls `handle` with each datagram
    /// and its source. Returns whether more datagrams may be waiting.
    pub fn receive(&self, buffer: &mut [u8], mut handle: impl FnMut(&[u8], SocketAddr)) -> bool {
        let mut slots = buffer.as_chunks_mut::<PACKET_MAX>().0.iter_mut();
        let mut parts: [_; RECEIVED_MAX] = array::from_fn(|_| {
            // SAFETY: all fields are integers, for which zero is valid.
            let from: libc::sockaddr_storage = unsafe { mem::zeroed() };
            let bytes = IoSliceMut::new(slots.next().map_or(&mut [], |slot| slot));
            (from, bytes, DatagramSize::new(libc::UDP_GRO, 0_i32))
        });
        let mut headers = parts.each_mut().map(|(from, bytes, size)| {
            let length = size_of_val(from) as libc::socklen_t;
            let from = (ptr::from_mut(from).cast(), length);
            message_header(from, ptr::from_mut(bytes).cast(), size)
        });
        let (socket, count) = (self.0.as_raw_fd(), headers.len() as u32);
        // SAFETY: the headers describe memory in `parts` and `buffer`, which outlive the call and
        // are not otherwise borrowed. `IoSliceMut` has the layout of `iovec`.
        let count =
            unsafe { libc::recvmmsg(socket, headers.as_mut_ptr(), count, 0, ptr::null_mut()) };
        let count = usize::try_from(count).unwrap_or(0);
        for (header, (from, bytes, size)) in headers.iter().zip(&parts).take(count) {
            let Some(from) = socket_addr(from, header.msg_hdr.msg_namelen) else {
                continue;
            };
            // The size is still 0 if the message is a single datagram.
            let size = usize::try_from(size.size).ok().filter(|size| *size > 0);
            let bytes = &bytes[..header.msg_len as usize];
            match size {
                Some(size) => bytes
                    .chunks(size)
                    .for_each(|datagram| handle(datagram, from)),
                None => handle(bytes, from),
            }
        }
        count == RECEIVED_MAX
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn message_header<T>(
    (addr, addr_length): (*mut libc::sockaddr, libc::socklen_t),
    bytes: *mut libc::iovec,
    control: &mut DatagramSize<T>,
) -> libc::mmsghdr {
    // SAFETY: all fields are integers or raw pointers, for which zero is valid.
    let mut header: libc::mmsghdr = unsafe { mem::zeroed() };
    let message = &mut header.msg_hdr;
    (message.msg_name, message.msg_namelen) = (addr.cast(), addr_length);
    (message.msg_iov, message.msg_iovlen) = (bytes, 1);
    message.msg_controllen = size_of_val(control) as _;
    message.msg_control = ptr::from_mut(control).cast();
    header
}

/// Converts a source address. An IPv4-mapped address becomes an IPv4 one.
fn socket_addr(raw: &libc::sockaddr_storage, length: libc::socklen_t) -> Option<SocketAddr> {
    // SAFETY: `raw` is initialized, and `from_raw` rejects a length that exceeds it.
    let addr = unsafe { SockaddrStorage::from_raw(ptr::from_ref(raw).cast(), Some(length)) }?;
    match addr.as_sockaddr_in6() {
        Some(addr) => Some((IpAddr::V6(addr.ip()).to_canonical(), addr.port()).into()),
        None => addr
            .as_sockaddr_in()
            .map(|addr| (addr.ip(), addr.port()).into()),
    }
}
