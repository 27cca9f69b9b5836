//! The `swarmd` process of a simulated machine: what it runs, and how it starts and stops.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use parking_lot::Mutex;
use swarm_agent::description::{DescriptionConfig, DescriptionError, HostDescription};
use swarm_agent::relay::Relay;
use swarm_agent::volumes::MoveConfig;
use swarm_daemon::address::LocalAddress;
use swarm_daemon::{Environment, Host, ManagerSlot, Node, Tune, docker, local_services, router};
use swarm_disk::Threads;
use swarm_docker::{Api, Client};
use swarm_network::Dataplane;
use swarm_proto::v1::{InitRequest, JoinClusterRequest, NodeDescription, Platform, Resources};
use swarm_raft::{RaftTiming, Repeats};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::certificates::web::SimWeb;
use crate::fakes::SimRuntime;
use crate::images::push;
use crate::images::store::SimImages;
use crate::machine::Machine;
use crate::net::ip_of;
use crate::rng::Rng;
use crate::scenario::{Recovery, machine_of, manager_addrs, with};
use crate::seams::SimNet;
use crate::sim::Sim;
use crate::units::{HostId, MILLI, NODE_MEMORY, SECOND};
use crate::volumes::standbys::SimStandbys;
use crate::volumes::transfer::SimTransfer;
use crate::world::{self, after};
use crate::{check, nodes, upgrade};

/// Mean delay of a duplicated Raft message, in nanoseconds.
const REPEATED_AFTER: u64 = SECOND / 2;
/// Delay between attempts to join.
const JOIN_RETRY: Duration = Duration::from_millis(700);
/// Interval at which the simulated operator checks that the node is in the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a removed node may keep its session; longer than the removal takes to propagate.
pub const REMOVED_AFTER: u64 = 3 * SECOND;

/// How a process enters the cluster if it is not a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EntryMode {
    /// Initializes the cluster.
    Init,
    /// Joins as a manager.
    Manager,
    /// Joins as a worker.
    Worker,
}

struct SimHost {
    host: HostId,
    feature_level: u32,
}

#[async_trait::async_trait]
impl Host for SimHost {
    fn feature_level(&self) -> u32 {
        self.feature_level
    }

    fn addresses(&self) -> io::Result<Vec<LocalAddress>> {
        Ok(vec![LocalAddress {
            interface: "eth0".to_owned(),
            addr: ip_of(self.host),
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
                memory_bytes: NODE_MEMORY,
            }),
            engine_labels: config.engine_labels.into_iter().collect(),
            generic_resources: config.generic_resources,
            engine_version: config.engine_version,
            routes: vec!["10.77.0.0/16".to_owned()],
            data_path_addr: config.data_path_addr,
            feature_level: self.feature_level,
            ..NodeDescription::default()
        }))
    }
}

