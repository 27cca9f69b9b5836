//! `docker network`: overlays of the cluster, and what this node has of its own.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use swarm_agent::containers::NetworkView;
use swarm_proto::defaults::GATEWAY_BRIDGE;
use swarm_proto::v1::{
    Annotations, BridgeNetwork, CreateNetworkRequest, GetNetworkRequest, InfoRequest, IpamOptions,
    IpamPool, ListLocalNetworksRequest, ListNetworksRequest, LocalNetwork, Network, NetworkDetail,
    NetworkSpec, RemoveNetworkRequest,
};
use tokio::time::timeout;
use tonic::Code;

use super::write;
use crate::answer::{Refusal, Reply, empty, json, ok};
use crate::call::{Call, read};
use crate::fields::{Fields, time};
use crate::filters::Filters;
use crate::{Api, node};

/// How long a worker waits for a manager that knows the cluster's networks.
const ASK_WITHIN: Duration = Duration::from_secs(5);
/// Networks that are always there.
pub const PREDEFINED: &[&str] = &["bridge", "host", "none"];

fn pools(pools: impl Iterator<Item = IpamPool>) -> Value {
    let shown = pools.map(|pool| {
        Value::from(
            Fields::new()
                .some("Subnet", pool.subnet)
                .some("IPRange", pool.ip_range)
                .some("Gateway", pool.gateway)
                .some("AuxiliaryAddresses", json!(pool.auxiliary_addresses)),
        )
    });
    shown.collect()
}

/// The subnets that a network has; before it has some, those that it was asked to have.
fn subnets(network: &Network) -> Value {
    pools((network.subnets.iter()).filter_map(|subnet| subnet.pool.clone()))
}

fn options(network: &Network) -> BTreeMap<String, String> {
    let spec = network.spec.clone().unwrap_or_default();
    let numbers = network.subnets.iter().map(|subnet| subnet.vni.to_string());
    let mut options = spec.driver_opts;
    options.insert(
        "com.docker.network.driver.overlay.vxlanid_list".to_owned(),
        numbers.collect::<Vec<_>>().join(","),
    );
    options
}

/// A network of the cluster.
fn shown(detail: &NetworkDetail, verbose: bool) -> Value {
    let network = detail.network.clone().unwrap_or_default();
    let spec = network.spec.clone().unwrap_or_default();
    let annotations = spec.annotations.unwrap_or_default();
    let ipam = spec.ipam.unwrap_or_default();
    let driver = match ipam.driver.as_str() {
        "" => "default",
        driver => driver,
    };
    let peers = detail.peers.iter();
    let peers = peers.map(|peer| json!({"Name": peer.hostname, "IP": peer.addr}));
    let services = detail.services.iter().map(|service| {
        let tasks = service.tasks.iter().map(|task| {
            json!({
                "Name": task.name,
                "EndpointID": task.task_id,
                "EndpointIP": task.addr,
                "Info": {"Host IP": task.vtep},
            })
        });
        let ports = service.ports.iter().map(|port| {
            format!(
                "Target: {}, Publish: {}",
                port.target_port, port.published_port
            )
        });
        let shown = json!({
            "VIP": service.vip,
            "Ports": ports.collect::<Vec<_>>(),
            "LocalLBIndex": 0,
            "Tasks": tasks.collect::<Vec<_>>(),
        });
        (service.name.clone(), shown)
    });
    let services: Option<serde_json::Map<_, _>> = verbose.then(|| services.collect());
    let created = network.meta.as_ref().and_then(|meta| meta.created_at);
    Fields::new()
        .put("Name", annotations.name)
        .put("Id", network.id.as_str())
        .put("Created", time(created.as_ref()))
        .put("Scope", "swarm")
        .put("Driver", spec.driver)
        .put("EnableIPv4", !spec.no_ipv4)
        .put("EnableIPv6", spec.ipv6)
        .put(
            "IPAM",
            json!({"Driver": driver, "Options": null, "Config": subnets(&network)}),
        )
        .put("Internal", spec.internal)
        .put("Attachable", spec.attachable)
        .put("Ingress", spec.ingress)
        .put("ConfigFrom", json!({"Network": ""}))
        .put("ConfigOnly", false)
        .put("Containers", json!({}))
        .put("Options", json!(options(&network)))
        .put("Labels", json!(annotations.labels))
        .some("Peers", peers.collect::<Vec<_>>())
        .maybe("Services", services)
        .into()
}

