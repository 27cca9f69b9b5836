//! The proxy between real clients and backends on the loopback interface.

mod access;
mod balancers;
mod options;
mod refusals;
mod transparency;

use std::net::SocketAddr;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use swarm_proto::v1::{HostCertificate, OpenChallenges, ProxyRoute, Route};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::*;

const HOST: &str = "shop.example";

struct Site {
    proxy: Proxy,
    http: SocketAddr,
    https: SocketAddr,
    roots: Arc<rustls::RootCertStore>,
    certificates: HostCertificates,
    log: tempfile::TempDir,
}

async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    (listener, addr)
}

/// Reads up to the end of a head, or of the stream.
async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n")
        && let Ok(byte) = stream.read_u8().await
    {
        head.push(byte);
    }
    String::from_utf8(head).unwrap()
}

/// Sends `request`, and returns the response up to the end of the connection.
async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> String {
    let _ = stream.write_all(request.as_bytes()).await;
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    String::from_utf8(response).unwrap()
}

fn get(target: &str, headers: &str) -> String {
    format!("GET {target} HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n{headers}\r\n")
}

fn grpc(path: &str) -> Request<Full<Bytes>> {
    let request = Request::post(format!("https://{HOST}{path}"));
    request
        .header("content-type", "application/grpc")
        .body(Full::default())
        .unwrap()
}

/// Starts a backend that answers each request with `name` and the request's head.
async fn echo(name: &'static str) -> SocketAddr {
    let (listener, addr) = listen().await;
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let body = format!("{name} {}", read_head(&mut stream).await);
            let head = format!("HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
            let _ = stream.write_all((head + &body).as_bytes()).await;
        }
    });
    addr
}

/// Starts a backend that sends `response` to each request as soon as it has the head, and closes.
async fn canned(response: &str) -> SocketAddr {
    let ((listener, addr), response) = (listen().await, response.to_owned());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            read_head(&mut stream).await;
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    addr
}

/// Returns a route of the site to port 80.
fn route(path: &str, edit: impl FnOnce(&mut Route)) -> Route {
    let mut route = Route::at(&format!("{HOST}{path}"));
    route.port = 80;
    edit(&mut route);
    route
}

/// Checks that `response` has each of `parts`, or lacks it if it begins with "!".
#[track_caller]
fn assert_has(response: &str, parts: &[&str]) {
    for part in parts {
        let (text, is_wanted) = part
            .strip_prefix('!')
            .map_or((*part, true), |it| (it, false));
        assert_eq!(response.contains(text), is_wanted, "{part}: {response}");
    }
}

impl Site {
    async fn new(routes: &[(&str, &[SocketAddr])]) -> Self {
        let log = tempfile::tempdir().unwrap();
        let proxy = Proxy::new(None, log.path()).unwrap();
        let made = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
        let pem = made.cert.pem() + &made.signing_key.serialize_pem();
        let certificates = HostCertificates {
            certificates: vec![HostCertificate {
                host: HOST.to_owned(),
                pem: pem.into(),
            }],
            thumbprint: "print".to_owned(),
            challenges: Some(OpenChallenges {
                tokens: vec!["to-ken".to_owned()],
            }),
            ..HostCertificates::default()
        };
        assert!(proxy.set_certificates(&certificates).is_empty());
        let mut roots = rustls::RootCertStore::empty();
        roots.add(made.cert.der().clone()).unwrap();
        let ((plain, http), (secure, https)) = (listen().await, listen().await);
        tokio::spawn(proxy.clone().serve(plain, Scheme::Http));
        tokio::spawn(proxy.clone().serve(secure, Scheme::Https));
        let roots = Arc::new(roots);
        let site = Self {
            proxy,
            http,
            https,
            roots,
            certificates,
            log,
        };
        site.route(routes, &[]);
        site
    }

    fn route(&self, routes: &[(&str, &[SocketAddr])], skipped: &[&str]) {
        let routes = routes.iter().map(|(path, backends)| ProxyRoute {
            last_resorts: Vec::new(),
            route: Some(Route {
                max_body: if path.starts_with("/a.B") { 0 } else { 100 },
                tls_secret: if *path == "/.well-known" { "own" } else { "" }.to_owned(),
                ..Route::at(&format!("{HOST}{path}"))
            }),
            service: format!("web{path}"),
            distances: Vec::new(),
            backends: backends.iter().map(ToString::to_string).collect(),
        });
        self.proxy.set_routes(&ProxyRoutes {
            routes: routes.collect(),
            skipped: skipped.iter().map(ToString::to_string).collect(),
        });
    }

