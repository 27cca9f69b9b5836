//! The life of a node, as a library: what `swarmd` runs on a machine, and a simulation on none.
//!
//! [`Node`] owns everything; [`Environment`] is what it stands on. Starts nothing by itself.

pub mod address;
mod autolock;
mod backups;
pub mod config;
pub mod docker;
pub mod down;
pub mod environment;
pub mod figures;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod here;
mod init;
mod local;
pub mod manager;
pub mod member;
pub mod node;
mod raft_dir;
mod recovery;
pub mod remote;
pub mod settings;
mod survivor;
pub mod switch;
pub mod timing;
pub mod upgrade;
pub mod usage;

use std::sync::Arc;

use anyhow::Result;
use swarm_docker::nodes::Nodes;
use swarm_insight::InsightService;
use swarm_manager::clock::system_clock;
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::insight_server::InsightServer;
use swarm_proto::v1::node_local_server::NodeLocalServer;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

pub use crate::environment::{Environment, Host, ThisHost, Tune};
use crate::here::Here;
use crate::local::LocalService;
pub use crate::node::Node;
pub use crate::switch::{ManagerSlot, Switch};

/// Services that every node has on its local socket.
const OWN_SERVICES: &[&str] = &[
    "/swarm.v1.NodeLocal/",
    "/swarm.v1.Insight/",
    "/swarm.v1.Recovery/",
    "/swarm.v1.Upgrade/",
    "/grpc.health.v1.Health/",
    "/grpc.reflection.v1.ServerReflection/",
    "/grpc.reflection.v1alpha.ServerReflection/",
];

/// What a node's local socket serves: its own services, and the managers' while it is one. `nodes` are the others.
///
/// # Errors
/// The built-in descriptions of the services cannot be read.
pub fn local_services(
    node: &Arc<Node>,
    slot: ManagerSlot,
    nodes: Arc<dyn Nodes>,
) -> Result<Switch> {
    let local = LocalService::new(Arc::clone(node));
    let local = NodeLocalServer::new(local).max_decoding_message_size(MESSAGE_MAX);
    let here = Here::new(node, slot.clone(), nodes);
    let insight = InsightServer::new(InsightService::new(here, system_clock()));
    let routes = Routes::new(local)
        .add_service(insight)
        .add_service(recovery::service(node));
    // A listener serves as long as it is there: the empty name is the server itself.
    let routes = with_reflection(routes, HealthReporter::new())?;
    Ok(Switch::new(routes, OWN_SERVICES, slot))
}

/// Adds what every listener has: reflection, so that clients need no .proto files, and health.
pub(crate) fn with_reflection(routes: Routes, health: HealthReporter) -> Result<Routes> {
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(swarm_proto::FILE_DESCRIPTOR_SET)
    };
    Ok(routes
        .add_service(reflection().build_v1()?)
        .add_service(reflection().build_v1alpha()?)
        .add_service(HealthServer::new(HealthService::from_health_reporter(
            health,
        ))))
}
