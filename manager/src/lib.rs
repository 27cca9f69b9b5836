//! The swarm manager: Control API, CA, dispatcher, orchestrator and scheduler.
//!
//! [`Manager`] assembles the parts: the gRPC services that every manager serves from its own
//! replica, and the loops that run on the leader. It sees the Raft group only as a [`Consensus`],
//! and touches neither disk nor kernel.

pub mod acme;
pub mod adoption;
pub mod assets;
pub mod ca;
pub mod certificates;
pub mod clock;
pub mod control;
pub mod deployments;
pub mod dispatcher;
pub mod dry_run;
pub mod encryption;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod htpasswd;
pub mod images;
pub mod leader;
mod migrations;
mod moves;
pub mod orchestrator;
pub mod reachability;
mod restores;
mod routing;
pub mod scheduler;
mod standbys;
#[cfg(test)]
mod test_cluster;
mod timing;
pub mod volumes;

use std::sync::Arc;

use swarm_disk::Threads;
use swarm_identity::Identity;
use swarm_proto::NodeId;
use swarm_proto::v1::ca_server::CaServer;
use swarm_proto::v1::liveness_server::LivenessServer;
use swarm_store::Consensus;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::assets::AssetChanges;
use crate::ca::CaService;
use crate::clock::{Clock, system_clock};
use crate::control::{Control, NodeVolumes};
use crate::dispatcher::{Connect, Dispatcher, Liveness, Machines};
pub use crate::dispatcher::{LeaderContact, Relay};
use crate::images::blob_relay;
use crate::leader::{Leader, LeaderLoop};

/// Maximum size of a CA request. Requests are small, and their senders may be unauthenticated.
const CA_MESSAGE_MAX: usize = 64 << 10;

/// The configuration of a manager.
#[derive(Clone)]
pub struct ManagerConfig {
    /// The Raft group.
    pub consensus: Arc<dyn Consensus>,
    /// This manager's node.
    pub node_id: NodeId,
    /// The wall clock.
    pub clock: Clock,
    /// Connects to the leader for liveness reports, where any delay would look like missed
    /// heartbeats.
    pub connect: Connect,
    /// Connects to other managers for all other traffic, with a new connection each time.
    pub reach: Connect,
    /// The threads that expand templates.
    pub threads: Threads,
    /// Reaches the CA that issues the certificates of routes.
    pub web: Arc<dyn acme::Web>,
}

impl ManagerConfig {
    /// Creates the configuration of a manager with this identity and the system clock.
    #[must_use]
    pub fn new(
        consensus: Arc<dyn Consensus>,
        identity: Arc<Identity>,
        threads: Threads,
        web: Arc<dyn acme::Web>,
    ) -> Self {
        let caller = Arc::clone(&identity);
        Self {
            consensus,
            node_id: identity.node_id(),
            clock: system_clock(),
            threads,
            web,
            reach: Arc::new(move |addr| caller.channel(addr).map_err(|error| error.to_string())),
            connect: Arc::new(move |addr| {
                let channel = identity.urgent_channel(addr);
                channel.map_err(|error| error.to_string())
            }),
        }
    }
}

/// A running manager.
pub struct Manager {
    routes: Routes,
    ca: Arc<CaService>,
    leader: Leader,
    dispatcher: Dispatcher,
    control: Control,
    asset_changes: AssetChanges,
    /// The loops that wake the agents' watches of volumes and assets.
    watches: JoinSet<()>,
    stopping: CancellationToken,
}

