//! `docker network` on a node's socket: lists and inspects swarm-scoped and local networks.

pub mod create;
pub mod remove;

use std::time::Duration;

use swarm_docker_api::swarm::network::Network;
use swarm_proto::host::{HOST_NETWORK, NO_NETWORK};
use swarm_proto::v1::{ListLocalNetworksRequest, ListNetworksRequest};
use tokio::time::timeout;
use tonic::Code;

use crate::api::Api;
use crate::filters::Filters;
use crate::node;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, ok};

/// How long a worker waits for a manager to list the swarm-scoped networks.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(5);
/// Docker's built-in networks.
pub const PREDEFINED: &[&str] = &["bridge", "host", "none"];

/// Lists the local and swarm-scoped networks. A worker queries a manager; if none responds, it
/// lists the swarm-scoped networks that its containers use.
///
/// # Errors
/// Fails if the node or the manager returns an error other than "unavailable".
pub async fn list_all(api: &Api) -> Result<Vec<Network>, ApiError> {
    let request = ListLocalNetworksRequest {};
    let held = api.local().list_local_networks(request).await?.into_inner();
    let (of_cluster, of_node): (Vec<_>, Vec<_>) = held
        .networks
        .into_iter()
        .partition(|network| network.scope == "swarm");
    let handle = match api.containers() {
        Some(handle) => handle.networks().await?,
        None => Vec::new(),
    };
    let mut all: Vec<Network> = handle.iter().map(node::networks::from_view).collect();
    all.extend(of_node.iter().map(Network::from));
    let overlays = match api.networks(ListNetworksRequest::default()).await {
        Ok(networks) => networks,
        Err(status) if status.code() == Code::Unavailable => {
            let fetched = match api.containers() {
                Some(handle) => timeout(MANAGER_TIMEOUT, handle.cluster_networks())
                    .await
                    .ok(),
                None => None,
            };
            let held = of_cluster.into_iter().filter_map(|held| held.network);
            let fetched = fetched.and_then(Result::ok);
            fetched.unwrap_or_else(|| held.collect())
        }
        Err(status) => return Err(status.into()),
    };
    all.extend(overlays.iter().map(Network::from));
    Ok(all)
}

fn is_predefined(network: &Network) -> bool {
    PREDEFINED.contains(&network.name.as_str())
}

fn passes(filters: &Filters, network: &Network) -> bool {
    filters.matches("name", &network.name)
        && filters.any("id", |id| network.id.starts_with(id))
        && filters.any("driver", |driver| network.driver == *driver)
        && filters.any("scope", |scope| network.scope == *scope)
        && filters.any("type", |kind| (kind == "builtin") == is_predefined(network))
        && filters.labels(&network.labels)
}

/// `network ls`
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    list_filtered(&req.api, &filters, list_all(&req.api).await?).await
}

/// Responds with the networks that match the filters.
///
/// # Errors
/// Fails if a filter is not valid for networks.
pub async fn list_filtered(api: &Api, filters: &Filters, mut networks: Vec<Network>) -> ApiResult {
    filters.only(&["driver", "type", "name", "id", "label", "scope", "dangling"])?;
    if let Some(kind) = filters
        .of("type")
        .iter()
        .find(|kind| !matches!(kind.as_str(), "custom" | "builtin"))
    {
        return Err(ApiError::bad_request(format!(
            "invalid filter: 'type'='{kind}'"
        )));
    }
    networks.retain(|network| passes(filters, network));
    if let Some(dangling) = filters.flag("dangling")? {
        let mut kept = Vec::new();
        for network in networks {
            if is_unused(api, &network).await? == dangling {
                kept.push(network);
            }
        }
        networks = kept;
    }
    ok(&networks)
}

/// Returns whether a network is user-defined and has nothing attached.
async fn is_unused(api: &Api, network: &Network) -> Result<bool, ApiError> {
    if !network.is_swarm_scoped() {
        return Ok(!is_predefined(network) && network.containers.iter().next().is_none());
    }
    if network.ingress {
        return Ok(false);
    }
    let detail = api.network_detail(&network.id).await?;
    Ok(detail.services.is_empty() && detail.peers.is_empty())
}

/// Finds a network by ID, name or ID prefix, in that order.
///
/// # Errors
/// Fails if no network matches, or if several do.
pub fn find<'a>(networks: &'a [Network], reference: &str) -> Result<&'a Network, ApiError> {
    let keys: [fn(&Network) -> &str; 2] = [|network| &network.id, |network| &network.name];
    for key in keys {
        let found: Vec<_> = networks
            .iter()
            .filter(|network| key(network) == reference)
            .collect();
        match found.as_slice() {
            [] => {}
            [one] => return Ok(one),
            several => return Err(ambiguous(reference, several.len(), "name")),
        }
    }
    let begins = |network: &&Network| network.id.starts_with(reference);
    let found: Vec<_> = networks.iter().filter(begins).collect();
    match found.as_slice() {
        [one] if !reference.is_empty() => Ok(one),
        [] | [_] => Err(ApiError::not_found(format!(
            "network {reference} not found"
        ))),
        several => Err(ambiguous(reference, several.len(), "ID prefix")),
    }
}

fn ambiguous(reference: &str, matches: usize, by: &str) -> ApiError {
    ApiError::bad_request(format!(
        "network {reference} is ambiguous ({matches} matches found based on {by})"
    ))
}

/// `network inspect`
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let mut found = inspected(&req, list_all(&req.api).await?).await?;
    // As in Docker, list only this node's containers. Tasks on other nodes appear under "Services".
    if let Some(handle) = req.api.containers()
        && found.is_swarm_scoped()
    {
        found.containers = node::networks::members(&handle.list(), &[&found.id]);
        let balancer = node::networks::balancer(&found);
        found.containers.append(balancer);
    }
    // Only managers know the peers.
    if found.driver == "overlay"
        && found.containers.iter().next().is_some()
        && found.peers.is_empty()
        && let Ok(detail) = req.api.network_detail(&found.id).await
    {
        found.peers = Network::verbose(&detail).peers;
    }
    ok(&found)
}

/// Whether the network stands for a network mode that services can have.
fn is_mode(network: &Network) -> bool {
    [HOST_NETWORK, NO_NETWORK].contains(&network.name.as_str())
}

/// Finds the requested network in `networks`, applying the `scope` and `verbose` parameters.
///
/// # Errors
/// Fails if no network matches, or if several do.
pub async fn inspected(req: &ApiRequest, mut networks: Vec<Network>) -> Result<Network, ApiError> {
    let verbose = req.query.strict_flag("verbose")?;
    match req.query.get("scope") {
        "" => {}
        scope => {
            // If the query has `scope=swarm`, report "host" and "none" as swarm-scoped. Services can
            // use them, and clients look up a service's networks in that scope first.
            for network in &mut networks {
                if scope == "swarm" && is_mode(network) {
                    network.scope = scope.into();
                }
            }
            networks.retain(|network| network.scope == scope);
        }
    }
    let network = find(&networks, req.variable("id"))?;
    if !network.is_swarm_scoped() || !verbose || is_mode(network) {
        return Ok(network.clone());
    }
    let detail = req.api.network_detail(&network.id).await?;
    Ok(Network::verbose(&detail))
}

#[cfg(test)]
mod tests;
