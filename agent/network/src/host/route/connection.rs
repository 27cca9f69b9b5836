//! Runs `rtnetlink` requests to completion on the calling thread.
//!
//! The kernel handles an rtnetlink request inside `send`, and produces each further part of a dump
//! inside `recv`. There is never anything to wait for, so the caller polls the connection itself.
//! This needs no runtime, task or thread, and works on a thread that has entered a namespace.
//! Callers still use blocking threads, because deleting an interface takes tens of milliseconds.
//!
//! Each request wraps the namespace's socket in a short-lived `rtnetlink` connection object. A node
//! has one socket per sandbox, and a permanent connection would keep an 8 KiB buffer for each.

use std::cell::Cell;
use std::future::Future;
use std::io::{self, Write as _};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _, future};
use parking_lot::Mutex;
use rtnetlink::Handle;
use rtnetlink::packet_core::{NLM_F_DUMP_INTR, NLM_F_MULTIPART};
use rtnetlink::proto::NetlinkProtoError;
use rtnetlink::sys::{AsyncSocket, Socket, SocketAddr};

use super::trim;
use crate::host::netlink::explained_error;

/// Maximum number of times that a netlink dump is tried if concurrent changes interrupt it.
const DUMP_ATTEMPTS: u32 = 3;

/// An rtnetlink client, bound to the namespace where it was opened.
#[derive(Debug)]
pub struct Route {
    socket: Mutex<Socket>,
}

impl Route {
    /// Opens a socket in the calling thread's namespace.
    pub fn open() -> io::Result<Self> {
        let socket = Socket::new(libc::NETLINK_ROUTE)?;
        socket.set_nonblocking(true)?;
        // Ask the kernel not to echo the request in errors.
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
                    .filter(|reply| future::ready(!reply.as_ref().is_err_and(is_unreadable_entry)))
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
        let socket = self.socket.lock();
        let (connection, handle, _notifications) = rtnetlink::from_socket(InlineSocket {
            socket: &socket,
            exchange,
        });
        let error = match drive(connection, request(handle)) {
            Some(Ok(value)) => return Ok(value),
            Some(Err(error)) => io_error(error),
            None => io::Error::new(
                io::ErrorKind::InvalidData,
                "the kernel sent no readable reply to an rtnetlink request",
            ),
        };
        // Discard unread replies, which the next request would mistake for its own.
        while socket.recv(&mut [0], 0).is_ok() {}
        Err(error)
    }
}

/// Returns whether an error concerns only one entry of a dump, which must not hide the others.
fn is_unreadable_entry(error: &rtnetlink::Error) -> bool {
    matches!(
        error,
        rtnetlink::Error::NetlinkProtoError(NetlinkProtoError::MalformedMessage { header, .. })
            if header.flags & NLM_F_MULTIPART != 0
    )
}

/// Converts an error, and keeps its errno if it has one.
fn io_error(error: rtnetlink::Error) -> io::Error {
    match error {
        rtnetlink::Error::NetlinkError(reply) => {
            explained_error(reply.code, reply.extended_ack_message().map(str::to_owned))
        }
        rtnetlink::Error::NetlinkProtoError(NetlinkProtoError::SocketIo(error)) => error,
        other => io::Error::other(other),
    }
}

/// Polls a request and its connection in turn. Returns `None` if both stall before the request
/// completes, so that a missing reply cannot hang the thread.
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
            // A connection that fails has passed its error to the request.
            return request.now_or_never();
        }
    }
    None
}

/// The state of one request.
#[derive(Default)]
struct Exchange {
    /// Whether a request has been sent and its replies have not all been read.
    unread: Cell<bool>,
    /// Whether the kernel flagged the dump as inconsistent (`NLM_F_DUMP_INTR`).
    interrupted: Cell<bool>,
}

impl Exchange {
    /// Returns the trimmed form of a datagram, and records whether it reports an interrupted dump.
    fn receive(&self, datagram: &[u8]) -> Vec<u8> {
        let mut trimmed = Vec::new();
        for message in trim::messages(datagram) {
            if message.flags() & NLM_F_DUMP_INTR != 0 {
                self.interrupted.set(true);
            }
            trim::append(&mut trimmed, message);
        }
        trimmed
    }
}

