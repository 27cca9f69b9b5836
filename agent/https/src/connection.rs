//! Accepts clients, and drives each connection until it ends or exceeds a timeout.

use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;

use http::{Request, StatusCode};
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};

use crate::activity::Activity;
use crate::backend::configure;
use crate::client::Client;
use crate::escape::{self, Escaping};
use crate::filtered::Filtered;
use crate::headers::{Scheme, address_value};
use crate::limits::{
    ACCEPT_RETRY, CLOSE_TIMEOUT, FIRST_REQUEST_TIMEOUT, HEAD_MAX, HEADERS_MAX, IDLE_CLOSE_TIMEOUT,
};
use crate::own_response::RequestError;
use crate::read_ahead::ReadAhead;
use crate::shared::Shared;
use crate::{http2, proxy_protocol, request};

pub async fn accept(shared: Arc<Shared>, listener: TcpListener, scheme: Scheme) {
    loop {
        let Ok((stream, addr)) = listener.accept().await else {
            sleep(ACCEPT_RETRY).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&shared.connections).acquire_owned().await else {
            return;
        };
        let peer = addr.ip().to_canonical();
        tokio::spawn(serve(Arc::clone(&shared), stream, peer, scheme, permit));
    }
}

async fn serve(
    shared: Arc<Shared>,
    mut stream: TcpStream,
    peer: IpAddr,
    scheme: Scheme,
    permit: OwnedSemaphorePermit,
) -> io::Result<()> {
    configure(&stream)?;
    let is_trusted = |addr| shared.settings.load().trust.includes(addr);
    let (mut sender, activity) = (peer, Activity::new(is_trusted(peer)));
    if is_trusted(peer) {
        let header = timeout(FIRST_REQUEST_TIMEOUT, proxy_protocol::read(&mut stream));
        sender = Box::pin(header).await??.unwrap_or(peer);
    }
    let (admission, tls) = if is_trusted(sender) {
        (None, &shared.tls_for_proxies)
    } else {
        let admission = shared.quotas.admit(sender);
        let admission = admission.ok_or(io::ErrorKind::QuotaExceeded)?;
        (Some(admission), &shared.tls)
    };
    let client = Arc::new(Client {
        shared: Arc::clone(&shared),
        peer,
        sender,
        sender_text: address_value(sender),
        scheme,
        activity,
        admission,
        _connection: Some(permit),
    });
    // Each protocol is boxed, so that a connection has memory only for its own.
    if scheme == Scheme::Http {
        Box::pin(serve_http1(&client, stream)).await;
        return Ok(());
    }
    let stream = Filtered::new(stream, ReadAhead::default());
    let handshake = timeout(FIRST_REQUEST_TIMEOUT, tls.accept(stream));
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
    let service = service_fn(|it: Request<Incoming>| {
        request::handle(Arc::clone(client), it.map(Either::Left))
    });
    let stream = Filtered::new(stream, Escaping::<escape::Http1>::default());
    let connection = http1::Builder::new()
        .max_buf_size(HEAD_MAX)
        .max_headers(HEADERS_MAX)
        .preserve_header_case(true)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let close = http1::UpgradeableConnection::graceful_shutdown;
    if let Some(Err(error)) = drive(client, connection, close).await
        && error.is_parse()
    {
        client.log_unparsed(refusal_of(&error));
    }
}

/// Returns what hyper has told a client whose request it could not parse.
fn refusal_of(error: &hyper::Error) -> RequestError {
    if error.is_parse_too_large() {
        (
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            "the request's target or headers are too large",
        )
    } else {
        (
            StatusCode::BAD_REQUEST,
            "the request line or a header is not valid HTTP/1.1, or the body's length is ambiguous",
        )
    }
}

pub async fn serve_http2(
    client: &Arc<Client>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) {
    let stream = Filtered::new(stream, Escaping::<escape::Http2>::default());
    let accepted = tokio::select! {
        accepted = http2::Connection::accept(Arc::clone(client), stream) => accepted,
        () = client.activity.expired() => return,
    };
    if let Ok(connection) = accepted {
        drive(client, connection, http2::Connection::graceful_shutdown).await;
    }
}

/// Runs `connection`. After a timeout, or when the proxy stops, calls `close` and gives it a limited
/// time to end. Returns its result, unless it was closed.
async fn drive<C: Future>(
    client: &Client,
    connection: C,
    close: fn(Pin<&mut C>),
) -> Option<C::Output> {
    let mut connection = pin!(connection);
    let is_stopping = tokio::select! {
        biased;
        ended = connection.as_mut() => return Some(ended),
        () = client.activity.expired() => false,
        () = client.shared.stopping.cancelled() => true,
    };
    // A client cannot tell whether it may repeat a first request that crosses the close.
    if is_stopping
        && client.activity.is_new()
        && let Ok(ended) = timeout(IDLE_CLOSE_TIMEOUT, connection.as_mut()).await
    {
        return Some(ended);
    }
    close(connection.as_mut());
    let limit = if is_stopping && client.activity.is_busy() {
        CLOSE_TIMEOUT
    } else {
        IDLE_CLOSE_TIMEOUT
    };
    let _ = timeout(limit, connection).await;
    None
}
