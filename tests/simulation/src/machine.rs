//! A simulated machine: the state that outlives its process, and the `swarmd` process itself.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use swarm_agent::description::{DescriptionConfig, DescriptionError, HostDescription};
use swarm_daemon::address::LocalAddress;
use swarm_daemon::{Environment, Host, ManagerSlot, Node, Tune};
use swarm_disk::memory::MemoryDisk;
use swarm_disk::{Disk as _, Threads};
use swarm_engine::tasks::volumes::NoVolumes;
use swarm_network::Dataplane;
use swarm_network::fake::FakeDataplane;
use swarm_proto::defaults::API_PORT;
use swarm_proto::level::LEVEL;
use swarm_proto::v1::{InitRequest, JoinClusterRequest, NodeDescription, Platform, Resources};
use swarm_raft::{RaftTiming, Repeats};
use swarm_runtime::fake::FakeRuntime;
use swarm_sys::fuse::Fuse;
use tokio::sync::mpsc;

use crate::check;
use crate::fakes::SimRuntime;
use crate::net::ip_of;
use crate::rng::Rng;
use crate::seams::{DiskFaults, SimNet};
use crate::world::{self, HostId, SECOND};

/// Mean delay of a duplicated Raft message, in nanoseconds.
const REPEATED_AFTER: u64 = SECOND / 2;
/// Delay between attempts to join.
const JOIN_RETRY: Duration = Duration::from_millis(700);
/// Interval at which the simulated operator checks that the node is in the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a removed node may keep its session; longer than the removal takes to propagate.
pub const REMOVED_AFTER: u64 = 3 * SECOND;

/// The state of a machine that outlives its process.
pub struct Machine {
    /// The machine's host ID.
    pub host: HostId,
    /// The disk for all synced data.
    pub disk: MemoryDisk,
    /// The faults currently injected into the disk.
    pub disk_faults: Arc<DiskFaults>,
    /// Its containers.
    pub runtime: Arc<FakeRuntime>,
    /// Its networks.
    pub dataplane: Arc<FakeDataplane>,
    seed: u64,
}

/// How a process enters the cluster if it is not a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryMode {
    /// Initializes the cluster.
    Init,
    /// Joins as a manager.
    Manager,
    /// Joins as a worker.
    Worker,
}

/// Returns the host:port of a machine's API.
pub fn addr_of(host: HostId) -> String {
    SocketAddr::new(ip_of(host), API_PORT).to_string()
}

