//! `docker network create`: validates the request and creates a swarm-scoped network or a bridge.

use serde_json::{Value, json};
use swarm_docker_api::serialize::non_default;
use swarm_docker_api::swarm::network::{CreateNetwork, NetworkCreated};
use swarm_proto::metadata;
use swarm_proto::v1::{BridgeNetwork, CreateNetworkRequest};

use super::{PREDEFINED, list_all};
use crate::node;
use crate::request::{ApiRequest, read};
use crate::response::{self, ApiError, ApiResult};

fn created(id: String, warnings: &[String]) -> ApiResult {
    let warning = warnings.join("; ");
    response::created(&NetworkCreated { id, warning })
}

/// Creates a node-local bridge.
async fn create_bridge(req: &ApiRequest, given: CreateNetwork) -> ApiResult {
    let handle = req.api.require_containers()?;
    // These settings have no effect on a bridge, but clients expect them back.
    let ipam_options = given.ipam.options.clone().and_then(non_default);
    let docker_config = json!({"IPAM": {"Options": ipam_options}, "Attachable": given.attachable});
    let spec = given.into_spec("local")?;
    let annotations = spec.annotations.unwrap_or_default();
    let bridge = node::networks::bridge(
        annotations.name,
        spec.ipam.unwrap_or_default().configs,
        spec.internal,
        spec.driver_opts,
        annotations.labels,
    )?;
    let bridge = BridgeNetwork {
        docker_config: docker_config.to_string(),
        ..bridge
    };
    created(handle.create_network(bridge).await?.docker_id, &[])
}

/// `network create`
pub async fn create(mut req: ApiRequest) -> ApiResult {
    let given = req.value().await?;
    create_from(&req, given).await
}

/// Creates the network described by the request body `given`.
///
/// # Errors
/// Fails if the request is invalid or the name is in use.
pub async fn create_from(req: &ApiRequest, given: Value) -> ApiResult {
    let mut given: CreateNetwork = read(given)?;
    // As a network mode, "default" means the default bridge.
    if PREDEFINED.contains(&given.name.as_str()) || given.name == "default" {
        return Err(ApiError::forbidden(format!(
            "operation is not permitted on predefined {} network",
            given.name
        )));
    }
    let networks = list_all(&req.api).await?;
    if networks.iter().any(|network| network.name == given.name) {
        return Err(ApiError::conflict(format!(
            "network with name {} already exists",
            given.name
        )));
    }
    let has_no_family = given.enable_ipv4 == Some(false) && given.enable_ipv6 != Some(true);
    match given.driver.as_str() {
        "overlay" if has_no_family => {
            return Err(ApiError::bad_request(
                "IPv4 cannot be disabled in a Swarm scoped network unless IPv6 is enabled",
            ));
        }
        "overlay" => {}
        // A macvlan network without `--scope` is meant for standalone containers, so make it
        // attachable.
        "macvlan" => given.attachable |= given.scope.is_empty(),
        "" | "bridge" if given.scope == "swarm" => "bridge".clone_into(&mut given.driver),
        "" | "bridge" if has_no_family => {
            return Err(ApiError::bad_request("IPv4 or IPv6 must be enabled"));
        }
        "" | "bridge" => return create_bridge(req, given).await,
        driver @ ("host" | "null") => {
            return Err(ApiError::forbidden(format!(
                "only one instance of {driver:?} network is allowed"
            )));
        }
        driver => {
            return Err(ApiError::not_found(format!(
                "could not find plugin {driver} in v1 plugin registry: plugin not found"
            )));
        }
    }
    let spec = Some(given.into_spec("swarm")?);
    // Omit the usual "rpc error" prefix from errors. dockerd validates networks before it calls
    // the managers, so its errors have no such prefix.
    let made = req
        .api
        .control()
        .create_network(CreateNetworkRequest { spec })
        .await?;
    let warnings = metadata::warnings(&made);
    created(made.into_inner().id, &warnings)
}