/// The socket of a connection that [`drive`] polls. It is not registered with a reactor.
struct InlineSocket<'a> {
    socket: &'a Socket,
    exchange: &'a Exchange,
}

impl AsyncSocket for InlineSocket<'_> {
    fn from_socket(_socket: Socket) -> io::Result<Self> {
        // Unsupported: an `InlineSocket` borrows an existing socket and cannot own one.
        Err(io::ErrorKind::Unsupported.into())
    }

    fn socket_ref(&self) -> &Socket {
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
        Poll::Ready(sent)
    }

    fn poll_recv(&self, context: &mut Context<'_>, out: &mut [u8]) -> Poll<io::Result<usize>> {
        self.poll_recv_from(context, out)
            .map_ok(|(length, _)| length)
    }

    fn poll_recv_from(
        &self,
        context: &mut Context<'_>,
        mut out: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        let (datagram, from) = ready!(self.poll_recv_from_full(context))?;
        Poll::Ready(Ok((out.write(&datagram)?, from)))
    }

    fn poll_recv_from_full(&self, _: &mut Context<'_>) -> Poll<io::Result<(Vec<u8>, SocketAddr)>> {
        if !self.exchange.unread.get() {
            return Poll::Pending;
        }
        match self.socket.recv_from_full() {
            Ok((datagram, from)) => Poll::Ready(Ok((self.exchange.receive(&datagram), from))),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.exchange.unread.set(false);
                Poll::Pending
            }
            Err(error) => Poll::Ready(Err(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_core::{NLM_F_ACK_TLVS, NLM_F_CAPPED, NetlinkMessage, NetlinkPayload};
    use rtnetlink::packet_route::RouteNetlinkMessage;

    use super::*;
    use crate::host::netlink::{HEADER, NLMSG_DONE, NLMSG_ERROR, NLMSGERR_ATTR_MSG, Request, code};

    fn receive(exchange: &Exchange, reply: &Request) -> NetlinkMessage<RouteNetlinkMessage> {
        NetlinkMessage::deserialize(exchange.receive(reply.bytes())).unwrap()
    }

    #[test]
    fn an_interrupted_dump_is_detected_and_read_to_its_end() {
        for flag in [0, NLM_F_DUMP_INTR] {
            let (exchange, mut reply) = (Exchange::default(), Request::default());
            reply.message(libc::RTM_NEWLINK, NLM_F_MULTIPART | flag, &[0; 16]);
            assert_eq!(receive(&exchange, &reply).header.flags & NLM_F_DUMP_INTR, 0);
            assert_eq!(exchange.interrupted.get(), flag != 0);
        }
    }

    #[test]
    fn an_explanation_that_is_not_utf8_does_not_hide_the_errno() {
        let failure = (-libc::EEXIST).to_ne_bytes();
        let mut reply = Request::default();
        let flags = NLM_F_CAPPED | NLM_F_ACK_TLVS;
        reply
            .message(NLMSG_ERROR, flags, &[&failure[..], &[0; HEADER]].concat())
            .attr(NLMSGERR_ATTR_MSG, b"br\xff\0");
        let NetlinkPayload::Error(error) = receive(&Exchange::default(), &reply).payload else {
            panic!("not an error");
        };
        let error = io_error(rtnetlink::Error::NetlinkError(error));
        assert_eq!(code(&error), Some(libc::EEXIST));
        assert!(error.to_string().ends_with("(br\u{fffd})"), "{error}");

        let mut reply = Request::default();
        reply
            .message(NLMSG_DONE, NLM_F_MULTIPART, &failure)
            .attr(NLMSGERR_ATTR_MSG, b"br\xff\0");
        let done = receive(&Exchange::default(), &reply).payload;
        assert!(matches!(done, NetlinkPayload::Done(done) if done.code == Some(-libc::EEXIST)));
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
