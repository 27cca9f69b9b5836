//! The external dependencies of a node: host, network, disk, threads, runtime and data plane.
//!
//! `main` supplies the real implementations; tests and the simulation supply fakes.

use std::path::PathBuf;
use std::sync::Arc;

use swarm_agent::relay::Relay;
use swarm_agent::volumes::MoveConfig;
use swarm_disk::{Disk, Threads};
use swarm_docker::listen::tls::DockerTls;
use swarm_engine::Containers;
use swarm_engine::attachments::Attachments;
use swarm_engine::tasks::volumes::TaskVolumes;
use swarm_identity::Net;
use swarm_manager::acme::Web;
use swarm_network::Dataplane;
use swarm_proto::v1::GenericResource;
use swarm_raft::RaftConfig;
use swarm_runtime::Runtime;

use crate::host::Host;

/// A hook that adjusts the Raft configuration: heartbeats, elections, snapshots.
pub type Tune = Arc<dyn Fn(&mut RaftConfig) + Send + Sync>;

/// The dependencies and configuration from which a node is built.
#[derive(Clone)]
pub struct Environment {
    /// The node's hostname.
    pub hostname: String,
    /// Directory for persistent state. The certificate and `node.json` always use the real file
    /// system; the agent's store and the Raft directory use `disk`.
    pub data_dir: PathBuf,
    /// Labels set by the operator, for `engine.labels.x` constraints.
    pub engine_labels: Vec<(String, String)>,
    /// Resources that tasks reserve exclusively.
    pub generic_resources: Vec<GenericResource>,
    /// Source of the host's addresses and node description.
    pub host: Arc<dyn Host>,
    /// Transport for connections to other hosts.
    pub net: Arc<dyn Net>,
    /// Reaches the CA that issues the certificates of routes.
    pub web: Arc<dyn Web>,
    /// Storage for the Raft log, snapshots and the agent's store.
    pub disk: Arc<dyn Disk>,
    /// Threads for Raft and for blocking disk I/O.
    pub threads: Threads,
    /// Overrides for the default Raft configuration.
    pub tune: Tune,
    /// Size limit of a manager's journal of cluster changes, in bytes; 0 disables the journal.
    pub journal_max: u64,
    /// The container runtime.
    pub runtime: Arc<dyn Runtime>,
    /// Named volumes.
    pub volumes: Arc<dyn TaskVolumes>,
    /// How volumes move to and from other nodes.
    pub moves: MoveConfig,
    /// The network data plane.
    pub dataplane: Arc<dyn Dataplane>,
    /// Attachments of standalone containers to cluster networks.
    pub attachments: Attachments,
    /// Standalone containers; `None` in simulations and some tests.
    pub containers: Option<Containers>,
    /// The Docker API over TLS.
    pub docker_tls: DockerTls,
    /// Receives the tunnels that managers open to this node's Docker API.
    pub relay: Relay,
}
