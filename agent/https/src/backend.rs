//! The connections to one port of one task.

mod multiplexed;
mod reach;
mod stream;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustix::net::sockopt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use self::multiplexed::{Connections, Stream};
use self::reach::Reach;
use self::stream::Patient;
use crate::affinity::Token;
use crate::body::RequestBody;
use crate::headers::Kind;
use crate::limits::{
    BACKEND_BUFFER, BACKEND_STREAM_WINDOW, DISTANT, HEADERS_MAX, KEEPALIVE, POOL_MAX, POOL_PROOF,
    POOL_TIMEOUT, SEND_TIMEOUT, WIDE_STREAM_WINDOW, WIDE_STREAMS_MAX,
};

pub struct Backend {
    pub addr: SocketAddr,
    pub addr_text: Arc<str>,
    pub token: Token,
    /// Cancelled if the task fails or its node becomes unreachable.
    pub failed: CancellationToken,
    pub reach: Reach,
    device: Option<&'static str>,
    /// `None` once the backend is withdrawn.
    pool: Mutex<Option<Pool>>,
    /// One permit for each request that may still use a wide window.
    wide_streams: Arc<Semaphore>,
}

#[derive(Default)]
struct Pool {
    /// The idle HTTP/1.1 connections, oldest first.
    idle: VecDeque<(Http1, Instant)>,
    /// Whether one of them has served a second request. Some servers, such as uWSGI, close each
    /// connection after its response without saying so.
    is_persistent: bool,
    shared: Connections,
    /// The connections with wide windows, if the backend is distant.
    wide: Connections,
}

impl Pool {
    fn http2(&mut self, is_wide: bool) -> &mut Connections {
        if is_wide {
            &mut self.wide
        } else {
            &mut self.shared
        }
    }
}

/// A connection on which one request can be sent.
pub enum Link {
    Http1(Http1),
    Http2 {
        stream: Stream,
        _wide: Option<OwnedSemaphorePermit>,
    },
}

pub struct Http1 {
    sender: http1::SendRequest<RequestBody>,
    /// Ends with the connection.
    task: JoinHandle<hyper::Result<()>>,
    is_reused: bool,
}

