//! Complete lists of cluster objects, collected from the pages of the Control API.

use swarm_proto::v1::{
    ClusterContainer, ListClusterContainersRequest, ListNetworksRequest, ListNodesRequest,
    ListServicesRequest, ListTasksRequest, Network, Node, Service, Task,
};
use tonic::Status;

use crate::api::Api;

/// Maximum number of objects per list page. A page also ends at the message size limit.
const PAGE_SIZE: u32 = 5_000;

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
