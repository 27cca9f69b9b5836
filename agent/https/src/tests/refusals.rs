//! A gRPC backend refuses calls, for causes that lie with other clients of the same connection.

use h2::client::ResponseFuture;
use h2::{Reason, RecvStream, SendStream};

use super::*;

const KEPT: usize = 64 << 10;

/// Reads at least `count` bytes, or until the end.
async fn read(body: &mut RecvStream, count: usize) -> Vec<u8> {
    let mut all = Vec::new();
    while all.len() < count
        && let Some(Ok(data)) = body.data().await
    {
        let _ = body.flow_control().release_capacity(data.len());
        all.extend(data);
    }
    all
}

/// Starts a backend that allows three streams. `refuses` gets the indexes of the connection and of
/// the call on it, once `count` bytes have arrived. Other calls get their whole body back.
async fn backend(count: usize, refuses: fn(usize, usize) -> bool) -> SocketAddr {
    let (listener, addr) = listen().await;
    let serve = move |socket: TcpStream, connection| async move {
        let mut builder = h2::server::Builder::new();
        let handshake = builder.max_concurrent_streams(3).handshake(socket);
        let (mut server, mut calls) = (handshake.await.unwrap(), 0..);
        while let Some(Ok((mut request, mut respond))) = server.accept().await {
            let is_refused = refuses(connection, calls.next().unwrap());
            tokio::spawn(async move {
                let mut body = read(request.body_mut(), count).await;
                if is_refused {
                    return respond.send_reset(Reason::REFUSED_STREAM);
                }
                let response = Response::builder().header("connection-index", connection);
                let sent = respond.send_response(response.body(()).unwrap(), false);
                body.extend(read(request.body_mut(), usize::MAX).await);
                let _ = sent.unwrap().send_data(Bytes::from(body), true);
            });
        }
    };
    tokio::spawn(async move {
        for connection in 0..100 {
            tokio::spawn(serve(listener.accept().await.unwrap().0, connection));
        }
    });
    addr
}

async fn site(count: usize, refuses: fn(usize, usize) -> bool) -> Site {
    Site::new(&[("/a.B", &[backend(count, refuses).await])]).await
}

fn message(size: usize) -> Bytes {
    (0..=250).cycle().take(size).collect()
}

/// Sends `size` bytes as a new client.
async fn call(site: &Site, size: usize, ends: bool) -> (ResponseFuture, SendStream<Bytes>) {
    let handshake = h2::client::handshake(site.connect("h2").await);
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let (request, is_empty) = (grpc("/a.B/C").map(drop), ends && size == 0);
    let (response, mut upload) = sender.send_request(request, is_empty).unwrap();
    if size > 0 {
        upload.send_data(message(size), ends).unwrap();
    }
    (response, upload)
}

#[tokio::test]
async fn a_refused_call_is_sent_again_with_its_whole_body() {
    for size in [0, 5, KEPT] {
        for rest in ["", "after the response has begun"] {
            let site = site(size, |connection, _| connection < 2).await;
            let (response, mut upload) = call(&site, size, rest.is_empty()).await;
            let mut body = response.await.unwrap().into_body();
            if !rest.is_empty() {
                upload.send_data(rest.into(), true).unwrap();
            }
            let expected = [&message(size), rest.as_bytes()].concat();
            assert_eq!(read(&mut body, usize::MAX).await, expected);
        }
    }
}

#[tokio::test]
async fn the_client_may_repeat_a_call_that_is_too_large_or_refused_too_often() {
    let large = site(KEPT + 1, |connection, _| connection < 1).await;
    let stubborn = site(1, |connection, _| connection < 3).await;
    for (site, size) in [(large, KEPT + 1), (stubborn, 1)] {
        let refused = call(&site, size, true).await.0.await.unwrap_err();
        assert_eq!(refused.reason(), Some(Reason::REFUSED_STREAM));
        assert_eq!(call(&site, size, true).await.0.await.unwrap().status(), 200);
    }
}

#[tokio::test]
async fn cancelled_calls_keep_counting_against_the_limit_of_their_connection() {
    let site = site(KEPT + 1, |_, call| call >= 3).await;
    for _ in 0..10 {
        let (response, mut upload) = call(&site, KEPT + 1, false).await;
        assert_eq!(response.await.unwrap().status(), 200);
        upload.send_reset(Reason::CANCEL);
    }
}

#[tokio::test]
async fn completed_calls_leave_room_on_their_connection() {
    let site = site(1, |_, _| false).await;
    for _ in 0..10 {
        let mut response = call(&site, 1, true).await.0.await.unwrap();
        assert_eq!(response.headers()["connection-index"], "0");
        assert_eq!(read(response.body_mut(), usize::MAX).await, message(1));
    }
}

#[tokio::test]
async fn calls_that_the_backend_ends_first_leave_room_on_their_connection() {
    let (listener, addr) = listen().await;
    let site = Site::new(&[("/a.B", &[addr])]).await;
    tokio::spawn(async move {
        let socket = listener.accept().await.unwrap().0;
        drop(listener);
        let mut builder = h2::server::Builder::new();
        let handshake = builder
            .max_concurrent_streams(3)
            .handshake::<_, Bytes>(socket);
        let mut server = handshake.await.unwrap();
        while let Some(Ok((_, mut respond))) = server.accept().await {
            let mut stream = respond.send_response(Response::new(()), false).unwrap();
            stream.send_trailers(HeaderMap::new()).unwrap();
        }
    });
    for _ in 0..10 {
        let (response, _upload) = call(&site, 1, false).await;
        let mut response = response.await.unwrap();
        assert_eq!(response.status(), 200);
        assert!(response.body_mut().trailers().await.unwrap().is_some());
    }
}

#[tokio::test]
async fn a_closing_backend_gets_again_only_the_calls_that_it_has_not_processed() {
    for (last_processed, status) in [(0, 200), (1, 502)] {
        let ((listener, closing), other) = (listen().await, backend(1, |_, _| false).await);
        let site = Site::new(&[("/a.B", &[closing, other])]).await;
        let (response, _upload) = call(&site, 50, true).await;
        let (mut socket, mut received) = (listener.accept().await.unwrap().0, Vec::new());
        while !received.windows(50).any(|it| it == message(50)) {
            assert!(socket.read_buf(&mut received).await.unwrap() > 0);
        }
        let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        let go_away = [
            0,
            0,
            8,
            7,
            0,
            0,
            0,
            0,
            0,
            0,
            0,
            0,
            last_processed,
            0,
            0,
            0,
            0,
        ];
        socket
            .write_all(&[&settings[..], &go_away].concat())
            .await
            .unwrap();
        socket.shutdown().await.unwrap();
        assert_eq!(response.await.unwrap().status(), status);
    }
}

#[tokio::test]
async fn a_refusal_does_not_move_a_client_off_its_task() {
    let one = backend(0, |_, call| call > 0).await;
    let mut two = backend(0, |_, call| call > 0).await;
    two.set_ip("::ffff:127.0.0.1".parse().unwrap());
    let site = Site::of(vec![(
        "web",
        route("", |it| it.affinity = true),
        &[one, two],
    )])
    .await;
    let first = site.ask_http2(grpc("/")).await;
    let mut request = grpc("/");
    request
        .headers_mut()
        .insert("cookie", first.headers()["set-cookie"].clone());
    let second = site.ask_http2(request).await;
    assert_eq!(second.headers()["connection-index"], "1");
    assert_eq!(second.headers().get("set-cookie"), None);
}
