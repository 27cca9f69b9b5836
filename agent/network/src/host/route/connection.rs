//! Runs `rtnetlink` requests to completion on the calling thread.
//!
//! The kernel handles an rtnetlink request inside `send`, and produces each further part of a dump
//! inside `recv`. There is never anything to wait for, so the caller polls the connection itself.
//! This needs no runtime, task or thread, and works on a thread that has entered a namespace.
//! Callers still use blocking threads, because deleting an interface takes tens of milliseconds.
//!
//! Each request wraps the namespace's socket in a short-lived `rtnetlink` connection object. A node
//! has one socket per sandbox, and a permanent connection would keep 72 KiB of buffers for each.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::BufMut;
use futures::{Stream, TryStreamExt as _, future};
use parking_lot::Mutex;
use rtnetlink::Handle;
use rtnetlink::packet_core::{DoneBuffer, NLM_F_DUMP_INTR, NLMSG_DONE, NetlinkBuffer};
use rtnetlink::sys::protocols::NETLINK_ROUTE;
use rtnetlink::sys::{AsyncSocket, Socket, SocketAddr};

use super::trim;
use crate::host::netlink::{error_reply, kernel_error};

/// Maximum number of times that a netlink dump is tried if concurrent changes interrupt it.
const DUMP_ATTEMPTS: u32 = 3;
/// The receive buffer size. The largest datagram is an interface with 64 KiB of alternative names.
const DATAGRAM_MAX: usize = 96 << 10;

/// An rtnetlink client, bound to the namespace where it was opened.
#[derive(Debug)]
pub struct Route {
    socket: Mutex<Socket>,
}

impl Route {
    /// Opens a socket in the calling thread's namespace.
    pub fn open() -> io::Result<Self> {
        let socket = Socket::new(NETLINK_ROUTE)?;
        // Ask the kernel to include its error text in errors, and not to echo the request.
        socket.set_ext_ack(true)?;
        socket.set_cap_ack(true)?;
        Ok(Self {
            socket: Mutex::new(socket),
        })
    }

    /// Runs one request and returns its result.
    pub(super) fn request<T, F>(&self, request: impl FnOnce(Handle) -> F) -> io::Result<T>
    where
        F: Future<Output = Result<T, rtnetlink::Error>>,
    {
        self.exchange(&Exchange::default(), request)
    }

    /// Runs a query and collects the replies that `parse` accepts.
    ///
    /// A dump that a concurrent change interrupts can miss entries, so it is repeated. If every
    /// attempt is interrupted, the last result is returned: failing instead would stop tasks from
    /// starting on a busy host.
    pub(super) fn query<M, T, S>(
        &self,
        query: impl Fn(Handle) -> S,
        parse: impl Fn(M) -> Option<T>,
    ) -> io::Result<Vec<T>>
    where
        S: Stream<Item = Result<M, rtnetlink::Error>>,
    {
        let mut attempt = 1;
        loop {
            let exchange = Exchange::default();
            let found = self.exchange(&exchange, |handle| {
                query(handle)
                    .try_filter_map(|message| future::ok(parse(message)))
                    .try_collect()
            })?;
            if !exchange.interrupted.get() || attempt == DUMP_ATTEMPTS {
                return Ok(found);
            }
            attempt += 1;
        }
    }

    fn exchange<T, F>(
        &self,
        exchange: &Exchange,
        request: impl FnOnce(Handle) -> F,
    ) -> io::Result<T>
    where
        F: Future<Output = Result<T, rtnetlink::Error>>,
    {
        let mut socket = self.socket.lock();
        let (connection, handle, _notifications) = rtnetlink::from_socket(InlineSocket {
            socket: &mut socket,
            exchange,
        });
        let result = drive(connection, request(handle));
        if let Some(error) = exchange.error.take() {
            // Discard unread replies, which the next request would mistake for its own.
            while socket
                .recv(&mut &mut [0; 1][..], libc::MSG_DONTWAIT)
                .is_ok()
            {}
            return Err(error);
        }
        match result {
            Some(Ok(value)) => Ok(value),
            Some(Err(rtnetlink::Error::NetlinkError(reply))) => {
                Err(error_reply(reply.raw_code(), &reply.header))
            }
            Some(Err(error)) => Err(io::Error::other(error)),
            None => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the kernel sent no readable reply to an rtnetlink request",
            )),
        }
    }
}

/// Polls a request and its connection in turn. Returns `None` if both stall before the request
/// completes, so that a missing or unparsable reply cannot hang the thread.
fn drive<T>(connection: impl Future, request: impl Future<Output = T>) -> Option<T> {
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let woken = Arc::new(Woken(AtomicBool::new(true)));
    let waker = Waker::from(Arc::clone(&woken));
    let mut context = Context::from_waker(&waker);
    let (mut connection, mut request) = (pin!(connection), pin!(request));
    while woken.0.swap(false, Ordering::Relaxed) {
        if let Poll::Ready(result) = request.as_mut().poll(&mut context) {
            return Some(result);
        }
        if connection.as_mut().poll(&mut context).is_ready() {
            break;
        }
    }
    None
}

/// The state of one request, including the outcomes that `rtnetlink` does not report.
#[derive(Default)]
struct Exchange {
    /// Whether a request has been sent and its replies have not all been read.
    unread: Cell<bool>,
    /// Whether the kernel flagged the dump as inconsistent (`NLM_F_DUMP_INTR`).
    interrupted: Cell<bool>,
    /// A socket error, or the error that ended a dump early.
    error: RefCell<Option<io::Error>>,
}

