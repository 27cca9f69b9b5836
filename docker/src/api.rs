//! The state that request handlers share: gRPC clients, the engine, and connections to nodes.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use swarm_docker_http::{Services, on_behalf_of};
use swarm_engine::{ContainerView, Containers};
use swarm_identity::Principal;
use swarm_node_client::Nodes;
use swarm_proto::defaults::MESSAGE_MAX;
use swarm_proto::v1::control_client::ControlClient;
use swarm_proto::v1::insight_client::InsightClient;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_proto::v1::recovery_client::RecoveryClient;
use swarm_proto::v1::volume_control_client::VolumeControlClient;
use swarm_proto::v1::{
    Author, Cluster, GetClusterRequest, GetNetworkRequest, InfoRequest, InfoResponse,
    NetworkDetail, Task,
};

use crate::cache::ResponseCache;
use crate::ended_task_cache::EndedTaskCache;
use crate::event_log::EventLog;
use crate::failed_lookups::FailedLookups;
use crate::response::ApiError;

/// The record of users' access to this node's tasks.
#[tonic::async_trait]
pub trait TaskAudit: Send + Sync + 'static {
    /// Records that `user` starts `command` in a task, or attaches to its main process if there is
    /// no command.
    async fn record(&self, user: Author, task: &Task, command: &[String], terminal: bool);
}

/// The state shared by all request handlers.
#[derive(Clone)]
pub struct Api {
    services: Services,
    /// The user that this copy acts as, if any.
    principal: Option<Arc<Principal>>,
    containers: Option<Containers>,
    info: EngineInfo,
    events: Arc<EventLog>,
    nodes: Option<Arc<dyn Nodes>>,
    audit: Option<Weak<dyn TaskAudit>>,
    placing: Arc<tokio::sync::Mutex<()>>,
    cache: Arc<ResponseCache>,
    ended_tasks: Arc<EndedTaskCache>,
    failed_lookups: Arc<FailedLookups>,
}

/// Static information about the engine.
#[derive(Clone, Debug, Default)]
pub struct EngineInfo {
    /// swarmd's version.
    pub version: String,
    /// The node's hostname.
    pub hostname: String,
    /// The directory that holds images and containers.
    pub data_dir: PathBuf,
    /// The URLs of Docker Hub's mirrors.
    pub registry_mirrors: Vec<String>,
    /// The registries that may be used without verified TLS, as "host" or "host:port".
    pub insecure_registries: Vec<String>,
    /// The directories with CDI device specifications.
    pub cdi_spec_dirs: Vec<PathBuf>,
    /// The engine's labels, as "key=value".
    pub labels: Vec<String>,
}

impl Api {
    /// Creates the API. If `containers` is `None`, only swarm-mode requests are served.
    #[must_use]
    pub fn new(services: Services, containers: Option<Containers>, info: EngineInfo) -> Self {
        Self {
            services,
            principal: None,
            containers,
            info,
            events: Arc::default(),
            nodes: None,
            audit: None,
            placing: Arc::default(),
            cache: Arc::default(),
            ended_tasks: Arc::default(),
            failed_lookups: Arc::default(),
        }
    }

    pub(crate) fn failed_lookups(&self) -> &FailedLookups {
        &self.failed_lookups
    }

    /// Enables connections to other nodes' APIs. Connecting works only while this node is a
    /// manager.
    #[must_use]
    pub fn with_nodes(self, nodes: Arc<dyn Nodes>) -> Self {
        let nodes = Some(nodes);
        Self { nodes, ..self }
    }

    /// Records users' access to tasks in `audit`.
    #[must_use]
    pub fn with_audit(self, audit: Weak<impl TaskAudit>) -> Self {
        let audit = Some(audit as Weak<dyn TaskAudit>);
        Self { audit, ..self }
    }

    /// Returns the user that this copy acts as.
    pub(crate) fn user(&self) -> Option<&Author> {
        self.principal.as_ref().map(|principal| &principal.author)
    }

