//! The `Control` gRPC service: passes each request, with its caller, to the handler for its kind of
//! object.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use swarm_identity::{Caller, principal_of};
use swarm_proto::metadata::with_warnings;
use swarm_proto::v1::control_server::Control as ControlApi;
use swarm_proto::v1::{
    AssessServicesRequest, AssessServicesResponse, Cluster, ClusterContainer, Config,
    CreateClientCertificateRequest, CreateClientCertificateResponse, CreateClusterContainerRequest,
    CreateFileRequest, CreateNetworkRequest, CreateRunRequest, CreateServiceRequest,
    CreateServiceResponse, GetClusterRequest, GetFileRequest, GetJoinTokensRequest,
    GetNetworkRequest, GetNodeRequest, GetServiceRequest, GetStackHistoryRequest,
    GetStateMarkRequest, GetTaskRequest, GetUnlockKeyRequest, JoinTokens,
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
    UpdateNetworkRequest, UpdateNodeRequest, UpdateRunRequest, UpdateServiceRequest, WatchRequest,
};
use swarm_proto::v1::{
    ListCertificatesRequest, ListCertificatesResponse, RenewCertificateRequest, RouteCertificate,
};
use tonic::{Request, Response, Status, Streaming};

use super::{Control, ignored, rights, watch};

