//! The HTTP/2 connections to a backend. Clients share each, up to the backend's limit of streams.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http2::{Builder, Connection, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::net::TcpStream;

use crate::body::RequestBody;

/// The future that runs a connection. It also knows the backend's settings.
type Driver = Mutex<Pin<Box<Connection<TokioIo<TcpStream>, RequestBody, TokioExecutor>>>>;

/// The right to send one request. The clones of `state` count the requests of a connection.
#[derive(Clone)]
pub struct Stream {
    sender: SendRequest<RequestBody>,
    state: Arc<State>,
}

struct State {
    driver: Weak<Driver>,
    /// A request has failed. The backend may be closing the connection, and refuse every new one.
    has_failed: AtomicBool,
    /// The requests in progress, and all that were cancelled. gRPC's C core counts those against
    /// its limit until their handlers end, of which it sends no notice.
    incomplete: AtomicUsize,
}

impl Stream {
    /// Starts a connection on which each response has this flow control window.
    pub async fn open(socket: TcpStream, window: u32) -> io::Result<Self> {
        let handshake = Builder::new(TokioExecutor::new())
            // Until the settings arrive, a second request could be queued behind an endless first.
            .initial_max_send_streams(1)
            .initial_stream_window_size(window)
            // Only a stream's own window may ever fill up, or one client would delay the others.
            .initial_connection_window_size(swarm_proto::windows::CONNECTION)
            .handshake(TokioIo::new(socket));
        let (sender, connection) = handshake.await.map_err(io::Error::other)?;
        let running = Arc::new(Mutex::new(Box::pin(connection)));
        let state = Arc::new(State {
            driver: Arc::downgrade(&running),
            has_failed: false.into(),
            incomplete: 1.into(),
        });
        tokio::spawn(poll_fn(move |cx| running.lock().as_mut().poll(cx)));
        Ok(Self { sender, state })
    }

    pub async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        let sent = self.sender.try_send_request(request).await;
        self.state
            .has_failed
            .fetch_or(sent.is_err(), Ordering::Relaxed);
        sent
    }

    /// Makes room for another request, after the response to this one has ended.
    pub fn complete(self) {
        self.state.incomplete.fetch_sub(1, Ordering::Relaxed);
    }

    fn is_usable(&self) -> bool {
        !self.sender.is_closed() && !self.state.has_failed.load(Ordering::Relaxed)
    }

    /// Returns the number of requests, if this is the clone in [`Connections`].
    fn requests(&self) -> usize {
        Arc::strong_count(&self.state) - 1
    }

    fn has_room(&self) -> bool {
        let driver = self.state.driver.upgrade();
        let incomplete = self.state.incomplete.load(Ordering::Relaxed);
        driver.is_some_and(|it| incomplete < it.lock().current_max_send_streams())
    }
}

#[derive(Default)]
pub struct Connections(Vec<Stream>);

impl Connections {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn add(&mut self, first: &Stream) {
        self.0.push(first.clone());
    }

    /// Takes a stream of the oldest connection that has one, and closes the others that are idle.
    pub fn reserve(&mut self) -> Option<Stream> {
        let mut open = self.0.iter().filter(|it| it.is_usable());
        let reserved = open.find(|it| it.has_room()).cloned();
        if let Some(stream) = &reserved {
            stream.state.incomplete.fetch_add(1, Ordering::Relaxed);
        }
        self.0.retain(|it| it.requests() > 0 && it.is_usable());
        reserved
    }
}
