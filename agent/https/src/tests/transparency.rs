//! What works through a published port works through a route.

use super::*;

#[tokio::test]
async fn odd_requests_reach_the_task() {
    let site = Site::new(&[("", &[echo("web").await])]).await;
    let many = String::from_iter((0..500).map(|it| format!("x-{it}: a\r\n")));
    for (request, part) in [
        (get(r#"/?q={"a":1}>"#, ""), "GET /?q={%22a%22:1}%3E "),
        (get("/", &many), "x-499: a"),
        (get("/", "SOAPAction: a\r\n"), "SOAPAction: a"),
        (get("/", "Upgrade: DERP\r\n"), "Upgrade: DERP"),
        (get("/", "Upgrade: DERP, H2C\r\n"), "!DERP"),
    ] {
        assert_has(&site.ask(&request).await, &["web GET", part]);
    }
}

#[tokio::test]
async fn odd_responses_and_early_hints_reach_an_http2_client() {
    let many = "A: b\r\n".repeat(500);
    let response = format!(
        "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n\
         HTTP/1.1 200 OK\r\n{many}C : d\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nok"
    );
    let site = Site::new(&[("", &[canned(&response).await])]).await;
    let (mut sender, connection) = h2::client::handshake(site.connect("h2").await)
        .await
        .unwrap();
    tokio::spawn(connection);
    let request = Request::get("https://shop.example/").body(()).unwrap();
    let (mut response, _) = sender.send_request(request, true).unwrap();
    let hints = std::future::poll_fn(|cx| response.poll_informational(cx)).await;
    assert_eq!(hints.unwrap().unwrap().headers()["link"], "</a>");
    let headers = response.await.unwrap().into_parts().0.headers;
    let count = |name| headers.get_all(name).iter().count();
    assert_eq!(["a", "c", "content-length"].map(count), [500, 1, 1]);
}

#[tokio::test]
async fn a_client_that_sends_its_whole_body_first_gets_an_early_response() {
    const SIZE: usize = 24 << 20;
    let backend = canned("HTTP/1.1 422 No\r\nContent-Length: 0\r\n\r\n").await;
    let site = Site::new(&[("", &[backend]), ("/a.B", &[backend])]).await;
    for (path, status) in [("/", " 413 "), ("/a.B", " 422 ")] {
        let head = get(path, &format!("Content-Length: {SIZE}\r\n")).replace("GET", "PUT");
        let mut stream = site.connect("http/1.1").await;
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.write_all(&vec![0; SIZE]).await.unwrap();
        stream.flush().await.unwrap();
        assert_has(&read_head(&mut stream).await, &[status]);
    }
}

#[tokio::test]
async fn a_backends_limit_of_streams_is_no_limit_for_clients() {
    let (listener, addr) = listen().await;
    let site = Site::new(&[("", &[addr])]).await;
    let endless = service_fn(async |_: Request<Incoming>| {
        let frames = futures::stream::pending::<Result<Frame<Bytes>, !>>();
        Ok::<_, !>(Response::new(StreamBody::new(frames)))
    });
    let connections = Arc::new(parking_lot::Mutex::new(0));
    let counted = Arc::clone(&connections);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            *counted.lock() += 1;
            let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            let server = server.max_concurrent_streams(3);
            tokio::spawn(server.serve_connection(TokioIo::new(stream), endless));
        }
    });
    let mut open = Vec::new();
    for _ in 0..7 {
        open.push(site.ask_http2(grpc("/")).await);
    }
    assert!(open.iter().all(|it| it.status() == 200));
    // A slow connect counts as distant, and such backends have two pools.
    assert!((3..=4).contains(&*connections.lock()));
}

#[tokio::test]
async fn only_the_challenges_of_open_orders_are_answered() {
    let mut site = Site::new(&[("", &[echo("web").await])]).await;
    let tokens = vec!["ours".to_owned()];
    site.configure(|it| it.challenges = Some(OpenChallenges { tokens }));
    for (token, part) in [("ours", "ours.print"), ("theirs", "proto: http\r\n")] {
        let request = get(&format!("/.well-known/acme-challenge/{token}"), "");
        assert_has(&site.ask_plain(&request).await, &[part]);
    }
}

#[tokio::test]
async fn a_request_that_cannot_be_parsed_is_logged_with_the_cause() {
    let site = Site::new(&[]).await;
    assert_has(&site.ask(&get("/", "A B: c\r\n")).await, &[" 400 "]);
    site.proxy.stop().await;
    let log = std::fs::read_to_string(site.log.path().join("access.log")).unwrap();
    assert_has(&log, &[r#""status":400"#, "not valid HTTP/1.1"]);
}

#[tokio::test]
async fn an_empty_message_has_the_length_that_its_protocol_needs() {
    let empty = canned("HTTP/1.1 204 OK\r\nContent-Length: 5\r\n\r\n").await;
    let site = Site::new(&[("", &[echo("web").await]), ("/empty", &[empty])]).await;
    let handshake = h2::client::handshake(site.connect("h2").await);
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let mut post = async |path: &str| {
        let request = Request::post(format!("https://{HOST}{path}")).body(());
        let (response, _) = sender.send_request(request.unwrap(), true).unwrap();
        response.await.unwrap()
    };
    let received = post("/").await.into_body().data().await.unwrap().unwrap();
    assert_has(str::from_utf8(&received).unwrap(), &["content-length: 0"]);
    assert_eq!(post("/empty").await.headers().get("content-length"), None);
}
