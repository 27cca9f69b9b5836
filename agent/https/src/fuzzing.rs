//! Fuzzes the proxy between a client that sends arbitrary bytes and a backend on the loopback
//! interface. Built only with the `fuzzing` feature.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response, StatusCode, Version};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use swarm_proto::v1::{HostCertificates, OpenChallenges, ProxyRoute, ProxyRoutes, Route};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};

use crate::activity::Activity;
use crate::client::Client;
use crate::connection::{serve_http1, serve_http2};
use crate::{Proxy, Scheme, headers};

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
/// The route's `max-body`.
const BODY_MAX: usize = 64;
/// The number of turns that the runtime gets for one input. All tasks share one thread, so a request
/// needs only a few.
const TURNS: usize = 64;
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The head and the body size of each request that reached the backend.
type Received = Arc<Mutex<Vec<(Parts, usize)>>>;

/// A proxy with the one route `shop.example/api`, and its backend.
pub struct Site {
    proxy: Proxy,
    received: Received,
    runtime: Runtime,
}

impl Site {
    /// Starts the proxy, which writes its access log into `log_dir`.
    pub fn new(log_dir: &Path) -> std::io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let listener = runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
        let proxy = Proxy::new(None, log_dir)?;
        let route = ProxyRoute {
            last_resorts: Vec::new(),
            route: Some(Route {
                max_body: BODY_MAX as u64,
                ..Route::at("shop.example/api")
            }),
            service: "api".to_owned(),
            distances: Vec::new(),
            backends: vec![listener.local_addr()?.to_string()],
        };
        proxy.set_routes(&ProxyRoutes {
            routes: vec![route],
            skipped: Vec::new(),
        });
        proxy.set_certificates(&HostCertificates {
            thumbprint: "print".to_owned(),
            challenges: Some(OpenChallenges {
                tokens: vec!["token".to_owned()],
            }),
            ..HostCertificates::default()
        });
        let received = Received::default();
        let shared = Arc::clone(&received);
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(backend(stream, Arc::clone(&shared)));
            }
        });
        Ok(Self {
            proxy,
            received,
            runtime,
        })
    }

    /// Serves one connection. The first byte selects plain HTTP, or HTTP/1 or HTTP/2 after the TLS
    /// handshake. Checks the redirects and what reached the backend, and returns how many did.
    pub fn request(&self, data: &[u8]) -> usize {
        let Some((protocol, sent)) = data.split_first() else {
            return 0;
        };
        let response = self.runtime.block_on(self.exchange(protocol % 3, sent));
        let response = String::from_utf8_lossy(&response);
        for target in response
            .split("\r\nlocation: ")
            .skip(1)
            .filter(|_| protocol % 3 < 2)
        {
            assert!(target.starts_with("https://shop.example/"), "{target}");
        }
        let received = std::mem::take(&mut *self.received.lock());
        for (head, body_size) in &received {
            assert!(*body_size <= BODY_MAX);
            check_route(head);
            check_headers(head);
        }
        received.len()
    }

    async fn exchange(&self, protocol: u8, sent: &[u8]) -> Vec<u8> {
        let client = Arc::new(Client {
            shared: Arc::clone(&self.proxy.0),
            peer: CLIENT,
            sender: CLIENT,
            sender_text: crate::headers::address_value(CLIENT),
            scheme: if protocol == 0 {
                Scheme::Http
            } else {
                Scheme::Https
            },
            activity: Activity::new(false),
            admission: self.proxy.0.quotas.admit(CLIENT),
            _connection: None,
        });
        let (mut ours, theirs) = tokio::io::duplex(usize::MAX);
        ours.write_all(sent).await.expect("the pipe is open");
        let serving = async {
            match protocol {
                2 => serve_http2(&client, theirs).await,
                _ => serve_http1(&client, theirs).await,
            }
        };
        let talking = async {
            for _ in 0..TURNS {
                tokio::task::yield_now().await;
            }
            let mut response = Vec::new();
            ours.shutdown().await?;
            ours.read_to_end(&mut response).await.map(|_| response)
        };
        let both = async { tokio::join!(serving, talking).1 };
        let ended = tokio::time::timeout(Duration::from_secs(60), both).await;
        ended
            .expect("the connection ends with its input")
            .expect("the pipe is open")
    }
}

