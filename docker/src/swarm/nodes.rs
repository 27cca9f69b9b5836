//! `docker node`

use http::StatusCode;
use swarm_docker_api::swarm::node::{self, Node};
use swarm_proto::keyword::Keyword as _;
use swarm_proto::v1::{
    Filters as Common, GetClusterRequest, GetNodeRequest, ListNodesRequest, NodeAvailability,
    NodeRole, NodeSpec, RemoveNodeRequest, UpdateNodeRequest,
};

use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, empty, ok};

/// `node ls`
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    filters.only(&["name", "id", "label", "node.label", "role", "membership"])?;
    let role = |text: &String| {
        let role = NodeRole::from_word(&text.to_ascii_lowercase()).map(i32::from);
        role.ok_or_else(|| ApiError::bad_request(format!("Invalid role filter: '{text}'")))
    };
    let roles: Result<_, _> = (filters.of("role").iter())
        .filter(|text| !text.is_empty())
        .map(role)
        .collect();
    if let Some(text) = (filters.of("membership").iter()).find(|text| {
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
    if !filters.any("membership", |text| !text.eq_ignore_ascii_case("pending")) {
        nodes.clear();
    }
    let cluster = req.api.control().get_cluster(GetClusterRequest {}).await?;
    let nodes = nodes
        .iter()
        .map(|node| Node::new(node, cluster.get_ref().root_ca.as_ref()));
    ok(&nodes.collect::<Vec<_>>())
}

/// `node inspect`
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let r#ref = req.variable("id").to_owned();
    let mut control = req.api.control();
    let node = control.get_node(GetNodeRequest { r#ref }).await?;
    let cluster = control.get_cluster(GetClusterRequest {}).await?;
    ok(&Node::new(
        node.get_ref(),
        cluster.get_ref().root_ca.as_ref(),
    ))
}

/// `node update`, `promote` and `demote`
pub async fn update(mut req: ApiRequest) -> ApiResult {
    let given: node::NodeSpec = req.json().await?;
    let version = req.query.object_version("node")?;
    let mut spec = NodeSpec::try_from(given)?;
    let r#ref = req.variable("id").to_owned();
    let mut control = req.api.control();
    let node = control.get_node(GetNodeRequest { r#ref }).await?;
    let node = node.into_inner();
    let old = node.spec.unwrap_or_default();
    // Docker clients send the whole spec. If the labels changed, this is a label update, so a
    // gradual drain in progress stays gradual. Otherwise assume that the user repeated
    // `--availability drain`, which moves the remaining tasks immediately.
    let labels = |spec: &NodeSpec| spec.annotations.clone().unwrap_or_default().labels;
    spec.rolling_drain = old.rolling_drain
        && labels(&old) != labels(&spec)
        && spec.availability() == NodeAvailability::Drain;
    spec.excused_until = old.excused_until;
    let request = UpdateNodeRequest {
        node_id: node.id,
        version,
        spec: Some(spec),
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
