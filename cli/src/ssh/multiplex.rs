//! Many connections to swarmd over one SSH session, each as an HTTP/2 stream.
//!
//! `sshd` limits the sessions of a login and may forbid forwarding; neither affects these streams.
//! A request's path names the API, and the two bodies are the connection's bytes. A response other
//! than 200 has an error message as its body.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use http::{Request, Response, StatusCode};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

/// A stream's window in bytes: twice that of an SSH session, so that it is not the bottleneck.
const WINDOW: u32 = 4 << 20;
/// The largest window of HTTP/2, so that streams whose readers pause do not stop the others.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// Maximum number of concurrent connections. Further ones wait.
const STREAMS_MAX: u32 = 2048;
/// Maximum size of one read, in bytes.
const CHUNK: usize = 64 << 10;
const PING_INTERVAL: Duration = Duration::from_secs(15);
/// Number of intervals without a response after which the connection counts as lost.
const SILENT_INTERVALS_MAX: u32 = 6;

/// The end that opens connections.
pub struct Client(SendRequest<Bytes>);

impl Client {
    /// Returns a client, and the future that moves its data until the session is lost.
    pub async fn over(session: UnixStream) -> Result<(Self, BoxFuture<'static, ()>), String> {
        raise_file_limit();
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_concurrent_reset_streams(STREAMS_MAX as usize)
            .max_local_error_reset_streams(None);
        let (sender, mut connection) =
            builder.handshake::<_, Bytes>(session).await.map_err(lost)?;
        let pings = connection.ping_pong().expect("this is the first call");
        let running = async move {
            tokio::select! {
                _ = connection => {}
                () = until_unreachable(pings) => {}
            }
        };
        Ok((Self(sender), running.boxed()))
    }

    /// Connects to the socket of an API.
    pub async fn open(&self, api: &str) -> Result<UnixStream, String> {
        let request = Request::post(format!("http://swarmd/{api}")).body(());
        let request = request.map_err(|error| error.to_string())?;
        let mut sender = self.0.clone().ready().await.map_err(lost)?;
        let (response, outgoing) = sender.send_request(request, false).map_err(lost)?;
        let (head, mut incoming) = response.await.map_err(lost)?.into_parts();
        if head.status != StatusCode::OK {
            let text = incoming
                .data()
                .await
                .and_then(Result::ok)
                .unwrap_or_default();
            return Err(String::from_utf8_lossy(&text).into_owned());
        }
        let (near, far) =
            UnixStream::pair().map_err(|error| format!("cannot create a socket: {error}"))?;
        let (reader, writer) = far.into_split();
        tokio::spawn(async move {
            let _ = tokio::try_join!(send(reader, outgoing), receive(&mut incoming, writer));
        });
        Ok(near)
    }
}

fn lost(error: h2::Error) -> String {
    format!("the SSH connection was lost: {error}")
}

/// Makes room for the sockets of [`STREAMS_MAX`] connections. macOS allows 256 files by default.
fn raise_file_limit() {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let wanted = hard.min((4 * STREAMS_MAX).into());
        let _ = setrlimit(Resource::RLIMIT_NOFILE, soft.max(wanted), hard);
    }
}

/// Returns when the other end stops responding. Counts intervals instead of time, because a prompt
/// or a pager blocks this process.
async fn until_unreachable(mut pings: PingPong) {
    loop {
        tokio::time::sleep(PING_INTERVAL).await;
        let (mut pong, mut silent) = (pin!(pings.ping(Ping::opaque())), 0);
        while tokio::time::timeout(PING_INTERVAL, &mut pong)
            .await
            .is_err()
        {
            silent += 1;
            if silent == SILENT_INTERVALS_MAX {
                return;
            }
        }
    }
}

