//! A whole node in the test's process, with a fake host, runtime and data plane. It needs no root.

use std::sync::Arc;

use swarm_agent::description::{DescriptionConfig, DescriptionError, HostDescription};
use swarm_agent::relay::Relay;
use swarm_disk::{SystemDisk, Threads};
use swarm_docker::listen::unix;
use swarm_docker::{Api, serve};
use swarm_engine::attachments::Attachments;
use swarm_engine::{Containers, ContainersConfig};
use swarm_identity::{LocalListener, Tcp};
use swarm_network::Dataplane;
use swarm_network::fake::FakeDataplane;
use swarm_proto::v1::{NodeDescription, Platform, Resources};
use swarm_runtime::fake::FakeRuntime;
use swarm_sys::fuse::Fuse;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::address::LocalAddress;
use crate::startup::servers::serve_grpc;
use crate::{Environment, Host, ManagerSlot, Node, docker, local_services};

/// A machine at 127.0.0.1, with 4 CPUs and 8 GiB.
pub struct FakeHost;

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

/// A node that serves gRPC and the Docker API.
pub struct TestNode {
    /// Holds the data directory, `swarm.sock` and `docker.sock`.
    pub dir: TempDir,
    /// Its containers and images.
    pub runtime: Arc<FakeRuntime>,
    /// Its connections to the APIs of other nodes.
    pub nodes: Arc<docker::NodeConnector>,
    node: Arc<Node>,
    containers: Containers,
    _servers: JoinSet<()>,
    _ended: mpsc::Receiver<String>,
}

impl TestNode {
    /// Starts a node that is in no cluster. Panics on failure.
    pub async fn start(hostname: &str) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), hostname).await
    }

    /// Starts a node with the data in `dir`, if it has any. Panics on failure.
    pub async fn start_in(dir: TempDir, hostname: &str) -> Self {
        swarm_tls::install_provider();
        let data_dir = dir.path().join("data");
        std::fs::create_dir_all(&data_dir).unwrap();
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
        let listener = LocalListener::bind(&dir.path().join(unix::NODE_SOCKET))
            .await
            .unwrap();
        let (nodes, own) = docker::NodeConnector::new(&node, slot.clone());
        let events = slot.events();
        let local = local_services(&node, slot, nodes.clone());
        let services = docker::services(local.clone());
        let grpc = LocalListener::bind(&dir.path().join(unix::GRPC_SOCKET))
            .await
            .unwrap();
        let about = docker::about(&data_dir);
        let api = Api::new(services, Some(containers.clone()), about)
            .with_nodes(nodes.clone())
            .with_events(events);
        let incoming = unix::incoming(listener, managers, own);
        let mut servers = JoinSet::new();
        servers.spawn(serve(incoming, Arc::new(api)));
        servers.spawn(serve_grpc(grpc, local, CancellationToken::new()));
        Self {
            _servers: servers,
            dir,
            node,
            containers,
            runtime,
            nodes,
            _ended: ended,
        }
    }

    /// Stops the node and its servers.
    pub async fn stop(self) {
        tokio::join!(self.node.stop(), self.containers.close());
    }
}