/// Implements the API. Each row is an RPC that calls the method of the same name on behalf of the
/// user, through `seen_by` or `changed_by`, or through `changed_by` and `read_and_write`. RPCs that
/// do anything else are written out.
macro_rules! control_api {
    (
        read_and_write { $($write:ident($Write:ty) -> $Written:ty;)* }
        $($access:ident $method:ident($Request:ty) -> $Response:ty;)*
    ) => {
        impl ControlApi for Control {
            $(async fn $write(
                &self,
                request: Request<$Write>,
            ) -> Result<Response<$Written>, Status> {
                self.changed_by(&request)
                    .read_and_write(request.into_inner(), |control, request| async move {
                        control.$write(request).await
                    })
                    .await
                    .map(Response::new)
            })*

            $(async fn $method(
                &self,
                request: Request<$Request>,
            ) -> Result<Response<$Response>, Status> {
                self.$access(&request)
                    .$method(request.into_inner())
                    .await
                    .map(Response::new)
            })*

            async fn get_cluster(
                &self,
                request: Request<GetClusterRequest>,
            ) -> Result<Response<Cluster>, Status> {
                self.changed_by(&request).get_cluster().await.map(Response::new)
            }

            async fn get_join_tokens(
                &self,
                _: Request<GetJoinTokensRequest>,
            ) -> Result<Response<JoinTokens>, Status> {
                self.get_join_tokens().await.map(Response::new)
            }

            async fn get_state_mark(
                &self,
                request: Request<GetStateMarkRequest>,
            ) -> Result<Response<StateMark>, Status> {
                let state = self.state().await?;
                let members = if request.into_inner().with_members {
                    self.members_mark().await?
                } else {
                    0
                };
                // Hash the cluster ID too: if this node joins another cluster that happens to be
                // at the same Raft index, clients must still see a change.
                let cluster = state.cluster().map(|cluster| &cluster.id);
                let mut hasher = DefaultHasher::new();
                (cluster, members).hash(&mut hasher);
                Ok(Response::new(StateMark {
                    index: state.index(),
                    members: hasher.finish(),
                }))
            }

            async fn update_service(
                &self,
                request: Request<UpdateServiceRequest>,
            ) -> Result<Response<Service>, Status> {
                self.changed_by(&request)
                    .read_and_write(request.into_inner(), |control, request| async move {
                        control.update_service(request).await
                    })
                    .await
            }

            async fn remove_service(
                &self,
                request: Request<RemoveServiceRequest>,
            ) -> Result<Response<RemoveServiceResponse>, Status> {
                self.changed_by(&request)
                    .read_and_write(request.into_inner(), |control, request| async move {
                        control.remove_service(request).await
                    })
                    .await
            }

            async fn update_secret(
                &self,
                request: Request<UpdateFileRequest>,
            ) -> Result<Response<Secret>, Status> {
                self.changed_by(&request)
                    .read_and_write(request.into_inner(), |control, request| async move {
                        control.update_secret(request).await
                    })
                    .await
            }

            async fn update_config(
                &self,
                request: Request<UpdateFileRequest>,
            ) -> Result<Response<Config>, Status> {
                self.changed_by(&request)
                    .read_and_write(request.into_inner(), |control, request| async move {
                        control.update_config(request).await
                    })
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

            async fn schedule_backups(
                &self,
                request: Request<ScheduleBackupsRequest>,
            ) -> Result<Response<Cluster>, Status> {
                self.changed_by(&request)
                    .schedule_backups(request.into_inner())
                    .await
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
    };
}

control_api! {
    read_and_write {
        update_cluster(UpdateClusterRequest) -> Cluster;
        update_node(UpdateNodeRequest) -> Node;
        remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
        create_service(CreateServiceRequest) -> CreateServiceResponse;
        create_run(CreateRunRequest) -> Task;
        update_network(UpdateNetworkRequest) -> Network;
        remove_network(RemoveNetworkRequest) -> RemoveNetworkResponse;
        remove_secret(RemoveFileRequest) -> RemoveFileResponse;
        remove_config(RemoveFileRequest) -> RemoveFileResponse;
    }
    changed_by rotate_join_token(RotateJoinTokenRequest) -> JoinTokens;
    changed_by get_unlock_key(GetUnlockKeyRequest) -> UnlockKey;
    changed_by rotate_root(RotateRootRequest) -> Cluster;
    changed_by rebalance(RebalanceRequest) -> RebalanceResponse;
    changed_by create_client_certificate(CreateClientCertificateRequest) -> CreateClientCertificateResponse;
    changed_by revoke_client_certificate(RevokeClientCertificateRequest) -> RevokeClientCertificateResponse;
    seen_by get_node(GetNodeRequest) -> Node;
    seen_by list_nodes(ListNodesRequest) -> ListNodesResponse;
    seen_by get_service(GetServiceRequest) -> Service;
    seen_by list_services(ListServicesRequest) -> ListServicesResponse;
    seen_by get_service_history(GetServiceRequest) -> ServiceHistory;
    changed_by list_certificates(ListCertificatesRequest) -> ListCertificatesResponse;
    changed_by renew_certificate(RenewCertificateRequest) -> RouteCertificate;
    changed_by update_run(UpdateRunRequest) -> Task;
    seen_by get_task(GetTaskRequest) -> Task;
    seen_by list_tasks(ListTasksRequest) -> ListTasksResponse;
    seen_by get_network(GetNetworkRequest) -> NetworkDetail;
    seen_by list_networks(ListNetworksRequest) -> ListNetworksResponse;
    seen_by get_secret(GetFileRequest) -> Secret;
    seen_by list_secrets(ListFilesRequest) -> ListSecretsResponse;
    changed_by create_secret(CreateFileRequest) -> Secret;
    seen_by get_config(GetFileRequest) -> Config;
    seen_by list_configs(ListFilesRequest) -> ListConfigsResponse;
    changed_by create_config(CreateFileRequest) -> Config;
    changed_by deploy_stack(Streaming<StackPart>) -> StackPlan;
    changed_by undo_stack(UndoStackRequest) -> StackPlan;
    seen_by assess_services(AssessServicesRequest) -> AssessServicesResponse;
    seen_by get_stack_history(GetStackHistoryRequest) -> StackHistory;
    seen_by list_cluster_containers(ListClusterContainersRequest) -> ListClusterContainersResponse;
    changed_by create_cluster_container(CreateClusterContainerRequest) -> ClusterContainer;
    changed_by update_cluster_container(UpdateClusterContainerRequest) -> ClusterContainer;
    changed_by remove_cluster_container(RemoveClusterContainerRequest) -> RemoveClusterContainerResponse;
}
