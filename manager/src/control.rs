//! The Control API: the gRPC interface through which users and programs manage the cluster.
//!
//! Each kind of object has its own file. Reads wait until this replica has applied everything that
//! was committed before the request. A write is validated ([`validate`]) and becomes one
//! transaction, which the state machine accepts or rejects as a whole. The API never returns
//! registry credentials; only dedicated methods return keys and tokens. It starts no background
//! tasks: a watch is driven by its connection. Access to methods is checked before this module, by
//! the connection's certificate; access to objects is checked in [`rights`].

mod agent_api;
mod attachment;
mod client_certificate;
mod cluster;
mod container;
mod error;
mod files;
mod filter;
mod network;
mod node;
mod page;
mod ports;
pub(crate) mod privileges;
mod redact;
mod references;
mod revisions;
mod rights;
mod service;
mod stack;
mod task;
mod transfers;
mod usage;
pub mod validate;
mod watch;

#[cfg(test)]
mod testing;

pub use stack::differences;
pub use watch::shown;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use prost::Message;
use swarm_identity::{Caller, Principal, principal_of};
use swarm_proto::NodeId;
use swarm_proto::v1::attachments_server::AttachmentsServer;
use swarm_proto::v1::control_server::{Control as ControlApi, ControlServer};
use swarm_proto::v1::tasks_server::TasksServer;
use swarm_proto::v1::{
    Author, Cluster, ClusterContainer, Config, CreateClientCertificateRequest,
    CreateClientCertificateResponse, CreateClusterContainerRequest, CreateFileRequest,
    CreateNetworkRequest, CreateServiceRequest, CreateServiceResponse, GetClusterRequest,
    GetFileRequest, GetJoinTokensRequest, GetNetworkRequest, GetNodeRequest, GetServiceRequest,
    GetStackHistoryRequest, GetStateMarkRequest, GetTaskRequest, GetUnlockKeyRequest, JoinTokens,
    ListClusterContainersRequest, ListClusterContainersResponse, ListConfigsResponse,
    ListFilesRequest, ListNetworksRequest, ListNetworksResponse, ListNodesRequest,
    ListNodesResponse, ListSecretsResponse, ListServicesRequest, ListServicesResponse,
    ListTasksRequest, ListTasksResponse, Meta, Network, NetworkDetail, Node, Object, ObjectKind,
    ObjectRef, RebalanceRequest, RebalanceResponse, RemoveClusterContainerRequest,
    RemoveClusterContainerResponse, RemoveFileRequest, RemoveFileResponse, RemoveNetworkRequest,
    RemoveNetworkResponse, RemoveNodeRequest, RemoveNodeResponse, RemoveObject,
    RemoveServiceRequest, RemoveServiceResponse, RevokeClientCertificateRequest,
    RevokeClientCertificateResponse, RollbackServiceRequest, RotateJoinTokenRequest,
    RotateRootRequest, ScheduleBackupsRequest, Secret, Service, ServiceHistory, StackHistory,
    StackPart, StackPlan, StateMark, StoreAction, Task, Transaction, UndoStackRequest, UnlockKey,
    UpdateClusterContainerRequest, UpdateClusterRequest, UpdateFileRequest, UpdateNetworkRequest,
    UpdateNodeRequest, UpdateServiceRequest, Version, WatchRequest, object, store_action,
};
use swarm_raft::Threads;
use swarm_store::{Consensus, State};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use self::transfers::Transfers;
use crate::clock::{Clock, timestamp};
use crate::timing::APPLY_MAX;

/// Maximum number of concurrent watches on one manager.
const WATCHES_MAX: usize = 1024;

/// The Control API of one manager.
#[derive(Clone)]
pub struct Control {
    consensus: Arc<dyn Consensus>,
    node_id: NodeId,
    clock: Clock,
    /// Cancelled when the manager stops: ends the watches.
    stopping: CancellationToken,
    watches: Arc<Semaphore>,
    user_watches: swarm_identity::admission::Quota,
    transfers: Arc<Transfers>,
    /// The calling user; `None` for an agent.
    principal: Option<Arc<Principal>>,
    /// Whether reads omit objects outside the user's access scope.
    hides: bool,
}

