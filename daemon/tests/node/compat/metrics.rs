//! Names, types and labels of metrics, scraped from a manager with a fake runtime and data plane.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use swarm_agent::description::{DescriptionConfig, DescriptionError, HostDescription};
use swarm_daemon::address::LocalAddress;
use swarm_daemon::metrics::MetricsServer;
use swarm_daemon::{Environment, Host, ManagerSlot, Node, docker, local_services};
use swarm_disk::{SystemDisk, Threads};
use swarm_engine::attachments::Attachments;
use swarm_engine::{Containers, ContainersConfig};
use swarm_identity::Tcp;
use swarm_network::Dataplane;
use swarm_network::fake::FakeDataplane;
use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::{
    Annotations, ContainerSpec, CreateNetworkRequest, CreateServiceRequest, Denial, DiskUse,
    InitRequest, NetworkSpec, NodeDescription, RestartPolicy, ServiceSpec, TaskSpec,
};
use swarm_runtime::ContainerState;
use swarm_runtime::fake::FakeRuntime;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::interface::{Interface, breaks_of_releases, check_text, read_text};

const FILE: &str = "metrics.txt";
/// Limit for each wait. Only a failing test reaches it.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);

/// Describes each sample of an OpenMetrics text by its family's type and its label names.
fn describe(text: &str) -> Interface {
    let mut interface = Interface::default();
    let mut kind = "";
    for line in text.lines() {
        if let Some(declaration) = line.strip_prefix("# TYPE ") {
            kind = declaration.rsplit(' ').next().unwrap();
        } else if !line.starts_with('#') {
            let (name, rest) = line.split_once(['{', ' ']).unwrap();
            // Splitting at quotes leaves `name=` or `,name=` at every other position.
            let labels = rest.split('"').step_by(2);
            let labels = labels.filter_map(|text| text.trim_start_matches(',').strip_suffix('='));
            let labels = labels.map(|label| format!("label {label}"));
            interface.add(name.to_owned(), labels.chain([kind.to_owned()]));
        }
    }
    interface
}

#[test]
fn each_kind_of_metric_break_is_detected_and_additions_are_accepted() {
    let release = describe("# TYPE a gauge\na{x=\"1\",y=\"2\"} 1\n# EOF\n");
    let breaks = |text| release.breaks(&describe(text));
    assert_eq!(
        breaks("# TYPE b gauge\nb{x=\"1\",y=\"2\"} 1"),
        ["a: removed"]
    );
    assert_eq!(
        breaks("# TYPE a counter\na{x=\"1\",y=\"2\"} 1"),
        ["a: lost gauge"]
    );
    assert_eq!(breaks("# TYPE a gauge\na{x=\"1\"} 1"), ["a: lost label y"]);
    let extended = "# TYPE a gauge\na{x=\"3\",y=\"\",z=\"4\"} 2\n# TYPE b gauge\nb 1";
    assert!(breaks(extended).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_of_every_release_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = FakeRuntime::new(Arc::default());
    let addr = start_manager(dir.path(), &runtime).await;
    // The failure counter has a sample only after a task has failed.
    let first = running_container(&runtime, "").await;
    runtime.exit(&first, 1);
    running_container(&runtime, &first).await;

    // The manager and the journal follow the runtime with a delay.
    let deadline = Instant::now() + TIMEOUT;
    let mut current = describe(&scrape(addr).await);
    while !breaks_of_releases(FILE, &current, read_text).is_empty() && Instant::now() < deadline {
        tokio::time::sleep(POLL).await;
        current = describe(&scrape(addr).await);
    }
    check_text(FILE, &current);
}

/// Waits for a running container other than `except`, and returns its ID.
async fn running_container(runtime: &FakeRuntime, except: &str) -> String {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        for (id, container) in runtime.state().containers {
            if id != except && matches!(container.state, ContainerState::Running { .. }) {
                return id;
            }
        }
        assert!(Instant::now() < deadline, "no task was started");
        tokio::time::sleep(POLL).await;
    }
}

