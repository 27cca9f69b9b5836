//! The connections to one port of one task.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use rustix::net::sockopt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::body::RequestBody;
use crate::headers::Kind;
use crate::limits::{BACKEND_STREAM_WINDOW, KEEPALIVE, POOL_MAX, POOL_TIMEOUT, SEND_TIMEOUT};

pub struct Backend {
    pub addr: SocketAddr,
    /// Cancelled if the task fails or its node becomes unreachable.
    pub failed: CancellationToken,
    device: Option<&'static str>,
    /// `None` once the backend is withdrawn.
    pool: Mutex<Option<Pool>>,
}

#[derive(Default)]
struct Pool {
    /// The idle HTTP/1.1 connections, oldest first.
    idle: VecDeque<(http1::SendRequest<RequestBody>, Instant)>,
    shared: Option<http2::SendRequest<RequestBody>>,
}

/// A connection on which one request can be sent.
pub enum Link {
    Http1(http1::SendRequest<RequestBody>),
    Http2(http2::SendRequest<RequestBody>),
}

impl Link {
    pub async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        match self {
            Self::Http1(sender) => sender.try_send_request(request).await,
            Self::Http2(sender) => sender.try_send_request(request).await,
        }
    }
}

/// Makes the kernel close a connection whose peer is gone, or accepts no data.
pub fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE)?;
    Ok(sockopt::set_tcp_user_timeout(
        stream,
        SEND_TIMEOUT.as_millis() as u32,
    )?)
}

impl Backend {
    pub fn new(addr: SocketAddr, device: Option<&'static str>) -> Self {
        Self {
            addr,
            failed: CancellationToken::new(),
            device,
            pool: Mutex::new(Some(Pool::default())),
        }
    }

    /// Closes the idle connections, and the others once their responses end. The task's agent waits
    /// for that before it stops the container.
    pub fn withdraw(&self, has_failed: bool) {
        *self.pool.lock() = None;
        if has_failed {
            self.failed.cancel();
        }
    }

    /// Returns an open connection that suits `kind`, if there is one.
    pub async fn reuse(&self, kind: Kind) -> Option<Link> {
        if kind == Kind::Grpc {
            let shared = self.pool.lock().as_ref()?.shared.clone();
            return shared.filter(|it| !it.is_closed()).map(Link::Http2);
        }
        loop {
            let (mut sender, since) = self.pool.lock().as_mut()?.idle.pop_back()?;
            // The connection's task may not have seen the end of the last response yet.
            if since.elapsed() < POOL_TIMEOUT
                && (sender.is_ready()
                    || matches!(
                        tokio::time::timeout(POOL_TIMEOUT, sender.ready()).await,
                        Ok(Ok(()))
                    ))
            {
                return Some(Link::Http1(sender));
            }
        }
    }

    /// Keeps a connection whose request and response are both complete.
    pub fn give_back(&self, link: Link) {
        let (Link::Http1(sender), Some(pool)) = (link, &mut *self.pool.lock()) else {
            return;
        };
        let now = Instant::now();
        let is_old = |since: &Instant| now - *since >= POOL_TIMEOUT;
        if pool.idle.len() >= POOL_MAX || pool.idle.front().is_some_and(|it| is_old(&it.1)) {
            pool.idle.pop_front();
        }
        pool.idle.push_back((sender, now));
    }

    /// Opens a new connection that suits `kind`.
    pub async fn connect(&self, kind: Kind, timeout: Duration) -> io::Result<Link> {
        let socket = match self.addr {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        // No routing table of the host leads to the tasks. A bound socket needs none.
        if let Some(device) = self.device {
            socket.bind_device(Some(device.as_bytes()))?;
        }
        let connecting = self.failed.run_until_cancelled(socket.connect(self.addr));
        let stream = tokio::time::timeout(timeout, connecting).await?;
        let stream = stream.ok_or(io::ErrorKind::HostUnreachable)??;
        configure(&stream)?;
        let stream = TokioIo::new(stream);
        if kind != Kind::Grpc {
            let (sender, connection) = http1::handshake(stream).await.map_err(io::Error::other)?;
            tokio::spawn(connection.with_upgrades());
            return Ok(Link::Http1(sender));
        }
        // All clients share this connection, so only a stream's own window may ever fill up.
        let handshake = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(BACKEND_STREAM_WINDOW)
            .initial_connection_window_size(swarm_proto::windows::CONNECTION)
            .handshake(stream);
        let (sender, connection) = handshake.await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        if let Some(pool) = &mut *self.pool.lock() {
            pool.shared = Some(sender.clone());
        }
        Ok(Link::Http2(sender))
    }
}