/// Records the requests of one connection. Accepts each, and each upgrade.
async fn backend(stream: TcpStream, received: Received) -> hyper::Result<()> {
    let mut start = [0; 14];
    let is_http2 = stream.peek(&mut start).await.is_ok() && HTTP2_PREFACE.starts_with(&start);
    let service = service_fn(move |request: Request<Incoming>| {
        let received = Arc::clone(&received);
        async move {
            let ((head, mut body), mut size) = (request.into_parts(), 0);
            while let Some(Ok(frame)) = body.frame().await {
                size += frame.data_ref().map_or(0, Bytes::len);
            }
            let mut response = Response::new(Empty::<Bytes>::new());
            if let Some(protocol) = head.headers.get("upgrade") {
                *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
                headers::add_upgrade(response.headers_mut(), protocol.clone());
            }
            received.lock().push((head, size));
            hyper::Result::Ok(response)
        }
    });
    let stream = TokioIo::new(stream);
    if is_http2 {
        let server = http2::Builder::new(TokioExecutor::new());
        return server.serve_connection(stream, service).await;
    }
    http1::Builder::new()
        .serve_connection(stream, service)
        .await
}

/// Checks that a request is for the route's host name, and stays below its prefix.
fn check_route(head: &Parts) {
    let host = match head.version {
        Version::HTTP_2 => head.uri.host(),
        _ => head.headers["host"]
            .to_str()
            .ok()
            .and_then(|host| host.split(':').next()),
    };
    let host = host.expect("a host name").trim_end_matches('.');
    assert!(host.eq_ignore_ascii_case("shop.example"), "{head:?}");
    let path = head.uri.path().to_lowercase() + "/";
    let plain = path.replace("%2e", ".").replace("%2f", "/");
    assert!(
        path.starts_with("/api/") && !plain.contains("/../"),
        "{head:?}"
    );
}

/// Checks that the client has forged no origin and left no ambiguity about the request's end.
fn check_headers(head: &Parts) {
    let values = |wanted: &str| -> Vec<&[u8]> {
        let all = head.headers.iter();
        let named = all.filter(|(name, _)| name.as_str().replace('_', "-") == wanted);
        named.map(|(_, value)| value.as_bytes()).collect()
    };
    for name in ["x-forwarded-for", "x-real-ip"] {
        assert_eq!(values(name), [CLIENT.to_string().as_bytes()], "{head:?}");
    }
    assert_eq!(values("x-forwarded-proto"), [b"https"], "{head:?}");
    assert!(values("forwarded").is_empty() && values("proxy").is_empty());
    let protocols = values("upgrade").concat().to_ascii_lowercase();
    assert!(!String::from_utf8_lossy(&protocols).contains("h2c"));
    let has = |name| head.headers.contains_key(name);
    assert!(!(has("content-length") && has("transfer-encoding")));
}

/// Returns seeds for [`Site::request`].
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let http1 = [
        ("\0GET /a?b", "\r\n"),
        ("\0GET /.well-known/acme-challenge/token", "\r\n"),
        ("\x01GET /api/%2e%2e/x", "\r\n"),
        ("\x01GET https://SHOP.example.:443/api/%2e/x", "\r\n"),
        (
            "\x01GET /api",
            "X_Real_IP: a\r\nForwarded: b\r\nConnection: x-forwarded-for\r\n\r\n",
        ),
        (
            "\x01GET /api",
            "Connection: upgrade\r\nUpgrade: websocket\r\n\r\n",
        ),
        (
            "\x01PUT /api",
            "Content-Length: 2\r\nExpect: 100-continue\r\n\r\nabGET / HTTP/1.0\r\n\r\n",
        ),
        (
            "\x01POST /api",
            "Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n0\r\nA: b\r\n\r\n",
        ),
    ];
    let http1 = http1.map(|(start, rest)| {
        format!("{start} HTTP/1.1\r\nHost: shop.example\r\n{rest}").into_bytes()
    });
    let http2 = ["text/plain", "application/grpc"].map(http2_request);
    http1.into_iter().chain(http2).collect()
}

fn http2_request(content_type: &str) -> Vec<u8> {
    let frame = |kind, flags, stream, payload: &[u8]| {
        [
            &[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream],
            payload,
        ]
        .concat()
    };
    let mut fields = Vec::new();
    for field in [
        [":method", "POST"],
        [":scheme", "https"],
        [":authority", "shop.example"],
        [":path", "/api/a"],
        ["content-type", content_type],
        ["cookie", "a=1"],
        ["cookie", "b=2"],
    ] {
        // A literal field of HPACK, without Huffman coding.
        fields.push(0);
        for text in field {
            fields.push(text.len() as u8);
            fields.extend(text.bytes());
        }
    }
    let (settings, head, body) = (
        frame(4, 0, 0, b""),
        frame(1, 4, 1, &fields),
        frame(0, 1, 1, b"body"),
    );
    [&[2], HTTP2_PREFACE, &settings, &head, &body].concat()
}