impl Machine {
    /// Runs `swarmd`, together with a simulated operator who keeps the node in the cluster.
    async fn run(self: Arc<Self>, begin: EntryMode) {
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
                process_ended(host);
            }
        });
        std::future::pending::<()>().await;
    }

    /// Returns this process's random numbers for one purpose.
    fn rng(&self, purpose: &str) -> Rng {
        Rng::new(
            self.seed,
            &format!("{purpose} {} {}", self.host, boots(self.host)),
        )
    }

    fn environment(&self, relay: Relay) -> Environment {
        let images = SimImages::new(self.host, Arc::clone(&self.images));
        Environment {
            hostname: format!("h{}", self.host),
            data_dir: self.dir(),
            engine_labels: Vec::new(),
            generic_resources: Vec::new(),
            host: Arc::new(SimHost {
                host: self.host,
                feature_level: upgrade::level_of(self.host),
            }),
            net: SimNet::shared(),
            disk: Arc::new(self.disk.clone()),
            threads: Threads::CallerRuntime,
            web: SimWeb::shared(self.rng("web")),
            tune: self.tune(),
            journal_max: 0,
            moves: MoveConfig {
                transfer: SimTransfer::shared(self.seed, Arc::clone(&self.volumes)),
                standbys: Some(SimStandbys::shared(Arc::clone(&self.volumes))),
                ..MoveConfig::default()
            },
            runtime: SimRuntime::shared(self.seed, self.host, Arc::clone(&self.runtime), images),
            attachments: Default::default(),
            containers: None,
            volumes: self.volumes.clone(),
            docker_tls: Default::default(),
            relay,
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
        let rng = Mutex::new(self.rng("repeats"));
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
        self.volumes.reopen();
        let (fatal, mut reason) = mpsc::channel(1);
        let ((relay, tunnels), slot) = (Relay::new(), ManagerSlot::default());
        let node = Node::new(self.environment(relay), slot.clone(), fatal);
        let (others, _) = docker::NodeConnector::new(&node, slot.clone());
        let services = docker::services(local_services(&node, slot, others));
        // Managers read blobs through the node's API.
        let api = Arc::new(Api::new(services.clone(), None, Default::default()));
        let managers = ReceiverStream::new(tunnels).map(|tunnel| Ok(Client::new(tunnel)));
        tokio::spawn(swarm_docker::serve(managers, api));
        if !with(|scenario| scenario.restores) {
            tokio::spawn(push::run(services, self.rng("pushes")));
        }
        nodes::register(self.host, Arc::clone(&node));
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
            self.volumes.leave_cluster();
            if with(|scenario| scenario.recovery == Recovery::State) {
                return;
            }
            let entered = if begin == EntryMode::Init && !check::initialized() {
                let request = InitRequest {
                    advertise_addr: addr.clone(),
                    default_addr_pool: vec!["10.0.0.0/16".to_owned()],
                    default_addr_pool_mask_length: 26,
                    ..Default::default()
                };
                node.init(request).await.map(|_| ())
            } else {
                let may_manage = with(|scenario| scenario.first_managers > 1);
                let request = JoinClusterRequest {
                    token: check::token(begin != EntryMode::Worker && may_manage)
                        .unwrap_or_default(),
                    remotes: manager_addrs(self.host),
                    advertise_addr: addr.clone(),
                    ..Default::default()
                };
                node.join(request).await.map(|_| ())
            };
            if let Err(status) = entered {
                tracing::info!(%status, "init or join failed; retrying");
                tokio::time::sleep(JOIN_RETRY).await;
                // A user restarts swarmd as advised, as after a `leave` that a full disk has interrupted.
                if status.message() == router::REPLACED {
                    let host = self.host;
                    return after(0, move |sim| stop(sim, host, false, SECOND));
                }
            }
        }
        // Also reached if `init` created the cluster, but its process died before it returned.
        if begin == EntryMode::Init {
            check::mark_initialized();
        }
    }
}

fn begin(host: HostId) -> EntryMode {
    let first_managers = with(|scenario| scenario.first_managers);
    match host {
        0 if !check::initialized() => EntryMode::Init,
        host if host < first_managers => EntryMode::Manager,
        _ => EntryMode::Worker,
    }
}

/// Restarts a process that exited on its own, after a random delay.
fn process_ended(host: HostId) {
    check::gone(host);
    let pause = with(|scenario| scenario.rng.between(100 * MILLI, 3 * SECOND));
    start_later(host, pause);
}

/// Starts the host after `pause`, unless it has been started in the meantime.
pub fn start_later(host: HostId, pause: u64) {
    let boot = boots(host);
    after(pause, move |sim| {
        if boots(host) == boot {
            start(sim, host);
        }
    });
}

fn boots(host: HostId) -> u64 {
    world::with(|world| world.hosts[host].boot)
}

/// Starts the host's process, unless it is running.
pub fn start(sim: &mut Sim, host: HostId) {
    if sim.is_up(host) {
        return;
    }
    let machine = machine_of(host);
    machine.disk_faults.set_failing(false);
    sim.boot(host, machine.run(begin(host)));
}

/// Kills the host's process and starts it again after `pause`. With `power`, also cuts the power.
pub fn stop(sim: &mut Sim, host: HostId, power: bool, pause: u64) {
    if !sim.is_up(host) {
        return;
    }
    sim.crash(host, power);
    check::gone(host);
    if power {
        machine_of(host).lose_power(&mut sim.rng);
    }
    start_later(host, pause);
}
