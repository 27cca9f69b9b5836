//! Runs the real `docker` CLI against a node with a fake runtime and data plane.

mod containers;
mod responses;
mod swarm_mode;

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Output, Stdio};

use http::Request;
use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
use swarm_daemon::testing::TestNode;
use swarm_docker_http::response::http_status;
use swarm_node_client as nodes;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

/// A node, with helpers that run the CLI against it.
struct Engine(TestNode);

impl std::ops::Deref for Engine {
    type Target = TestNode;
    fn deref(&self) -> &TestNode {
        &self.0
    }
}

impl Engine {
    async fn start() -> Self {
        Self::named("h1").await
    }

    async fn named(hostname: &str) -> Self {
        Self(TestNode::start(hostname).await)
    }

    fn socket(&self) -> std::path::PathBuf {
        self.dir.path().join("docker.sock")
    }

    async fn output(&self, args: &[&str]) -> Output {
        let program = "docker";
        let mut command = Command::new(program);
        command
            .args(args)
            .env("DOCKER_HOST", format!("unix://{}", self.socket().display()))
            .env("DOCKER_CONFIG", self.dir.path())
            .env_remove("DOCKER_CONTEXT")
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let output = command.output().await;
        output.unwrap_or_else(|error| {
            panic!("this test needs the real `docker` command, which cannot be started: {error}")
        })
    }

    /// Runs a command that must succeed, and returns its stdout.
    async fn docker(&self, args: &[&str]) -> String {
        let output = self.output(args).await;
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "docker {args:?}: {errors}");
        String::from_utf8(output.stdout)
            .unwrap()
            .trim_end()
            .to_owned()
    }

    /// Runs a command that must fail, and returns its stderr.
    async fn refused(&self, args: &[&str]) -> String {
        let output = self.output(args).await;
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(!output.status.success(), "docker {args:?}: {printed}");
        String::from_utf8(output.stderr)
            .unwrap()
            .trim_end()
            .to_owned()
    }

    async fn init(&self) -> String {
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = port.local_addr().unwrap().to_string();
        drop(port);
        let args = [
            "swarm",
            "init",
            "--advertise-addr",
            &addr,
            "--listen-addr",
            &addr,
        ];
        self.docker(&args).await
    }

    async fn stop(self) {
        self.0.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs docker"]
async fn a_manager_reaches_the_api_of_every_node() {
    let (h1, h2) = (Engine::start().await, Engine::named("h2").await);
    h1.init().await;
    let token = h1.docker(&["swarm", "join-token", "-q", "worker"]).await;
    let address = [
        "info",
        "--format",
        "{{(index .Swarm.RemoteManagers 0).Addr}}",
    ];
    let address = h1.docker(&address).await;
    let own = ["--advertise-addr", "127.0.0.1"];
    h2.docker(&[&["swarm", "join", "--token", &token, &address], &own[..]].concat())
        .await;
    h2.runtime.change(|state| {
        state.images.insert("nginx".to_owned());
    });
    h2.docker(&["run", "-d", "--name", "web", "nginx", "serve"])
        .await;
    let id = ["info", "--format", "{{.Swarm.NodeID}}"];
    let ids = [h1.docker(&id).await, h2.docker(&id).await];

    let get = |path: &str| Request::get(path).body(String::new()).unwrap();
    for (id, name) in ids.iter().zip(["h1", "h2"]) {
        let answer = nodes::send_request(&*h1.nodes, id, get("/v1.50/info"))
            .await
            .unwrap();
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        let info: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(info["Name"], name);
    }
    // An exec whose streams use the upgraded connection.
    let post = |path: &str, body: &str| {
        let request = Request::post(path).header("Content-Type", "application/json");
        request.body(body.to_owned()).unwrap()
    };
    let exec = post(
        "/containers/web/exec",
        r#"{"Cmd":["echo","hi"],"AttachStdout":true}"#,
    );
    let made = nodes::send_request(&*h1.nodes, &ids[1], exec)
        .await
        .unwrap();
    let body = made.into_body().collect().await.unwrap().to_bytes();
    let made: serde_json::Value = serde_json::from_slice(&body).unwrap();
    let mut start = post(
        &format!("/exec/{}/start", made["Id"].as_str().unwrap()),
        "{}",
    );
    let headers = start.headers_mut();
    headers.insert("Connection", "Upgrade".parse().unwrap());
    headers.insert("Upgrade", "tcp".parse().unwrap());
    let started = nodes::send_request(&*h1.nodes, &ids[1], start)
        .await
        .unwrap();
    assert_eq!(started.status(), 101);
    let mut streams = TokioIo::new(hyper::upgrade::on(started).await.unwrap());
    let mut output = Vec::new();
    streams.read_to_end(&mut output).await.unwrap();
    assert_eq!(output, b"\x01\0\0\0\0\0\0\x07echo hi");

    let refused = nodes::send_request(&*h2.nodes, &ids[0], get("/info")).await;
    let refused = refused.unwrap_err();
    assert_eq!(http_status(refused.code()), 503);
    assert!(
        refused.message().contains("not a swarm manager"),
        "{refused:?}"
    );
    tokio::join!(h1.stop(), h2.stop());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs docker"]
async fn invalid_requests_get_docker_style_errors() {
    let engine = Engine::start().await;
    let socket = engine.socket();
    for (request, status, body) in [
        ("GET /v1.50/nosuch", 404, r#"{"message":"page not found"}"#),
        ("DELETE /info", 404, r#"{"message":"page not found"}"#),
        (
            "GET /v1.51/info",
            400,
            r#"{"message":"client version 1.51 is too new. Maximum supported API version is 1.50"}"#,
        ),
        (
            "GET /services?filters=%7B%22bad%22:%5B%22x%22%5D%7D",
            400,
            r#"{"message":"invalid filter 'bad'"}"#,
        ),
        ("GET /_ping", 200, "OK"),
        ("HEAD /_ping", 200, ""),
    ] {
        let (head, answer) = ask(&socket, request).await;
        assert!(
            head.starts_with(&format!("http/1.1 {status} ")),
            "{request}: {head}"
        );
        assert!(head.contains("api-version: 1.50"), "{head}");
        assert_eq!(answer.trim_end(), body, "{request}");
        if status != 200 {
            assert!(
                head.contains("content-type: application/json\r\n"),
                "{head}"
            );
        }
    }
    engine.stop().await;
}

/// Sends one request on a new connection, and returns the lowercased headers and the body.
async fn ask(socket: &Path, request: &str) -> (String, String) {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let mut connection = tokio::net::UnixStream::connect(socket).await.unwrap();
    let text = format!("{request} HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n");
    connection.write_all(text.as_bytes()).await.unwrap();
    // Half-close as `nc` does; the response must still arrive.
    connection.shutdown().await.unwrap();
    let mut answer = String::new();
    connection.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (format!("{}\r\n", head.to_lowercase()), body.to_owned())
}