/// A network as tasks have it in their attachments.
#[must_use]
pub fn of_task(network: &Network) -> Value {
    let spec = network.spec.clone().unwrap_or_default();
    let annotations = spec.annotations.unwrap_or_default();
    let ipam = json!({"Driver": {"Name": "default"}, "Configs": subnets(network)});
    write::head(&network.id, network.meta.as_ref())
        .put(
            "Spec",
            Fields::new()
                .put("Name", annotations.name)
                .put("Labels", json!(annotations.labels))
                .put("DriverConfiguration", json!({"Name": spec.driver}))
                .some("Internal", spec.internal)
                .some("Attachable", spec.attachable)
                .some("Ingress", spec.ingress)
                .put("Scope", "swarm"),
        )
        .put(
            "DriverState",
            json!({"Name": spec.driver, "Options": options(network)}),
        )
        .put("IPAMOptions", ipam)
        .into()
}

/// A network of this node only.
fn local(network: &LocalNetwork) -> Value {
    let subnets = network.subnets.iter().map(|subnet| IpamPool {
        subnet: subnet.clone(),
        ..IpamPool::default()
    });
    json!({
        "Name": network.name,
        "Id": network.id,
        "Created": time(None),
        "Scope": network.scope,
        "Driver": network.driver,
        "EnableIPv4": true,
        "EnableIPv6": false,
        "IPAM": {"Driver": "default", "Options": null, "Config": pools(subnets)},
        "Internal": network.internal,
        "Attachable": false,
        "Ingress": false,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": false,
        "Containers": {},
        "Options": {},
        "Labels": {},
    })
}

/// All networks that this node can tell of: its own, and the cluster's. A worker asks a manager; while none answers, it knows
/// those that its containers are on.
///
/// # Errors
/// There is no leader.
pub async fn known(api: &Api) -> Result<Vec<Value>, Refusal> {
    let request = ListLocalNetworksRequest {};
    let held = api.local().list_local_networks(request).await?.into_inner();
    let (of_cluster, of_node): (Vec<_>, Vec<_>) =
        (held.networks.into_iter()).partition(|network| network.scope == "swarm");
    let own = match api.containers() {
        Some(own) => own.networks().await?,
        None => Vec::new(),
    };
    let mut all: Vec<Value> = own.iter().map(node::networks::shown).collect();
    all.extend(of_node.iter().map(local));
    let overlays = match api.networks(ListNetworksRequest::default()).await {
        Ok(networks) => networks,
        Err(status) if status.code() == Code::Unavailable => {
            let asked = match api.containers() {
                Some(own) => timeout(ASK_WITHIN, own.cluster_networks()).await.ok(),
                None => None,
            };
            let held = of_cluster.into_iter().filter_map(|held| held.network);
            let asked = asked.and_then(Result::ok);
            asked.unwrap_or_else(|| held.collect())
        }
        Err(status) => return Err(status.into()),
    };
    all.extend(overlays.into_iter().map(|network| {
        let network = Some(network);
        shown(
            &NetworkDetail {
                network,
                ..NetworkDetail::default()
            },
            false,
        )
    }));
    Ok(all)
}

/// A text of a network; empty if it has none.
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
pub async fn list(call: Call) -> Reply {
    let filters = call.filters()?;
    chosen(&call.api, &filters, known(&call.api).await?).await
}

/// Those of the networks that the filters let pass.
///
/// # Errors
/// A filter is none of networks.
pub async fn chosen(api: &Api, filters: &Filters, mut networks: Vec<Value>) -> Reply {
    filters.only(&["driver", "type", "name", "id", "label", "scope", "dangling"])?;
    if let Some(kind) =
        (filters.of("type").iter()).find(|kind| !matches!(kind.as_str(), "custom" | "builtin"))
    {
        return Err(Refusal::bad(format!("invalid filter: 'type'='{kind}'")));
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
    ok(&networks.into())
}

/// Whether nothing is on a network that somebody has made.
async fn is_unused(api: &Api, network: &Value) -> Result<bool, Refusal> {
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

/// The one network that a reference means: an ID, a name, or the beginning of an ID.
///
/// # Errors
/// There is none, or there are several.
pub fn find<'a>(networks: &'a [Value], reference: &str) -> Result<&'a Value, Refusal> {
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
        [] | [_] => Err(Refusal::missing(format!("network {reference} not found"))),
        several => Err(ambiguous(reference, several.len(), "ID prefix")),
    }
}