impl std::fmt::Debug for Control {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Control")
            .field("node_id", &self.node_id)
            .finish_non_exhaustive()
    }
}

impl Control {
    /// Creates the API of the manager `node_id`. Cancelling `stopping` ends the watches. Templates
    /// are expanded on `threads`.
    #[must_use]
    pub fn new(
        consensus: Arc<dyn Consensus>,
        node_id: NodeId,
        clock: Clock,
        stopping: CancellationToken,
        threads: Threads,
    ) -> Self {
        Self {
            consensus,
            node_id,
            clock,
            stopping,
            watches: Arc::new(Semaphore::new(WATCHES_MAX)),
            user_watches: watch::user_quota(),
            transfers: Arc::new(Transfers::new(threads)),
            principal: None,
            hides: false,
        }
    }

    /// Returns the gRPC service through which agents attach standalone containers to networks.
    #[must_use]
    pub fn attachments(&self) -> AttachmentsServer<Self> {
        AttachmentsServer::new(self.clone())
    }

    /// Returns the gRPC service for agents' requests about their tasks.
    #[must_use]
    pub fn tasks(&self) -> TasksServer<Self> {
        TasksServer::new(self.clone())
    }

    /// Wraps the API in a gRPC server with the message size limit.
    #[must_use]
    pub fn into_server(self) -> ControlServer<Self> {
        ControlServer::new(self).max_decoding_message_size(swarm_proto::defaults::MESSAGE_MAX)
    }

    /// Binds the API to the caller of a write request. Each write is checked against the caller's
    /// rights and records the caller as its author.
    fn changed_by<T>(&self, request: &Request<T>) -> Self {
        Self {
            principal: Some(principal_of(request)),
            ..self.clone()
        }
    }

    /// Binds the API to the caller of a read request, hiding objects outside the caller's access
    /// scope.
    fn seen_by<T>(&self, request: &Request<T>) -> Self {
        Self {
            hides: true,
            ..self.changed_by(request)
        }
    }

    /// Reads the state linearizably: it includes everything committed before this call.
    async fn state(&self) -> Result<Arc<State>, Status> {
        let state = self.consensus.read().await.map_err(error::read)?;
        Ok(match self.principal.as_ref().filter(|_| self.hides) {
            Some(principal) => rights::seen(state, &principal.rights),
            None => state,
        })
    }

    /// Returns a state on which to base a conditional update. Skips the linearizable read if the
    /// local replica satisfies the predicate `has`. Skipping is safe because the state machine
    /// checks the object's version again, and the update depends only on the data that `has`
    /// checks.
    async fn state_with(&self, has: impl Fn(&State) -> bool) -> Result<Arc<State>, Status> {
        let here = self.consensus.store().state();
        if has(&here) {
            return Ok(here);
        }
        self.state().await
    }

    /// Returns the caller's name and the host that it connects from. For a caller on the Unix
    /// socket, the host is this manager's hostname.
    fn author(&self, state: &State) -> Option<Author> {
        let mut author = self.principal.as_ref()?.author.clone();
        if author.from.is_empty()
            && let Some(node) = state.node(&self.node_id)
        {
            node.hostname().clone_into(&mut author.from);
        }
        Some(author)
    }

    fn check_rights(&self, state: &State, actions: &[StoreAction]) -> Result<(), Status> {
        let mut principal = self.principal.iter();
        principal.try_for_each(|principal| rights::check(state, principal, actions))
    }

    fn record_claims(&self, state: &State, actions: &mut Vec<StoreAction>, is_undo: bool) {
        if let Some(principal) = &self.principal {
            rights::claims::record(state, principal, actions, is_undo);
        }
    }

    /// Commits the actions, and returns this replica's state once it has applied them.
    async fn write(&self, mut actions: Vec<StoreAction>) -> Result<Arc<State>, Status> {
        self.record_claims(&self.consensus.store().state(), &mut actions, false);
        self.commit(actions).await
    }

