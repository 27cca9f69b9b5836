//! `docker network rm` and `docker network prune`.

use swarm_docker_api::swarm::network::NetworksPruned;
use swarm_engine::{EventKind, NetworkView};
use swarm_proto::defaults::GATEWAY_BRIDGE;
use swarm_proto::v1::{ListNetworksRequest, RemoveNetworkRequest};
use tonic::Code;

use super::{PREDEFINED, find, list_all};
use crate::api::Api;
use crate::node::prune_event::emit_prune;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, done, ok};

/// `network rm`
pub async fn remove(req: ApiRequest) -> ApiResult {
    let networks = list_all(&req.api).await?;
    let reference = req.variable("id");
    if PREDEFINED.contains(&reference) {
        return Err(ApiError::forbidden(format!(
            "{reference} is a pre-defined network and cannot be removed"
        )));
    }
    let network = find(&networks, reference)?;
    if network.name == GATEWAY_BRIDGE {
        return Err(ApiError::forbidden(format!(
            "{GATEWAY_BRIDGE} is the egress gateway of this node's tasks and cannot be removed"
        )));
    }
    if !network.is_swarm_scoped() {
        let handle = req.api.require_containers()?;
        handle.remove_network(&network.id).await?;
        return done();
    }
    remove_overlay(&req.api, &network.id).await
}

/// Removes a swarm-scoped network.
///
/// # Errors
/// Fails if the network is in use.
pub async fn remove_overlay(api: &Api, id: &str) -> ApiResult {
    let r#ref = id.to_owned();
    api.control()
        .remove_network(RemoveNetworkRequest { r#ref })
        .await?;
    done()
}

/// `network prune`
pub async fn prune(req: ApiRequest) -> ApiResult {
    ok(&NetworksPruned::from(remove_unused(&req).await?))
}

/// Removes unused networks and returns their names.
///
/// # Errors
/// Fails if a filter is not valid for networks, or if there is no leader.
pub async fn remove_unused(req: &ApiRequest) -> Result<Vec<String>, ApiError> {
    let filters = req.filters()?;
    filters.only(&["label", "label!", "until"])?;
    let until = filters.until()?;
    let info = req.api.node_info().await?;
    let mut removed: Vec<String> = Vec::new();
    if let Some(handle) = req.api.containers() {
        let chosen = |view: &NetworkView| {
            let made = view.network.created_at.unwrap_or_default();
            filters.labels(&view.network.labels) && until.is_none_or(|until| made.seconds < until)
        };
        removed = handle.prune_networks(chosen).await?;
        emit_prune(handle, EventKind::Network, 0);
    }
    let networks = if info.control_available {
        req.api.networks(ListNetworksRequest::default()).await?
    } else {
        Vec::new()
    };
    for network in networks {
        let spec = network.spec.clone().unwrap_or_default();
        let annotations = spec.annotations.unwrap_or_default();
        let created = network.meta.as_ref().and_then(|meta| meta.created_at);
        let created = created.unwrap_or_default();
        let young = until.is_some_and(|until| created.seconds >= until);
        if spec.ingress || young || !filters.labels(&annotations.labels) {
            continue;
        }
        let r#ref = network.id;
        match req
            .api
            .control()
            .remove_network(RemoveNetworkRequest { r#ref })
            .await
        {
            Ok(_) => removed.push(annotations.name),
            // Skip a network that is in use or was already removed.
            Err(status) if matches!(status.code(), Code::FailedPrecondition | Code::NotFound) => {}
            Err(status) => return Err(status.into()),
        }
    }
    Ok(removed)
}