async fn scrape(addr: SocketAddr) -> String {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let request = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

struct Loopback;

#[async_trait::async_trait]
impl Host for Loopback {
    fn addresses(&self) -> std::io::Result<Vec<LocalAddress>> {
        Ok(vec![LocalAddress {
            interface: "eth0".to_owned(),
            addr: "127.0.0.1".parse().unwrap(),
        }])
    }

    fn disk_use(&self, _: &Path) -> Option<DiskUse> {
        Some(DiskUse::default())
    }

    async fn describe(
        &self,
        config: DescriptionConfig,
        _: Arc<dyn Dataplane>,
    ) -> Result<HostDescription, DescriptionError> {
        Ok(HostDescription::fixed(NodeDescription {
            hostname: config.hostname,
            feature_level: swarm_proto::level::LEVEL,
            ..Default::default()
        }))
    }
}

/// Starts a manager with a network, a service, a denied connection and a proxied request.
/// Returns the address of its metrics.
async fn start_manager(dir: &Path, runtime: &Arc<FakeRuntime>) -> SocketAddr {
    swarm_tls::install_provider();
    let dataplane = FakeDataplane::new(Arc::default());
    dataplane.change(|state| {
        state.denials.push(Denial::default());
        state.https_metrics.get_or_insert_default().requests = vec![Default::default()];
    });
    let attachments = Attachments::default();
    let containers = Containers::open(ContainersConfig {
        attachments: attachments.clone(),
        ..ContainersConfig::new(
            dir.to_owned(),
            dir.join("plugins"),
            runtime.clone(),
            dataplane.clone(),
        )
    });
    let containers = containers.await.unwrap();
    let environment = Environment {
        hostname: "h1".to_owned(),
        data_dir: dir.to_owned(),
        engine_labels: Vec::new(),
        generic_resources: Vec::new(),
        host: Arc::new(Loopback),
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
        relay: Default::default(),
    };
    let slot = ManagerSlot::default();
    let node = Node::new(environment, slot.clone(), mpsc::channel(1).0);
    let weak = Arc::downgrade(&node);
    containers.show_tasks(move || {
        let node = weak.upgrade();
        let tasks = node.and_then(|node| node.with_membership(|member| member.agent.tasks()));
        tasks.unwrap_or_default()
    });
    node.resume(node.lock().await).await.unwrap();
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = free.local_addr().unwrap().to_string();
    drop(free);
    let init = InitRequest {
        advertise_addr: addr.clone(),
        listen_addr: addr,
        ..Default::default()
    };
    node.init(init).await.unwrap();

    let (nodes, _) = docker::NodeConnector::new(&node, slot.clone());
    let access = node.query_context(slot.clone(), nodes.clone());
    let services = docker::services(local_services(&node, slot, nodes));
    create_workload(ControlClient::new(services)).await;

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(MetricsServer::new(node, containers, access).serve(Some(listener)));
    addr
}

async fn create_workload(mut control: ControlClient<swarm_docker_http::Services>) {
    let named = |name: &str| {
        Some(Annotations {
            name: name.to_owned(),
            ..Default::default()
        })
    };
    let spec = Some(NetworkSpec {
        annotations: named("net"),
        driver: "overlay".to_owned(),
        ..Default::default()
    });
    let network = CreateNetworkRequest { spec };
    control.create_network(network).await.unwrap();
    let task = TaskSpec {
        container: Some(ContainerSpec {
            image: "nginx".to_owned(),
            ..Default::default()
        }),
        restart: Some(RestartPolicy {
            delay: Some(prost_types::Duration::default()),
            ..Default::default()
        }),
        ..Default::default()
    };
    let spec = Some(ServiceSpec {
        annotations: named("web"),
        task: Some(task.into()),
        ..Default::default()
    });
    let service = CreateServiceRequest { spec };
    control.create_service(service).await.unwrap();
}
