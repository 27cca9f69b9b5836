//! Accepts clients, and drives each connection until it ends or exceeds a timeout.

use std::collections::hash_map::Entry;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::{Pin, pin};
use std::sync::Arc;

use http::Request;
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

use crate::activity::Activity;
use crate::backend::configure;
use crate::headers::Scheme;
use crate::http2;
use crate::limits::{
    ACCEPT_RETRY, CLIENT_CONNECTIONS_MAX, CLIENT_REQUESTS_MAX, CLOSE_TIMEOUT,
    FIRST_REQUEST_TIMEOUT, HEAD_MAX, IDLE_CLOSE_TIMEOUT,
};
use crate::request::Client;
use crate::shared::Shared;

/// Counts a connection against the limits until it is dropped.
struct Admission {
    shared: Arc<Shared>,
    network: IpAddr,
    requests: Arc<Semaphore>,
    _permit: OwnedSemaphorePermit,
}

impl Admission {
    fn new(shared: &Arc<Shared>, addr: IpAddr, permit: OwnedSemaphorePermit) -> Option<Self> {
        let network = match addr {
            IpAddr::V4(_) => addr,
            IpAddr::V6(addr) => Ipv6Addr::from_bits(addr.to_bits() >> 64 << 64).into(),
        };
        let mut clients = shared.clients.lock();
        let new = || (0, Arc::new(Semaphore::new(CLIENT_REQUESTS_MAX)));
        let (count, requests) = clients.entry(network).or_insert_with(new);
        (*count < CLIENT_CONNECTIONS_MAX).then(|| {
            *count += 1;
            Self {
                shared: Arc::clone(shared),
                network,
                requests: Arc::clone(requests),
                _permit: permit,
            }
        })
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.shared.clients.lock().entry(self.network) {
            count.get_mut().0 -= 1;
            if count.get().0 == 0 {
                count.remove();
            }
        }
    }
}

pub async fn accept(shared: Arc<Shared>, listener: TcpListener, scheme: Scheme) {
    loop {
        let Ok((stream, addr)) = listener.accept().await else {
            sleep(ACCEPT_RETRY).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&shared.connections).acquire_owned().await else {
            return;
        };
        let addr = addr.ip().to_canonical();
        if let Some(admission) = Admission::new(&shared, addr, permit) {
            let client = Client {
                shared: Arc::clone(&shared),
                addr,
                scheme,
                activity: Activity::new(),
                requests: Arc::clone(&admission.requests),
                _admission: Box::new(admission),
            };
            tokio::spawn(serve(Arc::new(client), stream));
        }
    }
}

async fn serve(client: Arc<Client>, stream: TcpStream) -> std::io::Result<()> {
    configure(&stream)?;
    // Each protocol is boxed, so that a connection has memory only for its own.
    if client.scheme == Scheme::Http {
        Box::pin(serve_http1(&client, stream)).await;
        return Ok(());
    }
    let handshake = timeout(FIRST_REQUEST_TIMEOUT, client.shared.tls.accept(stream));
    let stream = Box::new(Box::pin(handshake).await??);
    match stream.get_ref().1.alpn_protocol() {
        Some(b"h2") => Box::pin(serve_http2(&client, stream)).await,
        _ => Box::pin(serve_http1(&client, stream)).await,
    }
    Ok(())
}

pub async fn serve_http1(
    client: &Arc<Client>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) {
    let service = service_fn(|request: Request<Incoming>| {
        Arc::clone(client).handle(request.map(Either::Left))
    });
    let connection = http1::Builder::new()
        .max_buf_size(HEAD_MAX)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    drive(
        client,
        connection,
        http1::UpgradeableConnection::graceful_shutdown,
    )
    .await;
}

pub async fn serve_http2(
    client: &Arc<Client>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) {
    let accepted = tokio::select! {
        accepted = http2::Connection::accept(Arc::clone(client), stream) => accepted,
        () = client.activity.expired() => return,
    };
    if let Ok(connection) = accepted {
        drive(client, connection, http2::Connection::graceful_shutdown).await;
    }
}

/// Runs `connection`. After a timeout, or when the proxy stops, calls `close` and gives it a limited
/// time to end.
async fn drive<C: Future>(client: &Client, connection: C, close: fn(Pin<&mut C>)) {
    let mut connection = pin!(connection);
    let is_stopping = tokio::select! {
        biased;
        _ = connection.as_mut() => return,
        () = client.activity.expired() => false,
        () = client.shared.stopping.cancelled() => true,
    };
    // A client cannot tell whether it may repeat a first request that crosses the close.
    if is_stopping
        && client.activity.is_new()
        && timeout(IDLE_CLOSE_TIMEOUT, connection.as_mut())
            .await
            .is_ok()
    {
        return;
    }
    close(connection.as_mut());
    let limit = match is_stopping && client.activity.is_busy() {
        true => CLOSE_TIMEOUT,
        false => IDLE_CLOSE_TIMEOUT,
    };
    let _ = timeout(limit, connection).await;
}
