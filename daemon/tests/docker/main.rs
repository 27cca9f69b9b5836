//! Runs the real `docker` CLI against a node with a fake runtime and data plane.

mod containers;
mod responses;
mod swarm_mode;

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Output, Stdio};
use std::sync::Arc;

use http::Request;
use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
use swarm_agent::description::{DescriptionConfig, DescriptionError, HostDescription};
use swarm_agent::relay::Relay;
use swarm_daemon::address::LocalAddress;
use swarm_daemon::{Environment, Host, ManagerSlot, Node, docker, local_services};
use swarm_disk::{SystemDisk, Threads};
use swarm_docker::listen::unix;
use swarm_docker::{Api, serve};
use swarm_docker_http::response::http_status;
use swarm_engine::attachments::Attachments;
use swarm_engine::{Containers, ContainersConfig};
use swarm_identity::Tcp;
use swarm_network::Dataplane;
use swarm_network::fake::FakeDataplane;
use swarm_node_client as nodes;
use swarm_proto::v1::{NodeDescription, Platform, Resources};
use swarm_runtime::fake::FakeRuntime;
use swarm_sys::fuse::Fuse;
use tempfile::TempDir;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

struct FakeHost;

#[async_trait::async_trait]
impl Host for FakeHost {
    fn addresses(&self) -> std::io::Result<Vec<LocalAddress>> {
        Ok(vec![LocalAddress {
            interface: "eth0".to_owned(),
            addr: "127.0.0.1".parse().unwrap(),
        }])
    }

    async fn describe(
        &self,
        config: DescriptionConfig,
        _: Arc<dyn Dataplane>,
    ) -> Result<HostDescription, DescriptionError> {
        Ok(HostDescription::fixed(NodeDescription {
            hostname: config.hostname,
            platform: Some(Platform {
                architecture: "x86_64".to_owned(),
                os: "linux".to_owned(),
            }),
            resources: Some(Resources {
                nano_cpus: 4_000_000_000,
                memory_bytes: 8 << 30,
            }),
            feature_level: swarm_proto::level::LEVEL,
            ..Default::default()
        }))
    }
}

/// A node with its Docker API socket, and helpers that run the CLI against it.
struct Engine {
    dir: TempDir,
    node: Arc<Node>,
    containers: Containers,
    runtime: Arc<FakeRuntime>,
    nodes: Arc<docker::NodeConnector>,
    server: JoinHandle<()>,
    _ended: mpsc::Receiver<String>,
}

impl Engine {
    async fn start() -> Self {
        Self::named("h1").await
    }

    async fn named(hostname: &str) -> Self {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        std::fs::create_dir(&data_dir).unwrap();
        let fuse = Arc::new(Fuse::default());
        let runtime = FakeRuntime::new(Arc::clone(&fuse));
        let dataplane = FakeDataplane::new(fuse);
        let attachments = Attachments::default();
        let containers = Containers::open(ContainersConfig {
            attachments: attachments.clone(),
            ..ContainersConfig::new(
                data_dir.clone(),
                data_dir.join("plugins"),
                runtime.clone(),
                dataplane.clone(),
            )
        });
        let containers = containers.await.unwrap();
        let (relay, managers) = Relay::new();
        let environment = Environment {
            hostname: hostname.to_owned(),
            data_dir: data_dir.clone(),
            engine_labels: Vec::new(),
            generic_resources: Vec::new(),
            host: Arc::new(FakeHost),
            net: Tcp::shared(),
            disk: SystemDisk::shared(),
            threads: Threads::Dedicated,
            web: Arc::new(swarm_manager::acme::Internet),
            tune: Arc::new(|_| ()),
            journal_max: 1 << 20,
            moves: Default::default(),
            runtime: runtime.clone(),
            dataplane,
            volumes: Arc::new(swarm_engine::tasks::volumes::NoVolumes),
            attachments,
            containers: Some(containers.clone()),
            docker_tls: Default::default(),
            relay,
        };
        let (fatal, ended) = mpsc::channel(1);
        let slot = ManagerSlot::default();
        let node = Node::new(environment, slot.clone(), fatal);
        let weak = Arc::downgrade(&node);
        containers.show_tasks(move || {
            let node = weak.upgrade();
            let tasks = node.and_then(|node| node.with_membership(|member| member.agent.tasks()));
            tasks.unwrap_or_default()
        });
        node.resume(node.lock().await).await.unwrap();
        let listener = unix::listen(&dir.path().join(unix::NODE_SOCKET))
            .await
            .unwrap();
        let (nodes, own) = docker::NodeConnector::new(&node, slot.clone());
        let events = slot.events();
        let services = docker::services(local_services(&node, slot, nodes.clone()));
        let about = docker::about(&data_dir);
        let api = Api::new(services, Some(containers.clone()), about)
            .with_nodes(nodes.clone())
            .with_events(events);
        let incoming = unix::incoming(listener, managers, own);
        Self {
            server: tokio::spawn(serve(incoming, Arc::new(api))),
            dir,
            node,
            containers,
            runtime,
            nodes,
            _ended: ended,
        }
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
        tokio::join!(self.node.stop(), self.containers.close());
        self.server.abort();
    }
}

#[tokio::test(flavor = "multi_thread")]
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
    (h2.runtime).change(|state| {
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