    /// Records the user's access to a container, if it is a task's.
    pub(crate) async fn record_access(&self, view: &ContainerView, command: &[String], tty: bool) {
        let audit = self.audit.as_ref().and_then(Weak::upgrade);
        if let (Some(audit), Some(task)) = (audit, &view.task) {
            // A manager below `Gate::Audit` does not name the user.
            let user = self.user().cloned();
            let user = user.unwrap_or_else(|| Principal::admin("a manager").author);
            audit.record(user, task, command, tty).await;
        }
    }

    /// Serves the cluster events that this node's manager publishes to `events`.
    #[must_use]
    pub fn with_events(self, events: Arc<EventLog>) -> Self {
        Self { events, ..self }
    }

    /// Returns a copy of the API that acts as `principal`. If `containers` is false, the copy has
    /// no access to this node's containers, images, volumes and bridges.
    pub(crate) fn for_principal(&self, principal: &Arc<Principal>, containers: bool) -> Self {
        let api = self.clone();
        Self {
            services: on_behalf_of(Arc::clone(principal), api.services),
            principal: Some(Arc::clone(principal)),
            containers: api.containers.filter(|_| containers),
            ..api
        }
    }

    /// Whether a task that did not come from the Control API is in the user's access scope.
    pub(crate) fn may_see(&self, task: &Task) -> bool {
        let service = task.service_annotations.as_ref();
        self.principal.as_ref().is_none_or(|user| {
            !user.rights.are_limited() || service.is_some_and(|it| user.rights.cover(&it.labels))
        })
    }

    /// Returns this node's gRPC services.
    pub(crate) fn grpc_services(&self) -> Services {
        self.services.clone()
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

    /// Returns the mutex that serialises container placement, so that each choice of a node takes
    /// the previously placed containers into account.
    pub(crate) fn placing(&self) -> &tokio::sync::Mutex<()> {
        &self.placing
    }

    pub(crate) fn cache(&self) -> &ResponseCache {
        &self.cache
    }

    pub(crate) fn ended_tasks(&self) -> &EndedTaskCache {
        &self.ended_tasks
    }

    pub(crate) fn info(&self) -> &EngineInfo {
        &self.info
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

    /// Like [`Self::containers`], for a request that cannot be served without the handle.
    ///
    /// # Errors
    /// Fails with 403 if there is no handle, because the caller lacks the required role.
    pub fn require_containers(&self) -> Result<&Containers, ApiError> {
        self.containers().ok_or_else(|| {
            ApiError::forbidden(
                "permission denied: standalone containers and local networks require the admin role; use services and overlay networks",
            )
        })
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

    /// Returns a client of the managers' `VolumeControl` API.
    #[must_use]
    pub fn volume_control(&self) -> VolumeControlClient<Services> {
        VolumeControlClient::new(self.services.clone())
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

    /// Returns this node's state and its place in the cluster.
    pub(crate) async fn node_info(&self) -> Result<InfoResponse, ApiError> {
        Ok(self.local().info(InfoRequest {}).await?.into_inner())
    }

    /// Returns the cluster object.
    pub(crate) async fn cluster(&self) -> Result<Cluster, ApiError> {
        let cluster = self.control().get_cluster(GetClusterRequest {}).await?;
        Ok(cluster.into_inner())
    }

    /// Returns a swarm network with its services and peers.
    pub(crate) async fn network_detail(&self, id: &str) -> Result<NetworkDetail, ApiError> {
        let request = GetNetworkRequest {
            r#ref: id.to_owned(),
            verbose: true,
        };
        Ok(self.control().get_network(request).await?.into_inner())
    }

    swarm_proto::list_methods! {
        tonic::Status;
        nodes: list_nodes(ListNodesRequest) -> Node;
        services: list_services(ListServicesRequest) -> Service;
        tasks: list_tasks(ListTasksRequest) -> Task;
        secrets: list_secrets(ListFilesRequest) -> Secret;
        configs: list_configs(ListFilesRequest) -> Config;
        networks: list_networks(ListNetworksRequest) -> Network;
        cluster_containers: list_cluster_containers(ListClusterContainersRequest) -> ClusterContainer;
    }
}
