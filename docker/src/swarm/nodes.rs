//! `docker node`

use std::collections::BTreeMap;

use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use swarm_proto::v1::{
    Annotations, Cluster, Filters as Common, GetClusterRequest, GetNodeRequest, ListNodesRequest,
    Node, NodeAvailability, NodeRole, NodeSpec, NodeState, Reachability, RemoveNodeRequest,
    UpdateNodeRequest,
};

use super::{availability, write};
use crate::fields::Fields;
use crate::node::warnings::log_drivers;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, empty, ok};

/// Returns Docker's name for a node role.
#[must_use]
pub fn role_word(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Worker => "worker",
        NodeRole::Manager => "manager",
    }
}

/// Returns Docker's name for a node availability.
#[must_use]
pub fn availability_word(availability: NodeAvailability) -> &'static str {
    match availability {
        NodeAvailability::Active => "active",
        NodeAvailability::Pause => "pause",
        NodeAvailability::Drain => "drain",
    }
}

/// Returns Docker's name for a node state.
#[must_use]
pub fn state_word(state: NodeState) -> &'static str {
    match state {
        NodeState::Unknown => "unknown",
        NodeState::Down => "down",
        NodeState::Ready => "ready",
        NodeState::Disconnected => "disconnected",
    }
}

/// Converts a node to Docker's JSON.
fn to_json(node: &Node, cluster: &Cluster) -> Value {
    let spec = node.spec.clone().unwrap_or_default();
    let annotations = spec.annotations.clone().unwrap_or_default();
    let description = node.description.clone().unwrap_or_default();
    let status = node.status.clone().unwrap_or_default();
    let resources = description.resources.unwrap_or_default();
    let root = cluster.root_ca.as_ref();
    let logs = log_drivers().into_iter().map(|name| ("Log", name));
    let others = [
        ("Network", "bridge"),
        ("Network", "host"),
        ("Network", "null"),
        ("Network", "overlay"),
        ("Volume", "local"),
    ];
    let plugins = logs.chain(others);
    let plugins: Vec<Value> = plugins
        .map(|(kind, name)| json!({"Type": kind, "Name": name}))
        .collect();
    let engine = Fields::new()
        .some("EngineVersion", description.engine_version)
        .some("Labels", json!(description.engine_labels))
        .put("Plugins", json!(plugins));
    let manager = node.manager_status.as_ref().map(|manager| {
        let reachability = match manager.reachability() {
            Reachability::Unknown => "unknown",
            Reachability::Unreachable => "unreachable",
            Reachability::Reachable => "reachable",
        };
        Fields::new()
            .some("Leader", manager.leader)
            .put("Reachability", reachability)
            .put("Addr", manager.addr.as_str())
    });
    let trust = root.map(|root| super::cluster::tls_info(root, node.roots()));
    write::head(&node.id, node.meta.as_ref())
        .put(
            "Spec",
            Fields::new()
                .some("Name", annotations.name)
                .put("Labels", json!(annotations.labels))
                .put("Role", role_word(spec.desired_role()))
                .put("Availability", availability_word(spec.availability())),
        )
        .put(
            "Description",
            Fields::new()
                .put("Hostname", description.hostname)
                .put(
                    "Platform",
                    write::platform(&description.platform.unwrap_or_default()),
                )
                .put(
                    "Resources",
                    Fields::new()
                        .some("NanoCPUs", resources.nano_cpus)
                        .some("MemoryBytes", resources.memory_bytes),
                )
                .put("Engine", engine)
                .put("TLSInfo", trust.unwrap_or_else(|| json!({}))),
        )
        .put(
            "Status",
            Fields::new()
                .put("State", state_word(status.state()))
                .some("Message", &*swarm_text::escape(&status.message))
                .put("Addr", status.addr),
        )
        .maybe("ManagerStatus", manager)
        .into()
}

