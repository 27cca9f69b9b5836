//! Requests for the Docker API of a given node, which the commands with `--node` send to a manager.
//! Not part of Docker's API.

use super::forward::forward;
use super::members::Members;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult};

/// Forwards `/swarm/nodes/NODE/PATH` to the node with that ID as `/PATH`.
pub async fn forward_to_node(req: ApiRequest) -> ApiResult {
    let id = req.variable("node");
    let members = Members::of(&req.api).await?;
    let Some(member) = members.by_id(id) else {
        return Err(ApiError::not_found(format!("node {id} not found")));
    };
    if !member.is_ready() {
        return Err(ApiError::unavailable(format!(
            "node {} is down",
            member.name
        )));
    }
    let path = req
        .path
        .splitn(4, '/')
        .nth(3)
        .unwrap_or_default()
        .to_owned();
    forward(req, member, &path).await
}
