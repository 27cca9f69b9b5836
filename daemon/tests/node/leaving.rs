//! Tests that `swarm leave` is final even if cleanup fails, and spares standalone containers.

use std::path::Path;
use std::sync::Arc;

use swarm_daemon::testing::FakeHost;
use swarm_daemon::{Environment, ManagerSlot, Node};
use swarm_disk::{SystemDisk, Threads};
use swarm_engine::{Containers, ContainersConfig, NewContainer};
use swarm_identity::Tcp;
use swarm_network::Dataplane;
use swarm_network::fake::FakeDataplane;
use swarm_proto::v1::{InitRequest, LocalState};
use swarm_runtime::fake::FakeRuntime;
use tokio::sync::mpsc;

/// Starts a node on `dir`, as a new swarmd process would.
async fn start(dir: &Path, dataplane: &Arc<FakeDataplane>) -> (Arc<Node>, mpsc::Receiver<String>) {
    start_with(dir, FakeRuntime::new(Arc::default()), dataplane).await
}

async fn start_with(
    dir: &Path,
    runtime: Arc<FakeRuntime>,
    dataplane: &Arc<FakeDataplane>,
) -> (Arc<Node>, mpsc::Receiver<String>) {
    let environment = Environment {
        hostname: "h1".to_owned(),
        data_dir: dir.to_owned(),
        engine_labels: Vec::new(),
        generic_resources: Vec::new(),
        host: Arc::new(FakeHost),
        net: Tcp::shared(),
        disk: SystemDisk::shared(),
        threads: Threads::Dedicated,
        web: Arc::new(swarm_manager::acme::Internet),
        tune: Arc::new(|_| ()),
        journal_max: 0,
        moves: Default::default(),
        runtime,
        volumes: Arc::new(swarm_engine::tasks::volumes::NoVolumes),
        attachments: Default::default(),
        containers: None,
        docker_tls: Default::default(),
        relay: Default::default(),
        dataplane: Arc::clone(dataplane) as Arc<dyn Dataplane>,
    };
    let (fatal, ended) = mpsc::channel(1);
    let node = Node::new(environment, ManagerSlot::default(), fatal);
    node.resume(node.lock().await).await.unwrap();
    (node, ended)
}

fn request() -> InitRequest {
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = port.local_addr().unwrap().to_string();
    InitRequest {
        advertise_addr: addr.clone(),
        listen_addr: addr,
        ..Default::default()
    }
}

fn torn_down(dataplane: &FakeDataplane) -> usize {
    let calls = dataplane.state().calls;
    calls.iter().filter(|call| *call == "teardown").count()
}

#[tokio::test(flavor = "multi_thread")]
async fn leaving_is_final_and_failed_cleanup_is_retried_at_the_next_start() {
    swarm_tls::install_provider();
    let dir = tempfile::tempdir().unwrap();
    let dataplane = FakeDataplane::new(Arc::default());
    let (node, _ended) = start(dir.path(), &dataplane).await;
    node.init(request()).await.unwrap();
    assert_eq!(node.info().state(), LocalState::Active);

    dataplane.change(|state| state.broken_teardown = true);
    let left = node.leave(true).await.unwrap();
    assert!(left.warning.contains("gateway bridge"), "{}", left.warning);
    assert!(left.warning.contains("starts again"), "{}", left.warning);
    assert_eq!(node.info().state(), LocalState::Inactive);
    assert!(node.leave(true).await.is_err());
    drop(node);

    // The membership never returns, and each start retries the cleanup until it succeeds.
    for (fails, tried) in [(true, 2), (false, 3), (false, 3)] {
        dataplane.change(|state| state.broken_teardown = fails);
        let (node, _ended) = start(dir.path(), &dataplane).await;
        assert_eq!(node.info().state(), LocalState::Inactive);
        assert_eq!(torn_down(&dataplane), tried);
    }
    let files: Vec<_> = std::fs::read_dir(dir.path()).unwrap().collect();
    assert!(files.len() <= 1, "{files:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_container_survives_init_and_leave() {
    swarm_tls::install_provider();
    let dir = tempfile::tempdir().unwrap();
    let dataplane = FakeDataplane::new(Arc::default());
    let runtime = FakeRuntime::new(Arc::default());
    runtime.change(|state| {
        state.images.insert("nginx".to_owned());
    });
    let config = ContainersConfig::new(
        dir.path().to_owned(),
        dir.path().join("plugins"),
        runtime.clone(),
        dataplane.clone(),
    );
    let containers = Containers::open(config).await.unwrap();
    let mut web = NewContainer::default();
    "web".clone_into(&mut web.container.name);
    "nginx".clone_into(&mut web.container.spec.get_or_insert_default().image);
    containers.create(web).await.unwrap();
    containers.start("web").await.unwrap();
    let before = containers.find("web").unwrap().container;

    let (node, _ended) = start_with(dir.path(), runtime.clone(), &dataplane).await;
    node.init(request()).await.unwrap();
    let left = node.leave(true).await.unwrap();
    assert_eq!(left.warning, "");
    assert_eq!(containers.find("web").unwrap().container, before);
    assert!(runtime.look(|state| state.containers.contains_key(&before.id)));
    assert!(dataplane.look(|state| state.sandboxes.contains_key(&before.id)));
    containers.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_init_whose_agent_cannot_connect_is_rolled_back() {
    swarm_tls::install_provider();
    let dir = tempfile::tempdir().unwrap();
    let (node, _ended) = start(dir.path(), &FakeDataplane::new(Arc::default())).await;
    let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mismatch = InitRequest {
        advertise_addr: hung.local_addr().unwrap().to_string(),
        ..request()
    };
    let error = node.init(mismatch).await.unwrap_err();
    assert!(error.message().contains("but listens on"), "{error}");
    assert_eq!(node.info().state(), LocalState::Inactive);
    let only_listen = InitRequest {
        advertise_addr: String::new(),
        ..request()
    };
    let listen = only_listen.listen_addr.clone();
    assert_eq!(node.init(only_listen).await.unwrap().advertise_addr, listen);
    node.stop().await;
}
