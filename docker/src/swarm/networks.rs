//! `docker network` on a node's socket: lists and inspects swarm-scoped and local networks.

pub mod create;
pub mod remove;
pub mod show;

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use swarm_proto::v1::{
    GetNetworkRequest, ListLocalNetworksRequest, ListNetworksRequest, NetworkDetail,
};
use tokio::time::timeout;
use tonic::Code;

use self::show::{local, to_json};
use crate::filters::Filters;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, ok};
use crate::{Api, node};

/// How long a worker waits for a manager to list the swarm-scoped networks.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(5);
/// Docker's built-in networks.
pub const PREDEFINED: &[&str] = &["bridge", "host", "none"];

/// Lists the local and swarm-scoped networks. A worker queries a manager; if none responds, it
/// lists the swarm-scoped networks that its containers use.
///
/// # Errors
/// Fails if the node or the manager returns an error other than "unavailable".
pub async fn list_all(api: &Api) -> Result<Vec<Value>, ApiError> {
    let request = ListLocalNetworksRequest {};
    let held = api.local().list_local_networks(request).await?.into_inner();
    let (of_cluster, of_node): (Vec<_>, Vec<_>) =
        (held.networks.into_iter()).partition(|network| network.scope == "swarm");
    let handle = match api.containers() {
        Some(handle) => handle.networks().await?,
        None => Vec::new(),
    };
    let mut all: Vec<Value> = handle.iter().map(node::networks::to_json).collect();
    all.extend(of_node.iter().map(local));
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
    all.extend(overlays.into_iter().map(|network| {
        let network = Some(network);
        to_json(
            &NetworkDetail {
                network,
                ..NetworkDetail::default()
            },
            false,
        )
    }));
    Ok(all)
}

/// Returns a string field of a network's JSON; empty if it is absent.
#[must_use]
pub fn text<'a>(network: &'a Value, key: &str) -> &'a str {
    network[key].as_str().unwrap_or_default()
}

fn labels(network: &Value) -> BTreeMap<String, String> {
    let labels = network["Labels"].as_object();
    let labels = labels.into_iter().flatten();
    labels
        .map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned()))
        .collect()
}

fn passes(filters: &Filters, network: &Value) -> bool {
    let predefined = PREDEFINED.contains(&text(network, "Name"));
    filters.matches("name", text(network, "Name"))
        && filters.any("id", |id| text(network, "Id").starts_with(id))
        && filters.any("driver", |driver| text(network, "Driver") == driver)
        && filters.any("scope", |scope| text(network, "Scope") == scope)
        && filters.any("type", |kind| (kind == "builtin") == predefined)
        && filters.labels(&labels(network))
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
pub async fn list_filtered(api: &Api, filters: &Filters, mut networks: Vec<Value>) -> ApiResult {
    filters.only(&["driver", "type", "name", "id", "label", "scope", "dangling"])?;
    if let Some(kind) =
        (filters.of("type").iter()).find(|kind| !matches!(kind.as_str(), "custom" | "builtin"))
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
async fn is_unused(api: &Api, network: &Value) -> Result<bool, ApiError> {
    if text(network, "Scope") != "swarm" {
        let containers = network["Containers"].as_object();
        let made = !PREDEFINED.contains(&text(network, "Name"));
        return Ok(made && containers.is_none_or(serde_json::Map::is_empty));
    }
    if network["Ingress"] == true {
        return Ok(false);
    }
    let request = GetNetworkRequest {
        r#ref: text(network, "Id").to_owned(),
        verbose: true,
    };
    let detail = api.control().get_network(request).await?.into_inner();
    Ok(detail.services.is_empty() && detail.peers.is_empty())
}

/// Finds a network by ID, name or ID prefix, in that order.
///
/// # Errors
/// Fails if no network matches, or if several do.
pub fn find<'a>(networks: &'a [Value], reference: &str) -> Result<&'a Value, ApiError> {
    let exact = ["Id", "Name"].into_iter();
    for key in exact {
        let found: Vec<_> = (networks.iter())
            .filter(|network| text(network, key) == reference)
            .collect();
        match found.as_slice() {
            [] => {}
            [one] => return Ok(one),
            several => return Err(ambiguous(reference, several.len(), "name")),
        }
    }
    let begins = |network: &&Value| text(network, "Id").starts_with(reference);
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
        && text(&found, "Scope") == "swarm"
    {
        let here = node::networks::members(&handle.list(), &[text(&found, "Id")]);
        found["Containers"] = here.into();
    }
    ok(&found)
}

fn is_host(network: &Value) -> bool {
    text(network, "Name") == "host"
}

/// Finds the requested network in `networks`, applying the `scope` and `verbose` parameters.
///
/// # Errors
/// Fails if no network matches, or if several do.
pub async fn inspected(req: &ApiRequest, mut networks: Vec<Value>) -> Result<Value, ApiError> {
    let verbose = req.query.flag("verbose");
    match req.query.get("scope") {
        "" => {}
        scope => {
            // Report the host network as swarm-scoped on request: services can use it, and clients
            // look up a service's networks with `scope=swarm` first.
            let host = networks.iter_mut().find(|network| is_host(network));
            if let (Some(host), "swarm") = (host, scope) {
                host["Scope"] = scope.into();
            }
            networks.retain(|network| text(network, "Scope") == scope);
        }
    }
    let network = find(&networks, req.variable("id"))?;
    if text(network, "Scope") != "swarm" || !verbose || is_host(network) {
        return Ok(network.clone());
    }
    let request = GetNetworkRequest {
        r#ref: text(network, "Id").to_owned(),
        verbose,
    };
    let detail = req.api.control().get_network(request).await?;
    Ok(to_json(detail.get_ref(), true))
}

#[cfg(test)]
mod tests;
