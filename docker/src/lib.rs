//! The Docker Engine API, for one node or for the whole cluster.
//!
//! Translates between Docker's JSON and protobuf messages. Swarm requests go to the node's gRPC
//! services in-process, so the same validation and authorization apply as for any gRPC client.
//! Requests about local containers go to the agent's `Containers` handle. The server runs one loop
//! per connection, and one loop that records recent cluster events.

#![recursion_limit = "256"] // for the large `json!` object of `docker info`

mod cache;
pub mod cluster;
pub mod fields;
pub mod filters;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod hijack;
pub mod node;
pub mod nodes;
pub mod request;
pub mod response;
pub mod router;
mod routes;
mod server;
pub mod swarm;
mod system;
pub mod version;

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use swarm_engine::Containers;
use swarm_identity::{ConnectionInfo, Principal};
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

use crate::cache::ResponseCache;
use crate::nodes::Nodes;
use crate::response::ApiError;
pub use crate::server::{Client, serve, serve_cluster};
use crate::swarm::events::EventLog;

/// In-process access to the gRPC services on the node's local socket.
pub type Services = BoxCloneSyncService<
    http::Request<tonic::body::Body>,
    http::Response<tonic::body::Body>,
    Infallible,
>;

/// Wraps `services` so that each request runs as `principal`, unless the request already carries a
/// caller identity.
#[must_use]
pub fn on_behalf_of(principal: Arc<Principal>, services: Services) -> Services {
    BoxCloneSyncService::new(services.map_request(
        move |mut request: http::Request<tonic::body::Body>| {
            request
                .extensions_mut()
                .get_or_insert_with(|| ConnectionInfo::local(Arc::clone(&principal)));
            request
        },
    ))
}

/// Maximum number of objects per list page. A page also ends at the message size limit.
const PAGE_SIZE: u32 = 5_000;

/// The state shared by all request handlers.
#[derive(Clone)]
pub struct Api {
    services: Services,
    containers: Option<Containers>,
    info: EngineInfo,
    events: Arc<EventLog>,
    nodes: Option<Arc<dyn Nodes>>,
    placing: Arc<tokio::sync::Mutex<()>>,
    cache: Arc<ResponseCache>,
}

/// Static information about the engine.
#[derive(Clone, Debug, Default)]
pub struct EngineInfo {
    /// swarmd's version.
    pub version: String,
    /// The directory that holds images and containers.
    pub data_dir: PathBuf,
}

impl Api {
    /// Creates the API. Without `containers`, it serves only swarm requests.
    #[must_use]
    pub fn new(services: Services, containers: Option<Containers>, info: EngineInfo) -> Self {
        Self {
            services,
            containers,
            info,
            events: Arc::default(),
            nodes: None,
            placing: Arc::default(),
            cache: Arc::default(),
        }
    }

    /// Enables connections to the other nodes' APIs. They work only while this node is a manager.
    #[must_use]
    pub fn with_nodes(self, nodes: Arc<dyn Nodes>) -> Self {
        let nodes = Some(nodes);
        Self { nodes, ..self }
    }

    /// Returns a copy of the API that acts as `principal`. If `containers` is false, the copy has
    /// no access to this node's containers, images, volumes and bridges.
    pub(crate) fn for_principal(&self, principal: &Arc<Principal>, containers: bool) -> Self {
        let api = self.clone();
        Self {
            services: on_behalf_of(Arc::clone(principal), api.services),
            containers: api.containers.filter(|_| containers),
            ..api
        }
    }

    /// Returns a client of the Recovery API, for quorum recovery and unlocking.
    #[must_use]
    pub fn recovery(&self) -> RecoveryClient<Services> {
        RecoveryClient::new(self.services.clone())
    }

    /// Returns the connections to the nodes' APIs.
    ///
    /// # Errors
    /// Fails if [`Api::with_nodes`] was not called.
    pub fn connections(&self) -> Result<&dyn Nodes, ApiError> {
        let nodes = self.nodes.as_deref();
        nodes.ok_or_else(|| ApiError::unsupported("this engine cannot connect to other nodes"))
    }

    /// Returns the mutex that serialises placement, so that each decision sees the previous one.
    pub(crate) fn placing(&self) -> &tokio::sync::Mutex<()> {
        &self.placing
    }

    pub(crate) fn cache(&self) -> &ResponseCache {
        &self.cache
    }

    /// Returns swarmd's version.
    #[must_use]
    pub fn version(&self) -> &str {
        &self.info.version
    }

    /// Returns the handle for the node's containers, images, volumes and bridges.
    #[must_use]
    pub fn containers(&self) -> Option<&Containers> {
        self.containers.as_ref()
    }

    /// Returns the directory that holds images and containers.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.info.data_dir
    }

    /// Returns a client of the Control API. If this node is not a manager, requests fail with an
    /// error that says so.
    #[must_use]
    pub fn control(&self) -> ControlClient<Services> {
        ControlClient::new(self.services.clone()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// Returns a client of this node's `NodeLocal` API.
    #[must_use]
    pub fn local(&self) -> NodeLocalClient<Services> {
        NodeLocalClient::new(self.services.clone()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// Returns a client of the Insight API, which only managers serve.
    #[must_use]
    pub fn insight(&self) -> InsightClient<Services> {
        InsightClient::new(self.services.clone()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// Returns the log of recent cluster events.
    #[must_use]
    pub fn events(&self) -> &EventLog {
        &self.events
    }
}

/// Defines methods that fetch all pages of a list.
macro_rules! lists {
    ($($(#[$doc:meta])* $name:ident: $call:ident($request:ty) -> $object:ty;)*) => {
        impl Api {
            $($(#[$doc])*
            ///
            /// # Errors
            /// Fails if this node is not a manager or a filter is invalid.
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
    /// Lists all nodes that match the request.
    nodes: list_nodes(ListNodesRequest) -> Node;
    /// Lists all services that match the request.
    services: list_services(ListServicesRequest) -> Service;
    /// Lists all tasks that match the request.
    tasks: list_tasks(ListTasksRequest) -> Task;
    /// Lists all networks that match the request.
    networks: list_networks(ListNetworksRequest) -> Network;
    /// Lists all containers created through the cluster API.
    cluster_containers: list_cluster_containers(ListClusterContainersRequest) -> ClusterContainer;
}