thread_local! {
    static NODES: RefCell<BTreeMap<HostId, Arc<Node>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Returns the node that runs on the host, if any.
pub fn node(host: HostId) -> Option<Arc<Node>> {
    NODES.with(|nodes| nodes.borrow().get(&host).cloned())
}

/// Drops the node of a process that is being killed.
pub fn forget(host: HostId) {
    let node = NODES.with(|nodes| nodes.borrow_mut().remove(&host));
    drop(node);
}

struct SimHost(HostId);

#[async_trait::async_trait]
impl Host for SimHost {
    fn addresses(&self) -> io::Result<Vec<LocalAddress>> {
        Ok(vec![LocalAddress {
            interface: "eth0".to_owned(),
            addr: ip_of(self.0),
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
            engine_labels: config.engine_labels.into_iter().collect(),
            generic_resources: config.generic_resources,
            engine_version: config.engine_version,
            routes: vec!["10.77.0.0/16".to_owned()],
            data_path_addr: config.data_path_addr,
            feature_level: LEVEL,
            ..NodeDescription::default()
        }))
    }
}

impl Machine {
    /// Creates a machine with an empty disk.
    pub fn new(seed: u64, host: HostId) -> Arc<Self> {
        let disk_faults = DiskFaults::new(Rng::new(seed, &format!("disk {host}")));
        let fuse = Arc::new(Fuse::default());
        let machine = Arc::new(Self {
            host,
            disk: MemoryDisk::new(disk_faults.clone()),
            disk_faults,
            runtime: FakeRuntime::new(Arc::clone(&fuse)),
            dataplane: FakeDataplane::new(fuse),
            seed,
        });
        std::fs::create_dir_all(machine.dir()).expect("a directory in memory can be made");
        machine
    }

    /// Applies a power cut: loses unsynced data, containers and networks.
    pub fn lose_power(&self, rng: &mut Rng) {
        self.disk
            .crash(&mut |most| rng.between(0, most as u64) as usize);
        self.runtime.change(|state| state.containers.clear());
        self.dataplane.change(|state| {
            state.sandboxes.clear();
            state.networks.clear();
        });
    }

    /// Erases all state, as if a new machine had taken the same address.
    pub fn wipe(&self) {
        self.disk.wipe();
        let _ = std::fs::remove_dir_all(self.dir());
        std::fs::create_dir_all(self.dir()).expect("a directory in memory can be made");
        self.runtime.change(|state| *state = Default::default());
        self.dataplane.change(|state| *state = Default::default());
    }

    /// Deletes the Raft directory, but keeps the certificate and the agent's store.
    pub fn lose_log(&self) -> io::Result<()> {
        self.disk.remove_dir(&self.dir().join("raft"))
    }

    /// Returns the data directory. The certificate and settings in it are real files.
    fn dir(&self) -> PathBuf {
        PathBuf::from(format!("h{}", self.host))
    }

    /// Runs `swarmd`, together with a simulated operator who keeps the node in the cluster.
    pub async fn run(self: Arc<Self>, begin: EntryMode) {
        let host = self.host;
        if let Err(error) = self.serve(begin).await {
            tracing::warn!("the process exited: {error:#}");
            check::ended(host, format!("{error:#}"));
        }
        // Crash the host from the engine, so that all its tasks end at once.
        let boot = world::with(|world| world.hosts[host].boot);
        world::call_at(world::now(), move |sim| {
            if world::with(|world| world.hosts[host].boot) == boot {
                sim.crash(host, false);
                crate::plan::process_ended(host);
            }
        });
        std::future::pending::<()>().await;
    }

    fn environment(&self) -> Environment {
        Environment {
            hostname: format!("h{}", self.host),
            data_dir: self.dir(),
            engine_labels: Vec::new(),
            generic_resources: Vec::new(),
            host: Arc::new(SimHost(self.host)),
            net: SimNet::shared(),
            disk: Arc::new(self.disk.clone()),
            threads: Threads::CallerRuntime,
            tune: self.tune(),
            journal_max: 0,
            runtime: SimRuntime::shared(self.seed, self.host, Arc::clone(&self.runtime)),
            attachments: Default::default(),
            containers: None,
            volumes: Arc::new(NoVolumes),
            docker_tls: Default::default(),
            relay: Default::default(),
            dataplane: Arc::clone(&self.dataplane) as Arc<dyn Dataplane>,
        }
    }

    /// Returns Raft settings derived from the seed: timeouts that tolerate slow hosts, frequent
    /// snapshots and duplicated messages.
    fn tune(&self) -> Tune {
        let mut rng = Rng::new(self.seed, "raft");
        let snapshot_interval = rng.between(40, 400);
        let kept_entries = rng.between(0, 100);
        let repeated = [0, 0, 20, 5][rng.below(4) as usize];
        let boot = world::with(|world| world.hosts[self.host].boot);
        let rng = Rng::new(self.seed, &format!("repeats {} {boot}", self.host));
        let rng = Mutex::new(rng);
        let repeats = Repeats::new(move || {
            let mut rng = rng.lock();
            let again = rng.once_in(repeated);
            again.then(|| Duration::from_nanos(rng.around(REPEATED_AFTER)))
        });
        Arc::new(move |config| {
            config.timing = RaftTiming {
                heartbeat: Duration::from_millis(100),
                election_min: Duration::from_millis(500),
                election_max: Duration::from_millis(1000),
            };
            config.snapshot_interval = snapshot_interval;
            config.kept_entries = kept_entries;
            config.repeats = Some(repeats.clone());
        })
    }

    async fn serve(&self, begin: EntryMode) -> anyhow::Result<()> {
        let (fatal, mut reason) = mpsc::channel(1);
        let node = Node::new(self.environment(), ManagerSlot::default(), fatal);
        NODES.with(|nodes| nodes.borrow_mut().insert(self.host, Arc::clone(&node)));
        let guard = node.lock().await;
        node.resume(guard).await.context("resuming")?;
        tokio::select! {
            why = reason.recv() => anyhow::bail!(why.unwrap_or_default()),
            () = self.operate(&node, begin) => Ok(()),
        }
    }

    /// Acts as the operator: keeps the node in the cluster, and rejoins after a removal.
    async fn operate(&self, node: &Node, begin: EntryMode) {
        loop {
            self.ensure_membership(node, begin).await;
            // The call log is unused here and would grow without bound.
            self.dataplane.change(|state| state.calls.clear());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn ensure_membership(&self, node: &Node, begin: EntryMode) {
        let addr = ip_of(self.host).to_string();
        let removed = || {
            let id = node.with_membership(|member| member.identity.node_id().to_string());
            id.is_some_and(|id| check::removed(&id))
        };
        if removed() {
            world::sleep(2 * REMOVED_AFTER).await;
            if removed()
                && let Err(status) = node.leave(true).await
            {
                tracing::info!(%status, "leaving the cluster failed");
            }
        }
        while node.with_membership(|_| ()).is_none() {
            let entered = if begin == EntryMode::Init && !check::initialized() {
                let request = InitRequest {
                    advertise_addr: addr.clone(),
                    default_addr_pool: vec!["10.0.0.0/16".to_owned()],
                    default_addr_pool_mask_length: 26,
                    ..Default::default()
                };
                let made = node.init(request).await;
                made.map(|_| check::mark_initialized())
            } else {
                let request = JoinClusterRequest {
                    token: check::token(begin != EntryMode::Worker).unwrap_or_default(),
                    remotes: crate::plan::manager_addrs(self.host),
                    advertise_addr: addr.clone(),
                    ..Default::default()
                };
                node.join(request).await.map(|_| ())
            };
            if let Err(status) = entered {
                tracing::info!(%status, "init or join failed; retrying");
                tokio::time::sleep(JOIN_RETRY).await;
            }
        }
    }
}