    /// Starts a proxy with routes of these services to these backends.
    async fn of(routes: Vec<(&str, Route, &[SocketAddr])>) -> Self {
        let routes = routes
            .into_iter()
            .map(|(service, route, backends)| ProxyRoute {
                route: Some(route),
                service: service.to_owned(),
                backends: backends.iter().map(ToString::to_string).collect(),
                ..ProxyRoute::default()
            });
        let site = Self::new(&[]).await;
        site.proxy.set_routes(&ProxyRoutes {
            routes: routes.collect(),
            ..ProxyRoutes::default()
        });
        site
    }

    fn configure(&mut self, edit: impl FnOnce(&mut HostCertificates)) {
        edit(&mut self.certificates);
        assert!(self.proxy.set_certificates(&self.certificates).is_empty());
    }

    async fn connect(&self, protocol: &str) -> TlsStream<TcpStream> {
        let stream = TcpStream::connect(self.https).await.unwrap();
        self.secure(stream, HOST, protocol).await.unwrap()
    }

    /// Asks for the certificate of `name`, and checks that it is the site's.
    async fn secure(
        &self,
        stream: TcpStream,
        name: &str,
        protocol: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        let provider = Arc::new(swarm_tls::provider());
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(self.roots.clone())
            .with_no_client_auth();
        config.alpn_protocols = vec![protocol.into()];
        config.enable_sni = !name.is_empty();
        let name = if name.is_empty() { HOST } else { name };
        let connector = TlsConnector::from(Arc::new(config));
        connector
            .connect(name.to_owned().try_into().unwrap(), stream)
            .await
    }

    async fn ask_plain(&self, request: &str) -> String {
        exchange(TcpStream::connect(self.http).await.unwrap(), request).await
    }

    async fn ask(&self, request: &str) -> String {
        exchange(self.connect("http/1.1").await, request).await
    }

    async fn ask_http2(&self, request: Request<Full<Bytes>>) -> Response<Incoming> {
        self.connect_http2()
            .await
            .send_request(request)
            .await
            .unwrap()
    }