impl Manager {
    /// Starts the manager's loops. The Raft group determines whether it leads.
    #[must_use]
    pub fn start(config: ManagerConfig) -> Self {
        let ManagerConfig {
            consensus,
            node_id,
            clock,
            connect,
            reach,
            threads,
            web,
        } = config;
        let stopping = CancellationToken::new();
        let control = Control::new(
            consensus.clone(),
            node_id.clone(),
            clock.clone(),
            stopping.clone(),
            threads,
        );
        let ca = Arc::new(CaService::new(
            consensus.clone(),
            node_id.clone(),
            clock.clone(),
        ));
        let dispatcher = Dispatcher::start(
            consensus.clone(),
            node_id.clone(),
            clock.clone(),
            connect,
            reach,
        );
        let control = control.probing_through(dispatcher.relay().clone());
        let node_volumes = NodeVolumes::new(control.clone());
        let mut watches = JoinSet::new();
        watches.spawn(node_volumes.watch_loop());
        let asset_changes = AssetChanges::default();
        watches.spawn(asset_changes.clone().follow(Arc::clone(consensus.store())));
        let volume_control = control.volume_control();
        let (attachments, tasks) = (control.attachments(), control.tasks());
        let (moves, transfers) = (control.volume_moves(), control.volume_transfers());
        let blobs = blob_relay::service(consensus.store().clone(), dispatcher.relay().clone());
        let routes = Routes::new(control.clone().into_server())
            .add_service(control.cluster_images())
            .add_service(control.node_assets(asset_changes.clone()))
            .add_service(blobs)
            .add_service(moves)
            .add_service(transfers)
            .add_service(attachments)
            .add_service(tasks)
            .add_service(volume_control)
            .add_service(node_volumes.into_server())
            .add_service(
                CaServer::from_arc(Arc::clone(&ca)).max_decoding_message_size(CA_MESSAGE_MAX),
            )
            .add_service(dispatcher.service())
            .add_service(dispatcher.machines().service())
            .add_service(dispatcher.relay_service())
            .add_service(dispatcher.liveness_service());
        let mut loops = deciding_loops();
        loops.extend(dispatcher.leader_loops());
        loops.push(acme::leader_loop(asset_changes.clone(), web));
        let changes = asset_changes.clone();
        loops.push(LeaderLoop::new("images", move |context| {
            images::reconciler::run(context, changes.subscribe())
        }));
        let api = control.clone();
        loops.push(LeaderLoop::new("deployments", move |context| {
            deployments::run::run(context, api.clone())
        }));
        let leader = Leader::start(consensus, node_id, clock, loops);
        Self {
            routes,
            ca,
            leader,
            dispatcher,
            control,
            asset_changes,
            watches,
            stopping,
        }
    }

    /// Returns this crate's gRPC services. The caller must wrap them in an authorization layer
    /// ([`swarm_identity::AuthorizeLayer`] with [`ca::admission`]).
    #[must_use]
    pub fn routes(&self) -> Routes {
        self.routes.clone()
    }

    /// Returns the gRPC service that receives liveness reports. The caller should also serve it on
    /// the dedicated low-latency connections between managers.
    #[must_use]
    pub fn liveness_service(&self) -> LivenessServer<Liveness> {
        self.dispatcher.liveness_service()
    }

    /// Returns the Control API.
    #[must_use]
    pub fn control(&self) -> &Control {
        &self.control
    }

    /// Returns the notifications of changes to routes, certificates and images.
    #[must_use]
    pub fn asset_changes(&self) -> &AssetChanges {
        &self.asset_changes
    }

    /// Returns the manager's CA.
    #[must_use]
    pub fn ca(&self) -> &CaService {
        &self.ca
    }

    /// Returns the service that keeps each node's identity on one machine.
    #[must_use]
    pub fn machines(&self) -> &Machines {
        self.dispatcher.machines()
    }

    /// Returns the relay, which connects to the nodes' APIs.
    #[must_use]
    pub fn relay(&self) -> &Relay {
        self.dispatcher.relay()
    }

    /// Returns a receiver that tracks this manager's contact with the leader. While contact is
    /// lost, agents should use another manager.
    #[must_use]
    pub fn leader_contact(&self) -> tokio::sync::watch::Receiver<LeaderContact> {
        self.dispatcher.liveness().leader_contact()
    }

    /// Ends watches, sessions and loops; returns once the loops have ended.
    pub async fn stop(mut self) {
        self.stopping.cancel();
        // Stop the dispatcher first, so that agents find another manager while the loops end.
        self.dispatcher.stop().await;
        self.leader.stop().await;
        self.watches.shutdown().await;
    }
}

/// Returns the leader loops other than the dispatcher's.
#[must_use]
pub fn deciding_loops() -> Vec<LeaderLoop> {
    vec![
        LeaderLoop::new("migrations", migrations::run),
        LeaderLoop::new("orchestrator", orchestrator::run::run),
        LeaderLoop::new("scheduler", scheduler::run::run),
        LeaderLoop::new("moves", moves::run::run),
        LeaderLoop::new("volumes", volumes::reconciler::run),
        LeaderLoop::new("standbys", standbys::run::run),
        LeaderLoop::new("restores", restores::run::run),
        LeaderLoop::new("roles", orchestrator::roles::run),
        LeaderLoop::new("growth", orchestrator::subnet_growth::run),
        LeaderLoop::new("autoscaler", orchestrator::autoscale::run),
        LeaderLoop::new("rebalancer", scheduler::rebalance::run),
        LeaderLoop::new("rotation", ca::rotation::run),
        LeaderLoop::new("encryption", encryption::run),
    ]
}