impl Link {
    pub async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        match self {
            Self::Http1(it) => it.sender.try_send_request(request).await,
            Self::Http2 { stream, .. } => stream.send(request).await,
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
            addr_text: addr.to_string().into(),
            token: Token::of(addr.ip()),
            failed: CancellationToken::new(),
            reach: Reach::default(),
            device,
            pool: Mutex::new(Some(Pool::default())),
            wide_streams: Arc::new(Semaphore::new(WIDE_STREAMS_MAX)),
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

    pub fn is_withdrawn(&self) -> bool {
        self.pool.lock().is_none()
    }

    /// Reserves a wide window, if the backend is distant and one is left.
    fn reserve_wide(&self, has_connected_slowly: bool) -> Option<OwnedSemaphorePermit> {
        if !has_connected_slowly && self.pool.lock().as_ref()?.wide.is_empty() {
            return None;
        }
        Arc::clone(&self.wide_streams).try_acquire_owned().ok()
    }

    /// Returns an open connection that suits `kind`, if there is one. A request that could not be
    /// repeated after a close gets only one that is likely to stay open.
    pub async fn reuse(&self, kind: Kind, is_repeatable: bool) -> Option<Link> {
        if kind == Kind::Grpc {
            let wide = self.reserve_wide(false);
            let stream = self.pool.lock().as_mut()?.http2(wide.is_some()).reserve()?;
            return Some(Link::Http2 {
                stream,
                _wide: wide,
            });
        }
        loop {
            let newest = |pool: &mut Pool| Some((pool.idle.pop_back()?, pool.is_persistent));
            let ((mut idle, since), is_persistent) = self.pool.lock().as_mut().and_then(newest)?;
            let is_safe = is_repeatable || is_persistent;
            if since.elapsed() >= POOL_TIMEOUT
                || !is_safe && timeout_at(since + POOL_PROOF, &mut idle.task).await.is_ok()
            {
                continue;
            }
            // The connection's task may not have seen the end of the last response yet.
            if idle.sender.is_ready()
                || matches!(
                    timeout_at(since + POOL_TIMEOUT, idle.sender.ready()).await,
                    Ok(Ok(()))
                )
            {
                idle.is_reused = true;
                return Some(Link::Http1(idle));
            }
        }
    }

    /// Keeps a connection whose request and response are both complete.
    pub fn give_back(&self, link: Link) {
        if let Link::Http2 { stream, .. } = link {
            return stream.complete();
        }
        let (Link::Http1(connection), Some(pool)) = (link, &mut *self.pool.lock()) else {
            return;
        };
        let now = Instant::now();
        pool.is_persistent |= connection.is_reused;
        let is_full = pool.idle.len() >= POOL_MAX;
        pool.idle
            .pop_front_if(|it| is_full || now - it.1 >= POOL_TIMEOUT);
        pool.idle.push_back((connection, now));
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
        let started = Instant::now();
        let connecting = self.failed.run_until_cancelled(socket.connect(self.addr));
        let stream = match tokio::time::timeout(timeout, connecting).await {
            Ok(Some(connected)) => connected,
            Ok(None) => Err(io::ErrorKind::HostUnreachable.into()),
            Err(elapsed) => Err(elapsed.into()),
        };
        if !self.is_withdrawn() {
            self.reach.note(stream.as_ref().err().map(io::Error::kind));
        }
        let stream = stream?;
        configure(&stream)?;
        if kind != Kind::Grpc {
            let handshake = http1::Builder::new()
                .max_buf_size(BACKEND_BUFFER)
                .max_headers(HEADERS_MAX)
                .preserve_header_case(true)
                // RFC 9112, 5.1 and 5.2 have a proxy repair these two.
                .allow_spaces_after_header_name_in_responses(true)
                .allow_obsolete_multiline_headers_in_responses(true)
                .handshake(TokioIo::new(Patient(stream)));
            let (sender, connection) = handshake.await.map_err(io::Error::other)?;
            return Ok(Link::Http1(Http1 {
                sender,
                task: tokio::spawn(connection.with_upgrades()),
                is_reused: false,
            }));
        }
        let wide = self.reserve_wide(started.elapsed() >= DISTANT);
        let window = match wide {
            Some(_) => WIDE_STREAM_WINDOW,
            None => BACKEND_STREAM_WINDOW,
        };
        let stream = Stream::open(stream, window).await?;
        if let Some(pool) = &mut *self.pool.lock() {
            pool.http2(wide.is_some()).add(&stream);
        }
        Ok(Link::Http2 {
            stream,
            _wide: wide,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `future` while the paused clock stands still.
    async fn at_once<T>(future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        loop {
            tokio::select! {
                output = &mut future => return output,
                () = tokio::task::yield_now() => {}
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_post_waits_to_see_whether_its_server_keeps_connections_open() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let backend = Backend::new(listener.local_addr().unwrap(), None);
        let connect = async || {
            backend.give_back(
                at_once(backend.connect(Kind::Plain, SEND_TIMEOUT))
                    .await
                    .unwrap(),
            );
            listener.accept().unwrap()
        };
        let (server, started) = (connect().await, Instant::now());
        let mut post = Box::pin(backend.reuse(Kind::Plain, false));
        assert!(
            tokio::time::timeout(POOL_PROOF / 2, &mut post)
                .await
                .is_err()
        );
        drop(server);
        assert!(at_once(post).await.is_none());

        let _server = connect().await;
        for _ in 0..3 {
            backend.give_back(backend.reuse(Kind::Plain, false).await.unwrap());
        }
        assert!((POOL_PROOF..2 * POOL_PROOF).contains(&started.elapsed()));
    }

    #[tokio::test]
    async fn a_distant_backend_has_a_limited_number_of_wide_windows() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let backend = Backend::new(listener.local_addr().unwrap(), None);
        let is_wide = |link: &Link| matches!(link, Link::Http2 { _wide: Some(_), .. });
        let mut connecting = Box::pin(backend.connect(Kind::Grpc, SEND_TIMEOUT));
        assert!(futures::FutureExt::now_or_never(&mut connecting).is_none());
        tokio::time::pause();
        tokio::time::advance(DISTANT).await;
        tokio::time::resume();
        let mut links = vec![connecting.await.unwrap()];
        // The backend's settings allow further streams.
        let socket = listener.accept().await.unwrap().0;
        let mut server = h2::server::handshake(socket).await.unwrap();
        let mut pings = server.ping_pong().unwrap();
        tokio::spawn(async move { server.accept().await.map(drop) });
        pings.ping(h2::Ping::opaque()).await.unwrap();
        for _ in 1..WIDE_STREAMS_MAX {
            links.push(backend.reuse(Kind::Grpc, false).await.unwrap());
        }
        assert!(links.iter().all(is_wide));
        assert!(backend.reuse(Kind::Grpc, false).await.is_none());
        assert!(!is_wide(
            &backend.connect(Kind::Grpc, SEND_TIMEOUT).await.unwrap()
        ));
        links.pop();
        assert!(is_wide(&backend.reuse(Kind::Grpc, false).await.unwrap()));
    }
}