    async fn connect_http2(&self) -> hyper::client::conn::http2::SendRequest<Full<Bytes>> {
        let stream = TokioIo::new(self.connect("h2").await);
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
        let (sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        sender
    }
}

#[tokio::test]
async fn the_longest_prefix_of_whole_segments_wins() {
    let site = Site::new(&[("", &[echo("web").await]), ("/api", &[echo("api").await])]).await;
    for (target, name) in [
        ("/", "web"),
        ("/api", "api"),
        ("/api/a?b", "api"),
        ("/apiary", "web"),
    ] {
        let response = site.ask(&get(target, "")).await;
        assert!(
            response.contains(&format!("{name} GET {target} HTTP/1.1")),
            "{response}"
        );
    }
    site.proxy.stop().await;
    let log = std::fs::read_to_string(site.log.path().join("access.log")).unwrap();
    let line: serde_json::Value = serde_json::from_str(log.lines().nth(2).unwrap()).unwrap();
    assert_eq!(
        (&line["path"], &line["status"]),
        (&"/api/a".into(), &200.into())
    );
    let counts = site.proxy.metrics().requests.into_iter();
    let counts: Vec<_> = counts
        .map(|it| (it.service, it.status_class, it.count))
        .collect();
    assert_eq!(
        counts,
        [("web".to_owned(), 2, 2), ("web/api".to_owned(), 2, 2)]
    );
    site.proxy.set_routes(&ProxyRoutes::default());
    assert_eq!(site.proxy.metrics().requests, []);
}

#[tokio::test]
async fn a_client_cannot_forge_or_remove_the_forwarded_headers() {
    let site = Site::new(&[("", &[echo("web").await])]).await;
    let forged = "X-Forwarded-For: evil\r\nX_Forwarded_Host: evil\r\nForwarded: for=evil\r\n\
                  Trailer: evil, X-Real-IP\r\nUpgrade: h2c\r\nConnection: x-forwarded-proto, upgrade\r\n";
    let response = site.ask(&get("/", forged)).await.to_lowercase();
    assert!(
        !response.contains("evil") && !response.contains("h2c"),
        "{response}"
    );
    for header in [
        "for: 127.0.0.1",
        "proto: https",
        "host: shop.example",
        "port: 443",
    ] {
        assert!(
            response.contains(&format!("x-forwarded-{header}\r\n")),
            "{response}"
        );
    }
}

#[tokio::test]
async fn plain_http_answers_challenges_and_redirects_the_rest() {
    let site = Site::new(&[("/api", &[])]).await;
    let ask = async |request: &str| site.ask_plain(request).await;
    let challenge = get("/.well-known/acme-challenge/to-ken", "");
    assert!(ask(&challenge).await.ends_with("\r\n\r\nto-ken.print"));
    assert!(
        ask(&challenge.replace(HOST, "other"))
            .await
            .contains(" 404 ")
    );
    assert!(
        ask(&challenge.replace("to-ken", "a.b"))
            .await
            .contains(" 308 ")
    );
    assert!(
        ask(&get("/a?b", ""))
            .await
            .contains("location: https://shop.example/a?b\r\n")
    );
}

#[tokio::test]
async fn malformed_and_huge_requests_reach_no_backend() {
    let site = Site::new(&[("/api", &[echo("api").await])]).await;
    let huge = format!("A: {}\r\n", "a".repeat(limits::HEAD_MAX));
    for (request, status) in [
        (get("/api/%2e%2E/admin", ""), 400),
        (get("/api/..;/admin", ""), 400),
        (get("/api", "Host: other\r\n"), 400),
        (
            get("/api", "Content-Length: 1\r\nContent-Length: 2\r\n"),
            400,
        ),
        (get("/api", "").replace(HOST, "a@shop.example"), 400),
        ("\0\0\0\r\n\r\n".to_owned(), 400),
        (
            get(
                "/api",
                "Content-Length: 1\r\nTransfer-Encoding: chunked\r\n",
            ),
            400,
        ),
        (
            get(
                "/api",
                "Transfer-Encoding: chunked\r\nContent-Length: 1\r\n",
            ),
            400,
        ),
        (
            get("/api", "Transfer-Encoding: gzip, chunked\r\n") + "0\r\n\r\n",
            501,
        ),
        (
            get(
                "/api",
                "Upgrade: a\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n",
            ),
            400,
        ),
        (get("/other", ""), 404),
        (get("shop.example:22", "").replace("GET", "CONNECT"), 405),
        (get("/api", "Content-Length: 101\r\n"), 413),
        (get("/api", &huge)[..limits::HEAD_MAX].to_owned(), 431),
    ] {
        let response = site.ask(&request).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{status}: {response}"
        );
    }
}

#[tokio::test]
async fn a_chunked_body_is_cut_off_at_the_limit() {
    let (_silent, addr) = listen().await;
    let site = Site::new(&[("", &[addr])]).await;
    let head = get("/", "Transfer-Encoding: chunked\r\n").replace("GET", "POST");
    let response = site
        .ask(&format!("{head}65\r\n{}\r\n0\r\n\r\n", "a".repeat(101)))
        .await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
}

#[tokio::test]
async fn a_failed_connection_is_retried_and_a_sent_post_is_not() {
    // Nothing listens on this port.
    let closed = SocketAddr::from(([127, 0, 0, 1], 1));
    let (dropping, addr) = listen().await;
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = dropping.accept().await {
            read_head(&mut stream).await;
        }
    });
    let (web, post) = (echo("web").await, get("/", "").replace("GET", "POST"));
    for (first, request, status) in [
        (closed, &post, 200),
        (addr, &get("/", ""), 200),
        (addr, &post, 502),
    ] {
        let response = Site::new(&[("", &[first, web])]).await.ask(request).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{response}"
        );
    }
}

#[tokio::test]
async fn a_request_leaves_a_failed_backend_and_waits_for_a_new_one() {
    let (silent, addr) = listen().await;
    let site = Site::new(&[("", &[addr])]).await;
    let replace = async {
        let (mut stream, _) = silent.accept().await.unwrap();
        read_head(&mut stream).await;
        site.route(&[("", &[])], &["127.0.0.1"]);
        assert_eq!(read_head(&mut stream).await, "");
        site.route(&[("", &[echo("new").await])], &[]);
    };
    let request = get("/", "");
    let (response, ()) = tokio::join!(site.ask(&request), replace);
    assert!(response.contains("new GET /"), "{response}");
}