    /// Like [`Self::write`], but expects that volume ownership (the volume claims) is already
    /// recorded in the actions.
    async fn commit(&self, actions: Vec<StoreAction>) -> Result<Arc<State>, Status> {
        let here = self.consensus.store().state();
        if here.is_gathering() {
            return Err(Status::failed_precondition(crate::ca::GATHERING));
        }
        self.check_rights(&here, &actions)?;
        let transaction = Transaction {
            actions,
            proposed_at: Some(timestamp((self.clock)())),
            proposer: self.node_id.as_str().to_owned(),
            author: self.author(&here),
            ..Transaction::default()
        };
        let index = self
            .consensus
            .propose(transaction)
            .await
            .map_err(error::propose)?;
        let applied = self.consensus.store().wait_for(index);
        tokio::time::timeout(APPLY_MAX, applied).await.map_err(|_| {
            Status::deadline_exceeded(format!(
                "the write is committed, but this manager has not caught up with it in {} seconds",
                APPLY_MAX.as_secs()
            ))
        })
    }
}

fn create(new: object::Object) -> StoreAction {
    StoreAction {
        action: Some(store_action::Action::Create(Object { object: Some(new) })),
    }
}

fn update(changed: object::Object) -> StoreAction {
    StoreAction {
        action: Some(store_action::Action::Update(Object {
            object: Some(changed),
        })),
    }
}

fn remove(kind: ObjectKind, id: &str, expected_version: u64) -> StoreAction {
    StoreAction {
        action: Some(store_action::Action::Remove(RemoveObject {
            r#ref: Some(ObjectRef {
                kind: kind.into(),
                id: id.to_owned(),
            }),
            expected_version,
        })),
    }
}

/// Returns the metadata that makes an update conditional on `version`.
fn expecting(version: u64) -> Option<Meta> {
    Some(Meta {
        version: Some(Version { index: version }),
        ..Meta::default()
    })
}

/// Clones an object whose ID was just resolved, or returns `NotFound`.
fn found<T: Clone>(object: Option<&Arc<T>>, kind: &str, id: &str) -> Result<T, Status> {
    object
        .map(|object| T::clone(object))
        .ok_or_else(|| Status::not_found(format!("{kind} {id} not found")))
}

/// Clones an object that a transaction just wrote. If it was removed concurrently, the error is
/// `Unknown` rather than `NotFound`, because other clients may have seen the write.
fn written<T: Clone>(object: Option<&Arc<T>>, kind: &str, id: &str) -> Result<T, Status> {
    object.map(|object| T::clone(object)).ok_or_else(|| {
        Status::unknown(format!(
            "{kind} {id} was written, but a concurrent request removed it"
        ))
    })
}

/// Returns the response if it fits into one message, or an error with advice otherwise.
fn bounded<M: Message>(response: M) -> Result<M, Status> {
    let size = response.encoded_len();
    if size <= swarm_proto::defaults::MESSAGE_MAX {
        return Ok(response);
    }
    Err(too_large(size))
}

/// Returns the error for an oversized response of at least `size` bytes.
fn too_large(size: usize) -> Status {
    Status::resource_exhausted(format!(
        "the response has at least {size} bytes, more than the limit of {}; request pages (page_size), narrow it with filters, or watch instead",
        swarm_proto::defaults::MESSAGE_MAX
    ))
}

#[tonic::async_trait]
impl ControlApi for Control {
    async fn get_cluster(
        &self,
        _: Request<GetClusterRequest>,
    ) -> Result<Response<Cluster>, Status> {
        self.get_cluster().await.map(Response::new)
    }