/// Serves a client until it disconnects. `connect` opens the socket of the named API.
pub async fn serve(
    session: UnixStream,
    connect: impl Fn(&str) -> Result<UnixStream, String>,
) -> Result<(), String> {
    raise_file_limit();
    let mut builder = h2::server::Builder::new();
    builder
        .initial_window_size(WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_local_error_reset_streams(None);
    let mut connection = builder.handshake::<_, Bytes>(session).await.map_err(lost)?;
    while let Some(Ok((request, response))) = connection.accept().await {
        let socket = connect(request.uri().path().trim_start_matches('/'));
        tokio::spawn(respond(socket, request.into_body(), response));
    }
    Ok(())
}

async fn respond(
    socket: Result<UnixStream, String>,
    mut incoming: RecvStream,
    mut response: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    let mut head = Response::new(());
    if socket.is_err() {
        *head.status_mut() = StatusCode::BAD_GATEWAY;
    }
    let mut outgoing = response.send_response(head, false)?;
    let (reader, writer) = match socket {
        Ok(socket) => socket.into_split(),
        Err(text) => {
            outgoing.send_data(text.into(), true)?;
            return discard(&mut incoming).await;
        }
    };
    let inward = async {
        // swarmd may respond and close before it has read an upload. The response must arrive.
        let _ = receive(&mut incoming, writer).await;
        discard(&mut incoming).await
    };
    tokio::try_join!(send(reader, outgoing), inward).map(drop)
}

/// Copies a socket's data and its end to a stream. Fails as soon as the stream is reset.
async fn send(mut from: OwnedReadHalf, mut to: SendStream<Bytes>) -> Result<(), h2::Error> {
    let mut buffer = BytesMut::new();
    loop {
        if buffer.capacity() == 0 {
            buffer.reserve(CHUNK);
        }
        let count = tokio::select! {
            read = from.read_buf(&mut buffer) => read.unwrap_or(0),
            reason = poll_fn(|cx| to.poll_reset(cx)) => return Err(reason?.into()),
        };
        if count == 0 {
            return to.send_data(Bytes::new(), true);
        }
        to.reserve_capacity(count);
        while to.capacity() == 0 {
            poll_fn(|cx| to.poll_capacity(cx))
                .await
                .ok_or(Reason::CANCEL)??;
        }
        to.send_data(buffer.split().freeze(), false)?;
    }
}

/// Copies a stream's data to a socket. Dropping `to` passes the end on.
async fn receive(from: &mut RecvStream, mut to: OwnedWriteHalf) -> Result<(), h2::Error> {
    while let Some(data) = from.data().await {
        let data = data?;
        from.flow_control().release_capacity(data.len())?;
        to.write_all(&data).await.map_err(|_| Reason::CANCEL)?;
    }
    Ok(())
}

async fn discard(from: &mut RecvStream) -> Result<(), h2::Error> {
    while let Some(data) = from.data().await {
        from.flow_control().release_capacity(data?.len())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

    use super::*;

    /// Returns a client, and swarmd's ends of its connections.
    async fn connected() -> (Client, UnboundedReceiver<UnixStream>) {
        let (near, far) = UnixStream::pair().unwrap();
        let (accept, accepted) = unbounded_channel();
        tokio::spawn(serve(far, move |api: &str| {
            if api != "grpc" {
                return Err(format!("no {api}"));
            }
            let (near, far) = UnixStream::pair().unwrap();
            accept.send(far).unwrap();
            Ok(near)
        }));
        let (client, running) = Client::over(near).await.unwrap();
        tokio::spawn(running);
        (client, accepted)
    }

    #[tokio::test]
    async fn a_paused_reader_stops_no_other_connection() {
        let (client, mut accepted) = connected().await;
        let size = 3 * u64::from(WINDOW);
        let mut all = Vec::new();
        for _ in 0..3 {
            all.push(client.open("grpc").await.unwrap());
            let mut far = accepted.recv().await.unwrap();
            tokio::spawn(async move {
                let mut data = tokio::io::repeat(7).take(size);
                tokio::io::copy(&mut data, &mut far).await.unwrap();
            });
        }
        for mut near in all {
            let count = tokio::io::copy(&mut near, &mut tokio::io::sink()).await;
            assert_eq!(count.unwrap(), size);
        }
    }

    #[tokio::test]
    async fn errors_half_closes_and_closes_are_passed_on() {
        let (client, mut accepted) = connected().await;
        assert_eq!(client.open("other").await.unwrap_err(), "no other");
        let mut near = client.open("grpc").await.unwrap();
        let mut far = accepted.recv().await.unwrap();
        near.shutdown().await.unwrap();
        assert!(far.read_u8().await.is_err());
        far.write_u8(7).await.unwrap();
        assert_eq!(near.read_u8().await.unwrap(), 7);
        drop(near);
        while far.write_all(&[0; 1024]).await.is_ok() {}
    }
}
