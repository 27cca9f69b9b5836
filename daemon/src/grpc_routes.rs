//! Assembles the gRPC services of the local socket.

use std::sync::Arc;

use swarm_insight::InsightService;
use swarm_manager::clock::system_clock;
use swarm_node_client::Nodes;
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::insight_server::InsightServer;
use swarm_proto::v1::node_local_server::NodeLocalServer;
use tonic::service::Routes;
use tonic_health::server::HealthReporter;

use crate::image_service;
use crate::local_service::LocalService;
use crate::node::Node;
use crate::recovery_service;
use crate::reflection::with_reflection;
use crate::router::{LocalRouter, ManagerSlot};

/// Services that every node has on its local socket.
const OWN_SERVICES: &[&str] = &[
    "/swarm.v1.NodeLocal/",
    "/swarm.v1.Insight/",
    "/swarm.v1.Recovery/",
    "/swarm.v1.Upgrade/",
    "/swarm.v1.VolumeBackups/",
    "/swarm.v1.DockerImport/",
    "/swarm.v1.ImageTransfer/",
    "/grpc.health.v1.Health/",
    "/grpc.reflection.v1.ServerReflection/",
    "/grpc.reflection.v1alpha.ServerReflection/",
];

/// Builds the gRPC services of the local socket: those that every node has, plus the manager's
/// services while this node runs a manager. `nodes` connects to the other nodes.
#[must_use]
pub fn local_services(node: &Arc<Node>, slot: ManagerSlot, nodes: Arc<dyn Nodes>) -> LocalRouter {
    let local = LocalService::new(Arc::clone(node));
    let local = NodeLocalServer::new(local).max_decoding_message_size(MESSAGE_MAX);
    let context = node.query_context(slot.clone(), nodes);
    let insight = InsightServer::new(InsightService::new(context, system_clock()));
    let routes = Routes::new(local)
        .add_service(insight)
        .add_service(image_service::service(node, slot.clone()))
        .add_service(recovery_service::service(node));
    // The default reporter marks the server as a whole (the empty service name) as serving.
    let routes = with_reflection(routes, HealthReporter::new());
    LocalRouter::new(routes, OWN_SERVICES, slot)
}
