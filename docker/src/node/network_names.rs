//! Looks up the names under which clients know the networks of this node's containers.

use std::collections::BTreeMap;

use swarm_proto::v1::ListLocalNetworksRequest;

use crate::api::Api;
use crate::response::ApiError;

/// Maps the network ID stored in a container's endpoint to the network's display details.
pub type NetworkNames = BTreeMap<String, NetworkName>;

/// A network's name, ID and gateway as shown to clients.
#[derive(Clone, Debug)]
pub struct NetworkName {
    /// The name, such as "my-net".
    pub name: String,
    /// The ID shown in network lists.
    pub id: String,
    /// The gateway address; empty for a swarm-scoped network.
    pub gateway: String,
}

/// Returns the names of the networks that this node's containers can join.
pub async fn network_names(api: &Api) -> Result<NetworkNames, ApiError> {
    let request = ListLocalNetworksRequest {};
    let held = api.local().list_local_networks(request).await?.into_inner();
    let held = held.networks.into_iter().map(|network| {
        let (name, id) = (network.name, network.id);
        let gateway = String::new();
        (id.clone(), NetworkName { name, id, gateway })
    });
    let bridges = api.require_containers()?.networks().await?.into_iter();
    let bridges = bridges.map(|view| {
        let (name, id) = (view.network.name, view.docker_id);
        let gateway = view
            .network
            .pool
            .map(|pool| pool.gateway)
            .unwrap_or_default();
        (view.network.id, NetworkName { name, id, gateway })
    });
    Ok(held.chain(bridges).collect())
}