    async fn update_cluster(
        &self,
        request: Request<UpdateClusterRequest>,
    ) -> Result<Response<Cluster>, Status> {
        self.changed_by(&request)
            .update_cluster(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_join_tokens(
        &self,
        _: Request<GetJoinTokensRequest>,
    ) -> Result<Response<JoinTokens>, Status> {
        self.get_join_tokens().await.map(Response::new)
    }

    async fn rotate_join_token(
        &self,
        request: Request<RotateJoinTokenRequest>,
    ) -> Result<Response<JoinTokens>, Status> {
        self.changed_by(&request)
            .rotate_join_token(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_unlock_key(
        &self,
        request: Request<GetUnlockKeyRequest>,
    ) -> Result<Response<UnlockKey>, Status> {
        self.changed_by(&request)
            .get_unlock_key(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn rotate_root(
        &self,
        request: Request<RotateRootRequest>,
    ) -> Result<Response<Cluster>, Status> {
        self.changed_by(&request)
            .rotate_root(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn schedule_backups(
        &self,
        request: Request<ScheduleBackupsRequest>,
    ) -> Result<Response<Cluster>, Status> {
        self.changed_by(&request)
            .schedule_backups(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn rebalance(
        &self,
        request: Request<RebalanceRequest>,
    ) -> Result<Response<RebalanceResponse>, Status> {
        self.changed_by(&request)
            .rebalance(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn create_client_certificate(
        &self,
        request: Request<CreateClientCertificateRequest>,
    ) -> Result<Response<CreateClientCertificateResponse>, Status> {
        self.changed_by(&request)
            .create_client_certificate(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn revoke_client_certificate(
        &self,
        request: Request<RevokeClientCertificateRequest>,
    ) -> Result<Response<RevokeClientCertificateResponse>, Status> {
        self.changed_by(&request)
            .revoke_client_certificate(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_state_mark(
        &self,
        request: Request<GetStateMarkRequest>,
    ) -> Result<Response<StateMark>, Status> {
        let state = self.state().await?;
        let members = match request.into_inner().with_members {
            true => self.members_mark().await?,
            false => 0,
        };
        // Include the cluster ID: the node may have joined another cluster with the same index.
        let cluster = state.cluster().map(|cluster| &cluster.id);
        let mut hasher = DefaultHasher::new();
        (cluster, members).hash(&mut hasher);
        Ok(Response::new(StateMark {
            index: state.index(),
            members: hasher.finish(),
        }))
    }

    async fn get_node(&self, request: Request<GetNodeRequest>) -> Result<Response<Node>, Status> {
        self.seen_by(&request)
            .get_node(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn list_nodes(
        &self,
        request: Request<ListNodesRequest>,
    ) -> Result<Response<ListNodesResponse>, Status> {
        self.seen_by(&request)
            .list_nodes(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn update_node(
        &self,
        request: Request<UpdateNodeRequest>,
    ) -> Result<Response<Node>, Status> {
        self.changed_by(&request)
            .update_node(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        self.changed_by(&request)
            .remove_node(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_service(
        &self,
        request: Request<GetServiceRequest>,
    ) -> Result<Response<Service>, Status> {
        self.seen_by(&request)
            .get_service(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn list_services(
        &self,
        request: Request<ListServicesRequest>,
    ) -> Result<Response<ListServicesResponse>, Status> {
        self.seen_by(&request)
            .list_services(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn create_service(
        &self,
        request: Request<CreateServiceRequest>,
    ) -> Result<Response<CreateServiceResponse>, Status> {
        self.changed_by(&request)
            .create_service(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn update_service(
        &self,
        request: Request<UpdateServiceRequest>,
    ) -> Result<Response<Service>, Status> {
        self.changed_by(&request)
            .update_service(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn rollback_service(
        &self,
        request: Request<RollbackServiceRequest>,
    ) -> Result<Response<Service>, Status> {
        self.changed_by(&request)
            .rollback_service(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_service_history(
        &self,
        request: Request<GetServiceRequest>,
    ) -> Result<Response<ServiceHistory>, Status> {
        self.seen_by(&request)
            .get_service_history(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn remove_service(
        &self,
        request: Request<RemoveServiceRequest>,
    ) -> Result<Response<RemoveServiceResponse>, Status> {
        self.changed_by(&request)
            .remove_service(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_task(&self, request: Request<GetTaskRequest>) -> Result<Response<Task>, Status> {
        self.seen_by(&request)
            .get_task(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn list_tasks(
        &self,
        request: Request<ListTasksRequest>,
    ) -> Result<Response<ListTasksResponse>, Status> {
        self.seen_by(&request)
            .list_tasks(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_network(
        &self,
        request: Request<GetNetworkRequest>,
    ) -> Result<Response<NetworkDetail>, Status> {
        self.seen_by(&request)
            .get_network(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn list_networks(
        &self,
        request: Request<ListNetworksRequest>,
    ) -> Result<Response<ListNetworksResponse>, Status> {
        self.seen_by(&request)
            .list_networks(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn create_network(
        &self,
        request: Request<CreateNetworkRequest>,
    ) -> Result<Response<Network>, Status> {
        self.changed_by(&request)
            .create_network(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn update_network(
        &self,
        request: Request<UpdateNetworkRequest>,
    ) -> Result<Response<Network>, Status> {
        self.changed_by(&request)
            .update_network(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn remove_network(
        &self,
        request: Request<RemoveNetworkRequest>,
    ) -> Result<Response<RemoveNetworkResponse>, Status> {
        self.changed_by(&request)
            .remove_network(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_secret(
        &self,
        request: Request<GetFileRequest>,
    ) -> Result<Response<Secret>, Status> {
        self.seen_by(&request)
            .get_secret(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn list_secrets(
        &self,
        request: Request<ListFilesRequest>,
    ) -> Result<Response<ListSecretsResponse>, Status> {
        self.seen_by(&request)
            .list_secrets(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn create_secret(
        &self,
        request: Request<CreateFileRequest>,
    ) -> Result<Response<Secret>, Status> {
        self.changed_by(&request)
            .create_secret(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn update_secret(
        &self,
        request: Request<UpdateFileRequest>,
    ) -> Result<Response<Secret>, Status> {
        self.changed_by(&request)
            .update_secret(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn remove_secret(
        &self,
        request: Request<RemoveFileRequest>,
    ) -> Result<Response<RemoveFileResponse>, Status> {
        self.changed_by(&request)
            .remove_secret(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_config(
        &self,
        request: Request<GetFileRequest>,
    ) -> Result<Response<Config>, Status> {
        self.seen_by(&request)
            .get_config(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn list_configs(
        &self,
        request: Request<ListFilesRequest>,
    ) -> Result<Response<ListConfigsResponse>, Status> {
        self.seen_by(&request)
            .list_configs(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn create_config(
        &self,
        request: Request<CreateFileRequest>,
    ) -> Result<Response<Config>, Status> {
        self.changed_by(&request)
            .create_config(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn update_config(
        &self,
        request: Request<UpdateFileRequest>,
    ) -> Result<Response<Config>, Status> {
        self.changed_by(&request)
            .update_config(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn remove_config(
        &self,
        request: Request<RemoveFileRequest>,
    ) -> Result<Response<RemoveFileResponse>, Status> {
        self.changed_by(&request)
            .remove_config(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn deploy_stack(
        &self,
        request: Request<Streaming<StackPart>>,
    ) -> Result<Response<StackPlan>, Status> {
        self.changed_by(&request)
            .deploy_stack(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn undo_stack(
        &self,
        request: Request<UndoStackRequest>,
    ) -> Result<Response<StackPlan>, Status> {
        self.changed_by(&request)
            .undo_stack(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_stack_history(
        &self,
        request: Request<GetStackHistoryRequest>,
    ) -> Result<Response<StackHistory>, Status> {
        self.seen_by(&request)
            .get_stack_history(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn list_cluster_containers(
        &self,
        request: Request<ListClusterContainersRequest>,
    ) -> Result<Response<ListClusterContainersResponse>, Status> {
        self.seen_by(&request)
            .list_cluster_containers(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn create_cluster_container(
        &self,
        request: Request<CreateClusterContainerRequest>,
    ) -> Result<Response<ClusterContainer>, Status> {
        self.changed_by(&request)
            .create_cluster_container(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn update_cluster_container(
        &self,
        request: Request<UpdateClusterContainerRequest>,
    ) -> Result<Response<ClusterContainer>, Status> {
        self.changed_by(&request)
            .update_cluster_container(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn remove_cluster_container(
        &self,
        request: Request<RemoveClusterContainerRequest>,
    ) -> Result<Response<RemoveClusterContainerResponse>, Status> {
        self.changed_by(&request)
            .remove_cluster_container(request.into_inner())
            .await
            .map(Response::new)
    }

    type WatchStream = watch::MessageStream;

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let caller = Caller::of(&request).peer().cloned();
        let principal = principal_of(&request);
        let control = self.changed_by(&request);
        let messages = rights::watched(control.watch(request.into_inner()).await?, principal);
        Ok(Response::new(match caller {
            Some(peer) => watch::for_manager(messages, self.consensus.store().clone(), peer),
            None => messages,
        }))
    }
}

#[cfg(test)]
mod tests;