#[tokio::test]
async fn a_withdrawn_backend_finishes_its_request_and_is_disconnected() {
    let (old, addr) = listen().await;
    let site = Site::new(&[("", &[addr])]).await;
    let backend = async {
        let (mut stream, _) = old.accept().await.unwrap();
        read_head(&mut stream).await;
        site.route(&[("", &[])], &[]);
        exchange(stream, "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nold").await
    };
    let request = get("/", "");
    let (response, rest) = tokio::join!(site.ask(&request), backend);
    assert!(response.ends_with("old") && rest.is_empty(), "{response}");
}

#[tokio::test]
async fn a_websocket_carries_data_both_ways() {
    let (listener, addr) = listen().await;
    let site = Site::new(&[("", &[addr])]).await;
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        assert!(read_head(&mut stream).await.contains("Upgrade: websocket"));
        stream
            .write_all(format!("HTTP/1.1 101 OK\r\n{upgrade}").as_bytes())
            .await
            .unwrap();
        let byte = stream.read_u8().await.unwrap();
        stream.write_u8(byte + 1).await.unwrap();
    });
    let mut stream = site.connect("http/1.1").await;
    let request = format!("GET / HTTP/1.1\r\nHost: {HOST}\r\n{upgrade}");
    stream.write_all(request.as_bytes()).await.unwrap();
    assert!(read_head(&mut stream).await.starts_with("HTTP/1.1 101 "));
    assert_eq!(exchange(stream, "a").await, "b");
}

#[tokio::test]
async fn http2_becomes_http1_with_one_cookie_header() {
    let site = Site::new(&[("", &[echo("web").await])]).await;
    let request = Request::get("https://shop.example/a")
        .header("cookie", "a=1")
        .header("cookie", "b=2");
    let response = site.ask_http2(request.body(Full::default()).unwrap()).await;
    let body = response.collect().await.unwrap().to_bytes();
    let seen = String::from_utf8_lossy(&body);
    for part in ["GET /a HTTP/1.1", "host: shop.example", "cookie: a=1; b=2"] {
        assert!(seen.contains(part), "{seen}");
    }
}

#[tokio::test]
async fn grpc_reaches_its_backend_over_http2_and_keeps_its_trailers() {
    let (listener, addr) = listen().await;
    let site = Site::new(&[("", &[addr]), ("/a.B", &[addr])]).await;
    let service = service_fn(async |request: Request<Incoming>| {
        assert_eq!(request.headers()["te"], "trailers");
        let data = request.collect().await.unwrap().to_bytes();
        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 7.into())]);
        let frames = [Frame::data(data), Frame::trailers(trailers)].map(Ok::<_, !>);
        Ok::<_, !>(Response::new(StreamBody::new(futures::stream::iter(
            frames,
        ))))
    });
    tokio::spawn(async move {
        let stream = TokioIo::new(listener.accept().await.unwrap().0);
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        server.serve_connection(stream, service).await
    });
    // A stream has no size limit by default.
    let data = Bytes::from(vec![1; 1000]);
    let request = Request::post("https://shop.example/a.B/C")
        .header("content-type", "application/grpc+proto");
    let response = site
        .ask_http2(request.body(Full::new(data.clone())).unwrap())
        .await;
    let body = response.collect().await.unwrap();
    assert_eq!(body.trailers().unwrap()["grpc-status"], "7");
    assert_eq!(body.to_bytes(), data);
    let limited = grpc("/other").map(|_| Full::new(data));
    assert_eq!(site.ask_http2(limited).await.status(), 413);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_never_finishes_its_request_is_disconnected() {
    let site = Site::new(&[]).await;
    for (addr, start) in [
        (site.http, "GET / HTTP/1.1\r\nHost: a"),
        (site.https, "\x16\x03"),
    ] {
        assert_eq!(
            exchange(TcpStream::connect(addr).await.unwrap(), start).await,
            ""
        );
    }
}

/// Starts a gRPC backend whose response to `/endless` never ends.
async fn streaming() -> SocketAddr {
    let (listener, addr) = listen().await;
    let service = service_fn(async |request: Request<Incoming>| {
        let count = if request.uri().path() == "/endless" {
            usize::MAX
        } else {
            1000
        };
        let frame = || Ok::<_, !>(Frame::data(Bytes::from_static(&[0; 16 << 10])));
        let frames = std::iter::repeat_with(frame).take(count);
        Ok::<_, !>(Response::new(StreamBody::new(futures::stream::iter(
            frames,
        ))))
    });
    tokio::spawn(async move {
        let stream = TokioIo::new(listener.accept().await.unwrap().0);
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        server.serve_connection(stream, service).await
    });
    addr
}

