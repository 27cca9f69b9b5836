//! A blocking netlink socket.
//!
//! The kernel handles a request during `send`, so no call waits for another process. Callers still
//! run on blocking threads, because a commit can take tens of milliseconds. A socket stays in the
//! network namespace of the thread that opened it.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};

use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::TimeVal;
use rtnetlink::sys;

use super::error::{error_reply, kernel_error};
use super::message::{NLMSG_DONE, NLMSG_ERROR, Reply, Request, replies};

/// The size of the send and receive queues, which must hold a large batch and its acknowledgements.
const QUEUE_BYTES: usize = 8 << 20;
const DATAGRAM_MAX: usize = 64 << 10;
/// How long to wait for the kernel's reply, so that a lost reply cannot hang the thread.
const RECEIVE_TIMEOUT: TimeVal = TimeVal::new(10, 0);

/// A socket to one netlink family in one namespace.
#[derive(Debug)]
pub struct Socket(sys::Socket);

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

impl Socket {
    /// Opens a socket for a `libc::NETLINK_*` protocol in the calling thread's network namespace.
    pub fn open(protocol: i32) -> io::Result<Self> {
        let socket = sys::Socket::new(protocol)?;
        // Without CAP_NET_ADMIN the queues keep their default size.
        let _ = setsockopt(&socket, sockopt::SndBufForce, &QUEUE_BYTES);
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &QUEUE_BYTES);
        setsockopt(&socket, sockopt::ReceiveTimeout, &RECEIVE_TIMEOUT)?;
        // Ask the kernel to include its error text in errors, and not to echo the request.
        socket.set_ext_ack(true)?;
        socket.set_cap_ack(true)?;
        Ok(Self(socket))
    }

    /// Opens a non-blocking socket that is subscribed to these multicast groups.
    pub fn listen(protocol: i32, groups: &[u32]) -> io::Result<Self> {
        let Self(socket) = Self::open(protocol)?;
        // An unbound socket has port ID 0 and misses notifications that the kernel originates.
        socket.bind_auto()?;
        for group in groups {
            // Ignore a failure to subscribe: callers also poll, so they only notice changes later.
            let _ = socket.add_membership(*group);
        }
        socket.set_nonblocking(true)?;
        Ok(Self(socket))
    }

    /// Discards one datagram. Fails with `ENOBUFS` if the receive queue overflowed.
    pub fn discard(&self, buffer: &mut [u8]) -> io::Result<()> {
        self.0.recv(buffer, 0).map(drop)
    }

    /// Sends one request and waits for its acknowledgement.
    pub fn call(&self, request: &Request) -> io::Result<()> {
        self.exchange(request, 1, |_| {})
    }

    /// Sends a batch and waits for `acks` acknowledgements.
    pub fn batch(&self, request: &Request, acks: u32) -> io::Result<()> {
        self.exchange(request, acks, |_| {})
    }

    /// Sends one request and collects the replies that `parse` accepts.
    pub fn dump<T>(
        &self,
        request: &Request,
        mut parse: impl FnMut(&[u8]) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let mut found = Vec::new();
        self.exchange(request, 1, |reply| found.extend(parse(reply.payload)))?;
        Ok(found)
    }

    /// Sends a request and passes each data reply to `take`. Returns after `acks` acknowledgements,
    /// at the end of a dump, or with the kernel's first error.
    fn exchange(
        &self,
        request: &Request,
        mut acks: u32,
        mut take: impl FnMut(Reply<'_>),
    ) -> io::Result<()> {
        self.0.send(request.bytes(), 0)?;
        let mut datagram = vec![0; DATAGRAM_MAX];
        loop {
            let length = self.0.recv(&mut datagram, 0)?;
            for reply in replies(&datagram[..length]) {
                match reply.kind {
                    NLMSG_ERROR => {
                        acknowledgement(reply.payload).inspect_err(|_| self.drain())?;
                        acks = acks.saturating_sub(1);
                        if acks == 0 {
                            return Ok(());
                        }
                    }
                    NLMSG_DONE => return dump_status(reply.payload),
                    _ => take(reply),
                }
            }
        }
    }

    /// Discards queued replies after an error, so that the next request starts with an empty queue.
    fn drain(&self) {
        while self.0.recv(&mut [0], libc::MSG_DONTWAIT).is_ok() {}
    }
}

/// Decodes the payload of an `NLMSG_ERROR`, whose code is 0 for success.
fn acknowledgement(payload: &[u8]) -> io::Result<()> {
    let Some((code, body)) = payload.split_first_chunk() else {
        return Err(io::Error::from_raw_os_error(libc::EBADMSG));
    };
    match i32::from_ne_bytes(*code) {
        0 => Ok(()),
        code => Err(error_reply(code, body)),
    }
}

/// Decodes the payload of an `NLMSG_DONE`. A negative code means that the dump is incomplete.
/// Unlike in an `NLMSG_ERROR`, the extended ACK attributes follow the code directly.
fn dump_status(payload: &[u8]) -> io::Result<()> {
    let Some((code, extended_ack)) = payload.split_first_chunk() else {
        return Ok(());
    };
    match i32::from_ne_bytes(*code) {
        0.. => Ok(()),
        code => Err(kernel_error(code, extended_ack)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::netlink::{HEADER, code};

    #[test]
    fn a_dump_that_ends_with_an_error_code_fails() {
        dump_status(&[]).unwrap();
        dump_status(&0i32.to_ne_bytes()).unwrap();

        let failure = (-libc::EMSGSIZE).to_ne_bytes();
        let error = dump_status(&failure).unwrap_err();
        assert_eq!(code(&error), Some(libc::EMSGSIZE));

        let mut done = Request::default();
        done.message(NLMSG_DONE, 0, &failure).text(1, "too large");
        let error = dump_status(&done.bytes()[HEADER..]).unwrap_err();
        assert_eq!(code(&error), Some(libc::EMSGSIZE));
        assert!(error.to_string().ends_with("(too large)"), "{error}");
    }
}