fn ambiguous(reference: &str, matches: usize, by: &str) -> Refusal {
    Refusal::bad(format!(
        "network {reference} is ambiguous ({matches} matches found based on {by})"
    ))
}

/// `network inspect`
pub async fn inspect(call: Call) -> Reply {
    let mut found = inspected(&call, known(&call.api).await?).await?;
    // Those of this node, as Docker does: the others are behind "Services".
    if let Some(own) = call.api.containers()
        && text(&found, "Scope") == "swarm"
    {
        let here = node::networks::members(&own.list(), &[text(&found, "Id")]);
        found["Containers"] = here.into();
    }
    ok(&found)
}

fn is_host(network: &Value) -> bool {
    text(network, "Name") == "host"
}

/// That of the networks which the call asks for, with the details that it wants.
///
/// # Errors
/// There is none, or there are several.
pub async fn inspected(call: &Call, mut networks: Vec<Value>) -> Result<Value, Refusal> {
    let verbose = call.query.flag("verbose");
    match call.query.get("scope") {
        "" => {}
        scope => {
            // Services can be on it, too: clients ask for it so before they create one.
            let host = networks.iter_mut().find(|network| is_host(network));
            if let (Some(host), "swarm") = (host, scope) {
                host["Scope"] = scope.into();
            }
            networks.retain(|network| text(network, "Scope") == scope);
        }
    }
    let network = find(&networks, call.variable("id"))?;
    if text(network, "Scope") != "swarm" || !verbose || is_host(network) {
        return Ok(network.clone());
    }
    let request = GetNetworkRequest {
        r#ref: text(network, "Id").to_owned(),
        verbose,
    };
    let detail = call.api.control().get_network(request).await?;
    Ok(shown(detail.get_ref(), true))
}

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

fn unsupported<T>(what: &str) -> Result<T, Refusal> {
    Err(Refusal::unsupported(format!(
        "{what} is not supported by this engine"
    )))
}

