//! Runs the real `docker` CLI against a node with a fake runtime and data plane.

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
use swarm_docker::{Api, serve};
use swarm_docker_http::nodes;
use swarm_docker_http::response::http_status;
use swarm_engine::attachments::Attachments;
use swarm_engine::{Containers, ContainersConfig};
use swarm_identity::Tcp;
use swarm_network::Dataplane;
use swarm_network::fake::FakeDataplane;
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
        node.resume(node.lock().await).await.unwrap();
        let listener = docker::listen(&dir.path().join(docker::NODE_SOCKET))
            .await
            .unwrap();
        let (nodes, own) = docker::NodeConnector::new(&node, slot.clone());
        let services = docker::services(local_services(&node, slot, nodes.clone()).unwrap());
        let about = docker::about(&data_dir);
        let api = Api::new(services, Some(containers.clone()), about).with_nodes(nodes.clone());
        let incoming = docker::incoming(listener, managers, own);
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
async fn the_docker_command_drives_a_cluster() {
    let engine = Engine::start().await;
    let mode = std::fs::metadata(engine.socket())
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o660);
    let version = [
        "version",
        "--format",
        "{{.Server.APIVersion}} {{.Server.MinAPIVersion}}",
    ];
    assert_eq!(engine.docker(&version).await, "1.50 1.24");
    assert_eq!(
        engine.refused(&["node", "ls"]).await,
        "Error response from daemon: This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again."
    );

    let made = engine.init().await;
    assert!(
        made.starts_with("Swarm initialized: current node ("),
        "{made}"
    );
    assert!(
        made.contains("docker swarm join --token SWMTKN-1-"),
        "{made}"
    );
    let again = engine.refused(&["swarm", "init"]).await;
    assert!(
        again.contains("This node is already part of a swarm. Use \"docker swarm leave\""),
        "{again}"
    );
    let node = [
        "node",
        "ls",
        "--format",
        "{{.Hostname}} {{.Status}} {{.ManagerStatus}} {{.Self}}",
    ];
    assert_eq!(engine.docker(&node).await, "h1 Ready Leader true");
    let info = [
        "info",
        "--format",
        "{{.Swarm.LocalNodeState}} {{.Swarm.Managers}} {{.Name}}",
    ];
    assert_eq!(engine.docker(&info).await, "active 1 h1");
    let token = engine
        .docker(&["swarm", "join-token", "-q", "worker"])
        .await;
    let rotated = engine
        .docker(&["swarm", "join-token", "--rotate", "-q", "worker"])
        .await;
    assert!(rotated.starts_with("SWMTKN-1-") && rotated != token);
    assert_eq!(
        engine
            .docker(&["swarm", "update", "--task-history-limit", "3"])
            .await,
        "Swarm updated."
    );
    engine
        .docker(&["node", "update", "--label-add", "zone=a", "h1"])
        .await;
    assert_eq!(
        engine
            .docker(&[
                "node",
                "inspect",
                "self",
                "--format",
                "{{.Spec.Labels.zone}}"
            ])
            .await,
        "a"
    );

    networks(&engine).await;
    services(&engine).await;

    let left = engine.docker(&["swarm", "leave", "--force"]).await;
    assert_eq!(left, "Node left the swarm.");
    assert_eq!(
        engine
            .docker(&["info", "--format", "{{.Swarm.LocalNodeState}}"])
            .await,
        "inactive"
    );
    engine.stop().await;
}

async fn networks(engine: &Engine) {
    let id = engine
        .docker(&[
            "network",
            "create",
            "-d",
            "overlay",
            "--attachable",
            "--subnet",
            "10.50.1.0/24",
            "--label",
            "a=b",
            "my-net",
        ])
        .await;
    assert_eq!(id.len(), 25);
    let format =
        "{{.Id}} {{.Scope}} {{.Attachable}} {{(index .IPAM.Config 0).Subnet}} {{.Labels.a}}";
    assert_eq!(
        engine
            .docker(&["network", "inspect", "my-net", "--format", format])
            .await,
        format!("{id} swarm true 10.50.1.0/24 b")
    );
    let taken = engine
        .refused(&["network", "create", "-d", "overlay", "my-net"])
        .await;
    assert_eq!(
        taken,
        "Error response from daemon: network with name my-net already exists"
    );
    let list = [
        "network",
        "ls",
        "--filter",
        "driver=overlay",
        "--format",
        "{{.Name}}",
    ];
    assert_eq!(engine.docker(&list).await, "my-net");
    let missing = engine.refused(&["network", "inspect", "nosuch"]).await;
    assert!(missing.ends_with("network nosuch not found"), "{missing}");
}