/// `node ls`
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    filters.only(&["name", "id", "label", "node.label", "role", "membership"])?;
    let role = |text: &String| match text.as_str() {
        "worker" => Ok(NodeRole::Worker.into()),
        "manager" => Ok(NodeRole::Manager.into()),
        _ => Err(ApiError::bad_request(format!(
            "Invalid role filter: '{text}'"
        ))),
    };
    let roles: Result<_, _> = filters.of("role").iter().map(role).collect();
    if let Some(text) = (filters.of("membership").iter())
        .find(|text| !matches!(text.as_str(), "accepted" | "pending"))
    {
        return Err(ApiError::bad_request(format!(
            "Invalid membership filter: '{text}'"
        )));
    }
    let request = ListNodesRequest {
        filters: Some(Common {
            ids: filters.owned("id"),
            names: filters.owned("name"),
            labels: filters.owned("label"),
        }),
        roles: roles?,
        node_labels: filters.owned("node.label"),
        ..ListNodesRequest::default()
    };
    let mut nodes = req.api.nodes(request).await?;
    // No node matches `membership=pending`: a node gets its certificate only once it is accepted.
    if !filters.any("membership", |text| text == "accepted") {
        nodes.clear();
    }
    let cluster = req.api.control().get_cluster(GetClusterRequest {}).await?;
    let nodes = nodes.iter().map(|node| to_json(node, cluster.get_ref()));
    ok(&nodes.collect::<Vec<_>>())
}

/// `node inspect`
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let r#ref = req.variable("id").to_owned();
    let mut control = req.api.control();
    let node = control.get_node(GetNodeRequest { r#ref }).await?;
    let cluster = control.get_cluster(GetClusterRequest {}).await?;
    ok(&to_json(node.get_ref(), cluster.get_ref()))
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Spec {
    name: String,
    labels: BTreeMap<String, String>,
    role: String,
    availability: String,
}

/// `node update`, `promote` and `demote`
pub async fn update(mut req: ApiRequest) -> ApiResult {
    let given: Spec = req.json().await?;
    let version = req.query.object_version("node")?;
    let role = match given.role.to_ascii_lowercase().as_str() {
        "worker" => NodeRole::Worker,
        "manager" => NodeRole::Manager,
        _ => {
            return Err(ApiError::bad_request(format!(
                "invalid Role: {:?}",
                given.role
            )));
        }
    };
    if given.availability.is_empty() {
        return Err(ApiError::bad_request("invalid Availability: \"\""));
    }
    let r#ref = req.variable("id").to_owned();
    let mut control = req.api.control();
    let node = control.get_node(GetNodeRequest { r#ref }).await?;
    let node = node.into_inner();
    let (old, availability) = (
        node.spec.unwrap_or_default(),
        availability(&given.availability)?,
    );
    // A rolling drain (tasks move gradually) continues only if this update changes the labels.
    // Otherwise the user has repeated `--availability drain`, which drains the node immediately.
    let is_about_labels = old.annotations.clone().unwrap_or_default().labels != given.labels;
    let request = UpdateNodeRequest {
        node_id: node.id,
        version,
        spec: Some(NodeSpec {
            annotations: Some(Annotations {
                name: given.name,
                labels: given.labels,
            }),
            desired_role: role.into(),
            availability: availability.into(),
            rolling_drain: old.rolling_drain
                && is_about_labels
                && availability == NodeAvailability::Drain,
            excused_until: old.excused_until,
        }),
    };
    (control.update_node(request).await).map_err(ApiError::from_write_status)?;
    Ok(empty(StatusCode::OK))
}

/// `node rm`
pub async fn remove(req: ApiRequest) -> ApiResult {
    let request = RemoveNodeRequest {
        r#ref: req.variable("id").to_owned(),
        force: req.query.flag("force"),
    };
    (req.api.control().remove_node(request).await).map_err(ApiError::from_write_status)?;
    Ok(empty(StatusCode::OK))
}
