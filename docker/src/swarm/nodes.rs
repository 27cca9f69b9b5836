//! `docker node`

use http::StatusCode;
use swarm_docker_api::swarm::node::{self, Node};
use swarm_proto::keyword::Keyword as _;
use swarm_proto::v1::{
    self, GetNodeRequest, ListNodesRequest, NodeAvailability, NodeRole, NodeSpec, ObjectKind,
    RemoveNodeRequest, UpdateNodeRequest, WatchRequest, object,
};

use crate::api::Api;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, empty, ok};

/// Maximum number of attempts of an update that conflicts with changes which its client cannot see.
const UPDATE_ATTEMPTS: u32 = 5;

/// `node ls`
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    filters.only(&["name", "id", "label", "node.label", "role", "membership"])?;
    let role = |text: &String| {
        let role = NodeRole::from_word(&text.to_ascii_lowercase()).map(i32::from);
        role.ok_or_else(|| ApiError::bad_request(format!("Invalid role filter: '{text}'")))
    };
    let roles: Result<_, _> = filters
        .of("role")
        .iter()
        .filter(|text| !text.is_empty())
        .map(role)
        .collect();
    if let Some(text) = filters.of("membership").iter().find(|text| {
        !matches!(
            text.to_ascii_lowercase().as_str(),
            "" | "accepted" | "pending"
        )
    }) {
        return Err(ApiError::bad_request(format!(
            "Invalid membership filter: '{text}'"
        )));
    }
    let request = ListNodesRequest {
        filters: Some(filters.common()),
        roles: roles?,
        node_labels: filters.owned("node.label"),
        ..ListNodesRequest::default()
    };
    let mut nodes = req.api.nodes(request).await?;
    // No node matches `membership=pending`: a node gets its certificate only once it is accepted.
    if !filters.any("membership", |text| !text.eq_ignore_ascii_case("pending")) {
        nodes.clear();
    }
    let cluster = req.api.cluster().await?;
    let nodes = nodes
        .iter()
        .map(|node| Node::new(node, cluster.root_ca.as_ref()));
    ok(&nodes.collect::<Vec<_>>())
}

/// `node inspect`
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let r#ref = req.variable("id").to_owned();
    let mut control = req.api.control();
    let node = control.get_node(GetNodeRequest { r#ref }).await?;
    let cluster = req.api.cluster().await?;
    ok(&Node::new(node.get_ref(), cluster.root_ca.as_ref()))
}

/// `node update`, `promote` and `demote`
pub async fn update(mut req: ApiRequest) -> ApiResult {
    let given: node::NodeSpec = req.json().await?;
    let version = req.query.object_version("node")?;
    let (spec, mut attempt) = (NodeSpec::try_from(given)?, 1);
    loop {
        let r#ref = req.variable("id").to_owned();
        let node = req
            .api
            .control()
            .get_node(GetNodeRequest { r#ref })
            .await?
            .into_inner();
        let current = node.version();
        let request = update_request(&req.api, node, version, spec.clone()).await;
        // The node's own report can also come between the read and the write.
        let may_retry = request.version == current && attempt < UPDATE_ATTEMPTS;
        match req.api.control().update_node(request).await {
            Ok(_) => return Ok(empty(StatusCode::OK)),
            Err(status) if status.code() == tonic::Code::Aborted && may_retry => attempt += 1,
            Err(status) => return Err(ApiError::from_write_status(status)),
        }
    }
}

/// Translates the update of a client that has read `node` at `version`.
async fn update_request(
    api: &Api,
    node: v1::Node,
    version: u64,
    mut spec: NodeSpec,
) -> UpdateNodeRequest {
    let version = match earlier_version(api, &node, version).await {
        Some(seen) if looks_unchanged(&seen, &node) => node.version(),
        _ => version,
    };
    let old = node.spec.unwrap_or_default();
    // Docker clients send the whole spec. If the labels changed, this is a label update, so a
    // gradual drain in progress stays gradual. Otherwise assume that the user repeated
    // `--availability drain`, which moves the remaining tasks immediately.
    let labels = |spec: &NodeSpec| spec.annotations.clone().unwrap_or_default().labels;
    spec.rolling_drain = old.rolling_drain
        && labels(&old) != labels(&spec)
        && spec.availability() == NodeAvailability::Drain;
    spec.excused_until = old.excused_until;
    UpdateNodeRequest {
        node_id: node.id,
        version,
        spec: Some(spec),
    }
}

/// Returns `node` as it was at `version`, if that is an earlier version that the manager retains.
async fn earlier_version(api: &Api, node: &v1::Node, version: u64) -> Option<v1::Node> {
    if !(2..node.version()).contains(&version) {
        return None;
    }
    let request = WatchRequest {
        kinds: vec![ObjectKind::Node.into()],
        ids: vec![node.id.clone()],
        resume_from: version - 1,
        ..WatchRequest::default()
    };
    let mut messages = api.control().watch(request).await.ok()?.into_inner();
    // The change that made the current version ends this loop at the latest.
    let first = loop {
        let message = messages.message().await.ok()??;
        if let Some(event) = message.events.into_iter().next() {
            break event.object?.object?;
        }
    };
    match first {
        object::Object::Node(earlier) if earlier.version() == version => Some(earlier),
        _ => None,
    }
}

/// Returns whether a Docker client sees no difference between two versions of a node. A node also
/// reports its routes, ports and volumes, and a change of those must not fail a client's update.
fn looks_unchanged(seen: &v1::Node, current: &v1::Node) -> bool {
    let shown = |node: &v1::Node| {
        let mut node = node.clone();
        // Reachability is not stored, so it has no version.
        (node.meta, node.manager_status) = (None, None);
        Node::new(&node, None)
    };
    seen.spec == current.spec && shown(seen) == shown(current)
}

/// `node rm`
pub async fn remove(req: ApiRequest) -> ApiResult {
    let request = RemoveNodeRequest {
        r#ref: req.variable("id").to_owned(),
        force: req.query.flag("force"),
    };
    req.api
        .control()
        .remove_node(request)
        .await
        .map_err(ApiError::from_write_status)?;
    Ok(empty(StatusCode::OK))
}