async fn services(engine: &Engine) {
    // Without -d, the command returns once all tasks have been running for a while.
    let made = engine
        .docker(&[
            "service",
            "create",
            "--name",
            "web",
            "--replicas",
            "2",
            "--network",
            "my-net",
            "--update-monitor",
            "1s",
            "--label",
            "tier=front",
            "--env",
            "A=1",
            "--host",
            "db:10.0.0.9",
            "--no-resolve-image",
            "nginx:1",
        ])
        .await;
    assert!(made.contains("converged"), "{made}");
    let list = [
        "service",
        "ls",
        "--format",
        "{{.Name}} {{.Mode}} {{.Replicas}} {{.Image}}",
    ];
    assert_eq!(engine.docker(&list).await, "web replicated 2/2 nginx:1");
    let tasks = [
        "service",
        "ps",
        "web",
        "--format",
        "{{.Name}} {{.Node}} {{.DesiredState}}",
    ];
    assert_eq!(
        engine.docker(&tasks).await,
        "web.1 h1 Running\nweb.2 h1 Running"
    );
    let taken = engine
        .refused(&[
            "service",
            "create",
            "-d",
            "--no-resolve-image",
            "--name",
            "web",
            "nginx",
        ])
        .await;
    assert!(
        taken.contains("rpc error: code = AlreadyExists desc = name conflicts with an existing object: service web already exists"),
        "{taken}"
    );

    let version = [
        "service",
        "inspect",
        "web",
        "--format",
        "{{.Version.Index}}",
    ];
    let before = engine.docker(&version).await;
    let updated = engine
        .docker(&[
            "service",
            "update",
            "--env-add",
            "B=2",
            "--no-resolve-image",
            "web",
        ])
        .await;
    assert!(updated.contains("converged"), "{updated}");
    assert_ne!(engine.docker(&version).await, before);
    let env = [
        "service",
        "inspect",
        "web",
        "--format",
        "{{.Spec.TaskTemplate.ContainerSpec.Env}}",
    ];
    // The CLI sends the variables in arbitrary order.
    let both = engine.docker(&env).await;
    assert!(both.contains("A=1") && both.contains("B=2"), "{both}");
    engine.docker(&["service", "rollback", "-d", "web"]).await;
    assert_eq!(engine.docker(&env).await, "[A=1]");
    engine.docker(&["service", "scale", "-d", "web=3"]).await;
    let pretty = engine
        .docker(&["service", "inspect", "--pretty", "web"])
        .await;
    assert!(
        pretty.contains("Replicas:\t3") && pretty.contains("my-net"),
        "{pretty}"
    );

    let file = engine.dir.path().join("secret");
    std::fs::write(&file, "x").unwrap();
    let file = file.to_string_lossy();
    engine.docker(&["secret", "create", "s", &file]).await;
    let listed = engine
        .docker(&["secret", "ls", "--format", "{{.Name}}"])
        .await;
    assert_eq!(listed, "s");
    assert_eq!(engine.docker(&["secret", "rm", "s"]).await, "s");
    let in_use = engine.refused(&["network", "rm", "my-net"]).await;
    assert!(in_use.contains("is in use by service"), "{in_use}");
    assert_eq!(engine.docker(&["service", "rm", "web"]).await, "web");
    // The CLI truncates times to seconds, so end the range one second in the future.
    let events = [
        "events",
        "--since",
        "1h",
        "--until=-1s",
        "--filter",
        "type=service",
        "--format",
        "{{.Action}}",
    ];
    let events = engine.docker(&events).await;
    assert!(
        events.starts_with("create") && events.ends_with("remove"),
        "{events}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn service_writes_warn_about_an_image_volume_without_a_mount() {
    let engine = Engine::start().await;
    engine.init().await;
    (engine.runtime).change(|state| state.volumes = vec!["/data".to_owned()]);
    let warns = async |command: &str| {
        let output = engine.output(&Vec::from_iter(command.split(' '))).await;
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "docker {command}: {errors}");
        errors.contains("service db: the image has the VOLUME /data without a mount")
    };
    assert!(warns("service create -d --no-resolve-image --replicas 0 --name db postgres").await);
    assert!(warns("service update -d --env-add A=1 db").await);
    assert!(!warns("service update -d --mount-add src=data,dst=/data db").await);
    engine.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_docker_command_runs_containers() {
    let engine = Engine::start().await;
    let missing = engine
        .refused(&["run", "--pull", "never", "nginx", "serve"])
        .await;
    assert!(missing.contains("No such image: nginx"), "{missing}");
    (engine.runtime).change(|state| {
        state.images.insert("nginx".to_owned());
    });

    let id = engine
        .docker(&[
            "run",
            "-d",
            "--name",
            "web",
            "-p",
            "8080:80",
            "-v",
            "data:/data",
            "-e",
            "A=1",
            "--label",
            "a=b",
            "nginx",
            "serve",
        ])
        .await;
    assert_eq!(id.len(), 64);
    let ps = [
        "ps",
        "--format",
        "{{.ID}} {{.Names}} {{.Image}} {{.State}} {{.Ports}} {{.Command}}",
    ];
    assert_eq!(
        engine.docker(&ps).await,
        format!(
            "{} web nginx running 0.0.0.0:8080->80/tcp, [::]:8080->80/tcp \"serve\"",
            &id[..12]
        )
    );
    let format = "{{.State.Running}} {{.Config.Env}} {{.HostConfig.NetworkMode}} {{.NetworkSettings.IPAddress}} {{(index .Mounts 0).Name}}";
    assert_eq!(
        engine.docker(&["inspect", "web", "--format", format]).await,
        "true [A=1] bridge 172.17.0.2 data"
    );
    assert_eq!(engine.docker(&["volume", "ls", "-q"]).await, "data");
    let running = engine.refused(&["rm", "web"]).await;
    assert!(
        running
            .contains("container is running: stop the container before removing or force remove"),
        "{running}"
    );
    let taken = engine
        .refused(&["create", "--name", "web", "nginx", "serve"])
        .await;
    assert!(taken.contains("is already in use by container"), "{taken}");
    assert_eq!(engine.docker(&["pause", "web"]).await, "web");
    assert_eq!(
        engine
            .docker(&["ps", "--filter", "status=paused", "-q"])
            .await,
        id[..12]
    );
    engine.docker(&["unpause", "web"]).await;
    assert_eq!(engine.docker(&["rename", "web", "api"]).await, "");
    assert_eq!(engine.docker(&["stop", "api"]).await, "api");
    let status = engine
        .docker(&["ps", "-a", "--format", "{{.Names}} {{.Status}}"])
        .await;
    assert!(status.starts_with("api Exited (143)"), "{status}");
    assert_eq!(engine.docker(&["rm", "-v", "api"]).await, "api");
    assert_eq!(engine.docker(&["ps", "-aq"]).await, "");

    // `run` waits for the container and exits with its exit code.
    (engine.runtime).change(|state| state.exit_at_once = Some(7));
    let ended = engine.output(&["run", "--rm", "nginx", "false"]).await;
    assert_eq!(
        ended.status.code(),
        Some(7),
        "{}",
        String::from_utf8_lossy(&ended.stderr)
    );
    assert_eq!(engine.docker(&["ps", "-aq"]).await, "");

    let network = engine
        .docker(&["network", "create", "--subnet", "172.30.0.0/16", "mine"])
        .await;
    assert_eq!(network.len(), 64);
    let names = engine
        .docker(&["network", "ls", "--format", "{{.Name}}"])
        .await;
    for name in ["bridge", "host", "none", "mine"] {
        assert!(names.lines().any(|line| line == name), "{names}");
    }
    let fixed = engine.refused(&["network", "rm", "bridge"]).await;
    assert!(
        fixed.contains("bridge is a pre-defined network and cannot be removed"),
        "{fixed}"
    );
    assert_eq!(engine.docker(&["network", "rm", "mine"]).await, "mine");
    assert_eq!(engine.docker(&["volume", "rm", "data"]).await, "data");
    // `--until` has a resolution of seconds, so round up to include the current second.
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let until = (now + 1).to_string();
    let events = [
        "events",
        "--since",
        "1h",
        "--until",
        &until,
        "--filter",
        "container=web",
        "--format",
        "{{.Action}}",
    ];
    let events = engine.docker(&events).await;
    assert!(
        events.starts_with("create\nstart") || events.contains("start"),
        "{events}"
    );
    engine.stop().await;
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
