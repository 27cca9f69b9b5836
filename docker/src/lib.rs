//! Docker's Engine API, served for one node.
//!
//! Translates between Docker's JSON and our messages; decides nothing. What is about the cluster goes to the node's own
//! gRPC services, called in this process, so that checks and limits are those of everybody; what is about this node's
//! containers goes to the handle that the agent has for them. Starts a loop for each connection, and one that remembers
//! the cluster's last events.

#![recursion_limit = "256"] // one large object of JSON

pub mod answer;
pub mod call;
pub mod cluster;
pub mod decode;
pub mod fields;
pub mod filters;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod hijack;
pub mod node;
pub mod nodes;
pub mod router;
mod routes;
mod server;
mod shared;
pub mod swarm;
mod system;
pub mod version;

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use swarm_agent::containers::Containers;
use swarm_identity::{ConnectionInfo, Person};
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::insight_client::InsightClient;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_proto::v1::recovery_client::RecoveryClient;
use swarm_proto::v1::{
    ClusterContainer, ListClusterContainersRequest, ListNetworksRequest, ListNodesRequest,
    ListServicesRequest, ListTasksRequest, Network, Node, Service, Task,
};
use tonic::Status;
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;

use crate::answer::Refusal;
use crate::nodes::Nodes;
pub use crate::server::{Client, serve, serve_cluster};
use crate::shared::SharedAnswers;
use crate::swarm::events::EventLog;

/// The node's own gRPC services, as its local socket has them.
pub type Services = BoxCloneSyncService<
    http::Request<tonic::body::Body>,
    http::Response<tonic::body::Body>,
    Infallible,
>;

/// The same services, which take every request as this person's, unless it is somebody's already.
#[must_use]
pub fn on_behalf_of(person: Arc<Person>, services: Services) -> Services {
    BoxCloneSyncService::new(services.map_request(
        move |mut request: http::Request<tonic::body::Body>| {
            request
                .extensions_mut()
                .get_or_insert_with(|| ConnectionInfo::local(Arc::clone(&person)));
            request
        },
    ))
}

/// Most objects of one page of a list; a page ends earlier when a message is full.
const PAGE_SIZE: u32 = 5_000;

/// What answers requests.
#[derive(Clone)]
pub struct Api {
    services: Services,
    containers: Option<Containers>,
    about: About,
    events: Arc<EventLog>,
    nodes: Option<Arc<dyn Nodes>>,
    placing: Arc<tokio::sync::Mutex<()>>,
    shared: Arc<SharedAnswers>,
}

/// What the engine says of itself.
#[derive(Clone, Debug, Default)]
pub struct About {
    /// swarmd's version.
    pub version: String,
    /// Where it keeps images and containers.
    pub data_dir: PathBuf,
}

impl Api {
    /// Answers with these services, and for these containers. Without any, it serves the cluster only.
    #[must_use]
    pub fn new(services: Services, containers: Option<Containers>, about: About) -> Self {
        Self {
            services,
            containers,
            about,
            events: Arc::default(),
            nodes: None,
            placing: Arc::default(),
            shared: Arc::default(),
        }
    }

    /// The same, which also reaches the other nodes' API while this node is a manager.
    #[must_use]
    pub fn with_nodes(self, nodes: Arc<dyn Nodes>) -> Self {
        let nodes = Some(nodes);
        Self { nodes, ..self }
    }

    /// The same for one person. Without `containers`, nothing of this node's own is seen or changed.
    pub(crate) fn for_person(&self, person: &Arc<Person>, containers: bool) -> Self {
        let api = self.clone();
        Self {
            services: on_behalf_of(Arc::clone(person), api.services),
            containers: api.containers.filter(|_| containers),
            ..api
        }
    }

    /// The ways back from a loss, and from a lock.
    #[must_use]
    pub fn recovery(&self) -> RecoveryClient<Services> {
        RecoveryClient::new(self.services.clone())
    }

    /// The API of the cluster's nodes.
    ///
    /// # Errors
    /// This engine was started without.
    pub fn connections(&self) -> Result<&dyn Nodes, Refusal> {
        let nodes = self.nodes.as_deref();
        nodes.ok_or_else(|| Refusal::unsupported("this engine does not reach other nodes"))
    }

    /// Held while a node is chosen, so that each choice sees the one before it.
    pub(crate) fn placing(&self) -> &tokio::sync::Mutex<()> {
        &self.placing
    }

    pub(crate) fn shared(&self) -> &SharedAnswers {
        &self.shared
    }

    /// swarmd's version.
    #[must_use]
    pub fn version(&self) -> &str {
        &self.about.version
    }

    /// The node's containers, images, volumes and bridges.
    #[must_use]
    pub fn containers(&self) -> Option<&Containers> {
        self.containers.as_ref()
    }

    /// Where swarmd keeps images and containers.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.about.data_dir
    }

    /// The managers' API, if this node is one. Otherwise its calls say why not.
    #[must_use]
    pub fn control(&self) -> ControlClient<Services> {
        ControlClient::new(self.services.clone()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// The node itself.
    #[must_use]
    pub fn local(&self) -> NodeLocalClient<Services> {
        NodeLocalClient::new(self.services.clone()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// What has happened in the cluster, if this node is a manager.
    #[must_use]
    pub fn insight(&self) -> InsightClient<Services> {
        InsightClient::new(self.services.clone()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// What has happened in the cluster lately.
    #[must_use]
    pub fn events(&self) -> &EventLog {
        &self.events
    }
}

/// A list from its first page to its last.
macro_rules! lists {
    ($($(#[$doc:meta])* $name:ident: $call:ident($request:ty) -> $object:ty;)*) => {
        impl Api {
            $($(#[$doc])*
            ///
            /// # Errors
            /// This node is no manager, or a filter is no good.
            pub async fn $name(&self, mut request: $request) -> Result<Vec<$object>, Status> {
                let mut control = self.control();
                let mut all = Vec::new();
                request.page_size = PAGE_SIZE;
                loop {
                    let page = control.$call(request.clone()).await?.into_inner();
                    all.extend(page.$name);
                    if page.next_page_token.is_empty() {
                        return Ok(all);
                    }
                    request.page_token = page.next_page_token;
                }
            })*
        }
    };
}

lists! {
    /// All nodes that the request asks for.
    nodes: list_nodes(ListNodesRequest) -> Node;
    /// All services that the request asks for.
    services: list_services(ListServicesRequest) -> Service;
    /// All tasks that the request asks for.
    tasks: list_tasks(ListTasksRequest) -> Task;
    /// All networks that the request asks for.
    networks: list_networks(ListNetworksRequest) -> Network;
    /// All containers that were made for the whole cluster.
    cluster_containers: list_cluster_containers(ListClusterContainersRequest) -> ClusterContainer;
}