#[tokio::test]
async fn grpc_clients_that_do_not_read_delay_no_other() {
    let site = Site::new(&[("", &[streaming().await])]).await;
    let mut unread = Vec::new();
    for _ in 0..4 {
        unread.push(site.ask_http2(grpc("/endless")).await);
    }
    let body = site.ask_http2(grpc("/")).await.collect().await.unwrap();
    assert_eq!(body.to_bytes().len(), 16_000 << 10);
}

#[tokio::test]
async fn a_client_has_a_limited_number_of_requests_in_progress() {
    // The requests wait for a backend.
    let site = Site::new(&[("", &[])]).await;
    let mut responses = Vec::new();
    for _ in 0..=limits::CLIENT_REQUESTS_MAX / 100 {
        let mut sender = site.connect_http2().await;
        responses.extend((0..100).map(|_| sender.send_request(grpc("/"))));
    }
    let first = futures::future::select_all(responses.into_iter().map(Box::pin));
    assert_eq!(first.await.0.unwrap().status(), 429);
}

#[tokio::test]
async fn a_get_keeps_its_chunked_body() {
    let (listener, addr) = listen().await;
    let site = Site::new(&[("", &[addr])]).await;
    let request = get("/", "Transfer-Encoding: chunked\r\n") + "2\r\nab\r\n0\r\n\r\n";
    let backend = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        assert!(read_head(&mut stream).await.contains("chunked"));
        assert_eq!(read_head(&mut stream).await, "2\r\nab\r\n0\r\n\r\n");
        stream.write_all(b"HTTP/1.1 204 OK\r\n\r\n").await.unwrap();
    };
    let (response, ()) = tokio::join!(site.ask(&request), backend);
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
}

#[tokio::test]
async fn a_challenge_over_https_reaches_the_service_unless_it_is_the_clusters() {
    let site = Site::new(&[("", &[echo("web").await])]).await;
    let challenge = |token| get(&format!("/.well-known/acme-challenge/{token}"), "");
    assert!(
        site.ask(&challenge("to-ken"))
            .await
            .ends_with("to-ken.print")
    );
    assert!(site.ask(&challenge("theirs")).await.contains("web GET"));
}

#[tokio::test]
async fn a_stopping_proxy_answers_the_first_request_of_an_accepted_connection() {
    let site = Site::new(&[("", &[echo("web").await])]).await;
    let stream = site.connect("http/1.1").await;
    site.proxy.0.stopping.cancel();
    tokio::task::yield_now().await;
    assert!(exchange(stream, &get("/", "")).await.contains("web GET"));
}

#[tokio::test]
async fn paused_uploads_of_tiny_frames_arrive_and_delay_no_other() {
    const FRAMES: usize = 5000;
    let (listener, addr) = listen().await;
    let site = Site::new(&[("/a.B", &[addr])]).await;
    let resume = tokio_util::sync::CancellationToken::new();
    let resumed = resume.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let resumed = resumed.clone();
        async move {
            if request.uri().path() == "/a.B/paused" {
                resumed.cancelled().await;
            }
            let data = request.collect().await.unwrap().to_bytes();
            let response = Response::builder().header("size", data.len());
            response.body(Full::<Bytes>::default())
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                .initial_stream_window_size(swarm_proto::windows::NARROW)
                .initial_connection_window_size(swarm_proto::windows::CONNECTION)
                .serve_connection(TokioIo::new(stream), service.clone());
            tokio::spawn(connection);
        }
    });
    let stream = site.connect("h2").await;
    let (mut sender, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let mut responses = Vec::new();
    // The streams take turns, so the last one ends after the others have sent all their frames.
    for path in ["/a.B/paused"; 5].into_iter().chain(["/a.B/other"]) {
        sender = sender.ready().await.unwrap();
        let (response, mut body) = sender.send_request(grpc(path).map(drop), false).unwrap();
        for frame in 1..=FRAMES {
            let data = Bytes::from_static(&[0; 50]);
            body.send_data(data, frame == FRAMES).unwrap();
        }
        responses.push(response);
    }
    for response in responses.into_iter().rev() {
        assert_eq!(response.await.unwrap().headers()["size"], "250000");
        resume.cancel();
    }
}