/// A network of this scope as our messages have it.
fn checked(given: Create, scope: &str) -> Result<NetworkSpec, Refusal> {
    if given.config_only
        || given
            .config_from
            .is_some_and(|from| !from.network.is_empty())
    {
        return unsupported(
            "a network of configuration only (give --subnet and -o parent to the macvlan network itself: the cluster gives out its addresses)",
        );
    }
    let (ipv6, no_ipv4) = (
        given.enable_ipv6 == Some(true),
        given.enable_ipv4 == Some(false),
    );
    if scope != "swarm" && (ipv6 || no_ipv4) {
        return unsupported("IPv6 on a bridge of one node (networks of the scope swarm have it)");
    }
    // The one that there is knows no options: of a bridge they are kept for whoever has given them.
    if !matches!(given.ipam.driver.as_str(), "" | "default")
        || (scope == "swarm" && !given.ipam.options.is_empty())
    {
        return unsupported("an IPAM driver other than \"default\", or with options");
    }
    if !given.scope.is_empty() && given.scope != scope {
        return Err(Refusal::bad(format!(
            "a network of driver {:?} has the scope {scope}, not {:?}",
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

/// A bridge of this node's own.
async fn create_bridge(call: &Call, given: Create) -> Reply {
    let own = node::containers(&call.api)?;
    let docker_config = match given.ipam.options.is_empty() {
        true => String::new(),
        false => json!({"IPAM": {"Options": given.ipam.options}}).to_string(),
    };
    let spec = checked(given, "local")?;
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
    let made = own.create_network(bridge).await?;
    let id = made.docker_id;
    Ok(json(StatusCode::CREATED, &json!({"Id": id, "Warning": ""})))
}

/// `network create`
pub async fn create(mut call: Call) -> Reply {
    let given = call.value().await?;
    made(&call, given).await
}

/// Makes what the body of a request says.
///
/// # Errors
/// It cannot be made, or its name is taken.
pub async fn made(call: &Call, given: Value) -> Reply {
    let mut given: Create = read(given)?;
    if PREDEFINED.contains(&given.name.as_str()) {
        return Err(Refusal::new(
            StatusCode::FORBIDDEN,
            format!(
                "operation is not permitted on predefined {} network",
                given.name
            ),
        ));
    }
    let same = |network: &Value| text(network, "Name") == given.name;
    if known(&call.api).await?.iter().any(same) {
        return Err(Refusal::new(
            StatusCode::CONFLICT,
            format!("network with name {} already exists", given.name),
        ));
    }
    match given.driver.as_str() {
        "overlay" => {}
        // Without a scope it is meant for people's own containers.
        "macvlan" => given.attachable |= given.scope.is_empty(),
        "" | "bridge" if given.scope == "swarm" => "bridge".clone_into(&mut given.driver),
        "" | "bridge" => return create_bridge(call, given).await,
        driver => {
            return Err(Refusal::missing(format!(
                "could not find plugin {driver} in v1 plugin registry: plugin not found"
            )));
        }
    }
    let spec = Some(checked(given, "swarm")?);
    // Its errors are without the managers' prefix: Docker's engine looks at networks itself.
    let made = (call.api.control())
        .create_network(CreateNetworkRequest { spec })
        .await?;
    Ok(json(
        StatusCode::CREATED,
        &json!({"Id": made.into_inner().id, "Warning": ""}),
    ))
}

/// `network rm`
pub async fn remove(call: Call) -> Reply {
    let networks = known(&call.api).await?;
    let reference = call.variable("id");
    if PREDEFINED.contains(&reference) {
        return Err(Refusal::new(
            StatusCode::FORBIDDEN,
            format!("{reference} is a pre-defined network and cannot be removed"),
        ));
    }
    let network = find(&networks, reference)?;
    if text(network, "Name") == GATEWAY_BRIDGE {
        return Err(Refusal::new(
            StatusCode::FORBIDDEN,
            format!("{GATEWAY_BRIDGE} is the way out of this node's tasks and cannot be removed"),
        ));
    }
    if text(network, "Scope") != "swarm" {
        let own = node::containers(&call.api)?;
        own.remove_network(text(network, "Id")).await?;
        return Ok(empty(StatusCode::NO_CONTENT));
    }
    remove_overlay(&call.api, text(network, "Id")).await
}

/// Removes a network of the cluster.
///
/// # Errors
/// Something is on it.
pub async fn remove_overlay(api: &Api, id: &str) -> Reply {
    let r#ref = id.to_owned();
    (api.control())
        .remove_network(RemoveNetworkRequest { r#ref })
        .await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// `network prune`
pub async fn prune(call: Call) -> Reply {
    let removed = pruned(&call).await?;
    let removed = (!removed.is_empty()).then_some(removed);
    ok(&json!({"NetworksDeleted": removed}))
}

/// Removes the networks that nothing is on, and returns their names.
///
/// # Errors
/// A filter is none of networks, or there is no leader.
pub async fn pruned(call: &Call) -> Result<Vec<String>, Refusal> {
    let filters = call.filters()?;
    filters.only(&["label", "label!", "until"])?;
    let until = filters.until()?;
    let info = call.api.local().info(InfoRequest {}).await?.into_inner();
    let mut removed: Vec<String> = Vec::new();
    if let Some(own) = call.api.containers() {
        let chosen = |view: &NetworkView| {
            let made = view.network.created_at.unwrap_or_default();
            filters.labels(&view.network.labels) && until.is_none_or(|until| made.seconds < until)
        };
        removed = own.prune_networks(chosen).await?;
    }
    let networks = match info.control_available {
        true => call.api.networks(ListNetworksRequest::default()).await?,
        false => Vec::new(),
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
        match (call.api.control())
            .remove_network(RemoveNetworkRequest { r#ref })
            .await
        {
            Ok(_) => removed.push(annotations.name),
            // In use, or gone already.
            Err(status) if matches!(status.code(), Code::FailedPrecondition | Code::NotFound) => {}
            Err(status) => return Err(status.into()),
        }
    }
    Ok(removed)
}

#[cfg(test)]
mod tests;