impl Exchange {
    /// Records whether `message` reports an interrupted or failed dump.
    fn inspect(&self, message: &NetlinkBuffer<&[u8]>) {
        if message.flags() & NLM_F_DUMP_INTR != 0 {
            self.interrupted.set(true);
        }
        if message.message_type() == NLMSG_DONE
            && let Ok(done) = DoneBuffer::new_checked(message.payload())
            && done.code() < 0
        {
            let error = kernel_error(done.code(), done.extended_ack());
            self.error.replace(Some(error));
        }
    }

    /// Saves a socket error for the caller. Returns an error of the same kind to give to the
    /// `rtnetlink` connection, which then shuts down.
    fn fail(&self, error: io::Error) -> io::Error {
        let placeholder = error.kind().into();
        self.error.replace(Some(error));
        placeholder
    }
}

/// The socket of a connection that [`drive`] polls. It is not registered with a reactor.
struct InlineSocket<'a> {
    socket: &'a mut Socket,
    exchange: &'a Exchange,
}

impl AsyncSocket for InlineSocket<'_> {
    fn new(_protocol: isize) -> io::Result<Self> {
        // Unsupported: an `InlineSocket` borrows an existing socket and cannot create one.
        Err(io::ErrorKind::Unsupported.into())
    }

    fn socket_ref(&self) -> &Socket {
        self.socket
    }

    fn socket_mut(&mut self) -> &mut Socket {
        self.socket
    }

    fn poll_send(&self, context: &mut Context<'_>, request: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send_to(context, request, &SocketAddr::new(0, 0))
    }

    fn poll_send_to(
        &self,
        context: &mut Context<'_>,
        request: &[u8],
        to: &SocketAddr,
    ) -> Poll<io::Result<usize>> {
        let sent = self.socket.send_to(request, to, 0);
        // The kernel queued the reply during the send, so wake the task to read it.
        self.exchange.unread.set(true);
        context.waker().wake_by_ref();
        Poll::Ready(sent.map_err(|error| self.exchange.fail(error)))
    }

    fn poll_recv<B: BufMut>(&self, context: &mut Context<'_>, out: &mut B) -> Poll<io::Result<()>> {
        self.poll_recv_from(context, out).map_ok(drop)
    }

    fn poll_recv_from<B: BufMut>(
        &self,
        context: &mut Context<'_>,
        out: &mut B,
    ) -> Poll<io::Result<SocketAddr>> {
        let (datagram, from) = ready!(self.poll_recv_from_full(context))?;
        out.put_slice(&datagram);
        Poll::Ready(Ok(from))
    }

    fn poll_recv_from_full(&self, _: &mut Context<'_>) -> Poll<io::Result<(Vec<u8>, SocketAddr)>> {
        if !self.exchange.unread.get() {
            return Poll::Pending;
        }
        let mut datagram = Vec::with_capacity(DATAGRAM_MAX);
        let flags = libc::MSG_DONTWAIT | libc::MSG_TRUNC;
        let error = match self.socket.recv_from(&mut datagram, flags) {
            Ok((length, from)) if length == datagram.len() => {
                let mut trimmed = Vec::new();
                for message in trim::messages(&datagram) {
                    self.exchange.inspect(&message);
                    trim::append(&mut trimmed, message);
                }
                return Poll::Ready(Ok((trimmed, from)));
            }
            Ok(_truncated) => io::Error::from_raw_os_error(libc::EMSGSIZE),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.exchange.unread.set(false);
                return Poll::Pending;
            }
            Err(error) => error,
        };
        Poll::Ready(Err(self.exchange.fail(error)))
    }
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_core::NLM_F_MULTIPART;

    use super::*;
    use crate::host::netlink::code;

    fn inspect_done(flags: u16, code: i32) -> Exchange {
        let mut bytes = [0; 20];
        let mut message = NetlinkBuffer::new(&mut bytes);
        message.set_length(20);
        message.set_message_type(NLMSG_DONE);
        message.set_flags(flags);
        message.payload_mut().copy_from_slice(&code.to_ne_bytes());
        let exchange = Exchange::default();
        exchange.inspect(&NetlinkBuffer::new(&bytes[..]));
        exchange
    }

    #[test]
    fn interrupted_and_failed_dumps_are_detected() {
        let complete = inspect_done(NLM_F_MULTIPART, 0);
        assert!(!complete.interrupted.get() && complete.error.take().is_none());
        assert!(inspect_done(NLM_F_DUMP_INTR, 0).interrupted.get());
        let error = inspect_done(0, -libc::EMSGSIZE).error.take().unwrap();
        assert_eq!(code(&error), Some(libc::EMSGSIZE));
    }

    #[test]
    fn a_request_without_a_reply_fails_instead_of_hanging() {
        let route = Route::open().unwrap();
        let result = route.request(|_handle| future::pending::<Result<(), _>>());
        assert!(result.is_err());
        assert!(route.link("lo").unwrap().is_some());
    }

    #[tokio::test]
    async fn a_request_does_not_deadlock_a_single_threaded_runtime() {
        assert!(Route::open().unwrap().link("lo").unwrap().is_some());
    }
}
