//! The `Control` gRPC service: passes each request, with its caller, to the handler for its kind of
//! object.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use swarm_identity::{Caller, principal_of};
use swarm_proto::metadata::with_warnings;
use swarm_proto::v1::control_server::Control as ControlApi;
use swarm_proto::v1::{
    Cluster, ClusterContainer, Config, CreateClientCertificateRequest,
    CreateClientCertificateResponse, CreateClusterContainerRequest, CreateFileRequest,
    CreateNetworkRequest, CreateServiceRequest, CreateServiceResponse, GetClusterRequest,
    GetFileRequest, GetJoinTokensRequest, GetNetworkRequest, GetNodeRequest, GetServiceRequest,
    GetStackHistoryRequest, GetStateMarkRequest, GetTaskRequest, GetUnlockKeyRequest, JoinTokens,
    ListClusterContainersRequest, ListClusterContainersResponse, ListConfigsResponse,
    ListFilesRequest, ListNetworksRequest, ListNetworksResponse, ListNodesRequest,
    ListNodesResponse, ListSecretsResponse, ListServicesRequest, ListServicesResponse,
    ListTasksRequest, ListTasksResponse, Network, NetworkDetail, Node, RebalanceRequest,
    RebalanceResponse, RemoveClusterContainerRequest, RemoveClusterContainerResponse,
    RemoveFileRequest, RemoveFileResponse, RemoveNetworkRequest, RemoveNetworkResponse,
    RemoveNodeRequest, RemoveNodeResponse, RemoveServiceRequest, RemoveServiceResponse,
    RevokeClientCertificateRequest, RevokeClientCertificateResponse, RollbackServiceRequest,
    RotateJoinTokenRequest, RotateRootRequest, ScheduleBackupsRequest, Secret, Service,
    ServiceHistory, StackHistory, StackPart, StackPlan, StateMark, Task, UndoStackRequest,
    UnlockKey, UpdateClusterContainerRequest, UpdateClusterRequest, UpdateFileRequest,
    UpdateNetworkRequest, UpdateNodeRequest, UpdateServiceRequest, WatchRequest,
};
use tonic::{Request, Response, Status, Streaming};

use super::{Control, ignored, rights, watch};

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
        // Hash the cluster ID too: if this node joins another cluster that happens to be at the
        // same Raft index, clients must still see a change.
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
    }

    async fn rollback_service(
        &self,
        request: Request<RollbackServiceRequest>,
    ) -> Result<Response<Service>, Status> {
        self.changed_by(&request)
            .rollback_service(request.into_inner())
            .await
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
        let warnings = request.get_ref().spec.as_ref().map(ignored::of_network);
        self.changed_by(&request)
            .create_network(request.into_inner())
            .await
            .map(|network| with_warnings(network, &warnings.unwrap_or_default()))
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
