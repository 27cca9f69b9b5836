//! `docker network create`: validates the request and creates a swarm-scoped network or a bridge.

use std::collections::BTreeMap;

use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use swarm_proto::v1::{
    Annotations, BridgeNetwork, CreateNetworkRequest, IpamOptions, IpamPool, NetworkSpec,
};

use super::{PREDEFINED, list_all, text};
use crate::node;
use crate::request::{ApiRequest, read};
use crate::response::{ApiError, ApiResult, json};

macro_rules! inputs {
    ($($name:ident { $($field:ident: $kind:ty,)* })*) => {$(
        #[derive(Default, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        struct $name { $($field: $kind,)* }
    )*};
}

inputs! {
    Create {
        name: String,
        driver: String,
        scope: String,
        enable_ipv4: Option<bool>,
        enable_ipv6: Option<bool>,
        ipam: Ipam,
        internal: bool,
        attachable: bool,
        ingress: bool,
        config_only: bool,
        config_from: Option<ConfigFrom>,
        options: BTreeMap<String, String>,
        labels: BTreeMap<String, String>,
    }
    ConfigFrom { network: String, }
    Ipam {
        driver: String,
        options: BTreeMap<String, String>,
        config: Vec<IpamConfig>,
    }
    IpamConfig {
        subnet: String,
        ip_range: String,
        gateway: String,
        auxiliary_addresses: BTreeMap<String, String>,
    }
}

fn unsupported<T>(what: &str) -> Result<T, ApiError> {
    Err(ApiError::unsupported(format!(
        "{what} is not supported by this engine"
    )))
}

/// Validates a create request for the given scope and converts it to a spec.
fn network_spec(given: Create, scope: &str) -> Result<NetworkSpec, ApiError> {
    if given.config_only
        || given
            .config_from
            .is_some_and(|from| !from.network.is_empty())
    {
        return unsupported(
            "a configuration-only network (pass --subnet and -o parent to the macvlan network itself: the cluster allocates its addresses)",
        );
    }
    let (ipv6, no_ipv4) = (
        given.enable_ipv6 == Some(true),
        given.enable_ipv4 == Some(false),
    );
    if scope != "swarm" && (ipv6 || no_ipv4) {
        return unsupported("IPv6 on a node-local bridge (swarm-scoped networks support it)");
    }
    // The default IPAM driver takes no options. A local bridge accepts IPAM options anyway, and
    // stores them only to show them in `inspect`.
    if !matches!(given.ipam.driver.as_str(), "" | "default")
        || (scope == "swarm" && !given.ipam.options.is_empty())
    {
        return unsupported("an IPAM driver other than \"default\", or with options");
    }
    if !given.scope.is_empty() && given.scope != scope {
        return Err(ApiError::bad_request(format!(
            "a network with driver {:?} must have scope {scope}, not {:?}",
            given.driver, given.scope
        )));
    }
    let pools = given.ipam.config.into_iter().map(|config| IpamPool {
        auxiliary_addresses: config.auxiliary_addresses,
        subnet: config.subnet,
        ip_range: config.ip_range,
        gateway: config.gateway,
    });
    Ok(NetworkSpec {
        annotations: Some(Annotations {
            name: given.name,
            labels: given.labels,
        }),
        driver: given.driver,
        driver_opts: given.options,
        internal: given.internal,
        attachable: given.attachable,
        ipam: Some(IpamOptions {
            driver: given.ipam.driver,
            configs: pools.collect(),
        }),
        ingress: given.ingress,
        ipv6,
        no_ipv4,
        policy: None,
    })
}

/// Creates a node-local bridge.
async fn create_bridge(req: &ApiRequest, given: Create) -> ApiResult {
    let handle = node::containers(&req.api)?;
    let docker_config = match given.ipam.options.is_empty() {
        true => String::new(),
        false => json!({"IPAM": {"Options": given.ipam.options}}).to_string(),
    };
    let spec = network_spec(given, "local")?;
    let annotations = spec.annotations.unwrap_or_default();
    let bridge = node::networks::bridge(
        annotations.name,
        spec.ipam.unwrap_or_default().configs,
        spec.internal,
        spec.driver_opts,
        annotations.labels,
    )?;
    let bridge = BridgeNetwork {
        docker_config,
        ..bridge
    };
    let made = handle.create_network(bridge).await?;
    let id = made.docker_id;
    Ok(json(StatusCode::CREATED, &json!({"Id": id, "Warning": ""})))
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
    let mut given: Create = read(given)?;
    if PREDEFINED.contains(&given.name.as_str()) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            format!(
                "operation is not permitted on predefined {} network",
                given.name
            ),
        ));
    }
    let same = |network: &Value| text(network, "Name") == given.name;
    if list_all(&req.api).await?.iter().any(same) {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("network with name {} already exists", given.name),
        ));
    }
    match given.driver.as_str() {
        "overlay" => {}
        // A macvlan network without `--scope` is meant for standalone containers, so make it
        // attachable.
        "macvlan" => given.attachable |= given.scope.is_empty(),
        "" | "bridge" if given.scope == "swarm" => "bridge".clone_into(&mut given.driver),
        "" | "bridge" => return create_bridge(req, given).await,
        driver => {
            return Err(ApiError::not_found(format!(
                "could not find plugin {driver} in v1 plugin registry: plugin not found"
            )));
        }
    }
    let spec = Some(network_spec(given, "swarm")?);
    // Errors have no "rpc error" prefix here, because dockerd validates networks itself.
    let made = (req.api.control())
        .create_network(CreateNetworkRequest { spec })
        .await?;
    Ok(json(
        StatusCode::CREATED,
        &json!({"Id": made.into_inner().id, "Warning": ""}),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_overlay_options_are_rejected() {
        let refused = |value: Value| {
            let given = crate::request::read(value).unwrap();
            network_spec(given, "swarm").unwrap_err().message
        };
        assert!(refused(json!({"IPAM": {"Driver": "mine"}})).contains("IPAM"));
        assert!(refused(json!({"ConfigOnly": true})).contains("configuration"));
        // As the docker CLI sends it.
        let given = json!({"Driver": "overlay", "Scope": "", "IPAM": {"Driver": "default", "Options": {},
                "Config": [{"Subnet": "10.50.0.0/16"}]}, "ConfigFrom": null, "Options": {}, "Name": "n"});
        let spec = network_spec(crate::request::read(given).unwrap(), "swarm").unwrap();
        assert_eq!(spec.ipam.unwrap().configs[0].subnet, "10.50.0.0/16");
    }
}
