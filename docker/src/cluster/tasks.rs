//! Requests for the container of a task on any node, which `swarm exec`, `cp`, `attach`, `stats`
//! and `top` send to a manager's own socket. Not part of Docker's API.

use swarm_proto::names::task_short_name;
use swarm_proto::v1::{GetTaskRequest, UpdateRunRequest};

use super::forward::forward;
use super::members::{Member, Members};
use crate::nodes::GRPC;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult};

/// Forwards `/swarm/containers/TASK/ACTION` to the task's node as `/containers/TASK/ACTION`.
pub async fn forward_task(req: ApiRequest) -> ApiResult {
    let (id, member) = locate(&req).await?;
    let action = req.path.rsplit('/').next().unwrap_or_default();
    let path = format!("containers/{id}/{action}");
    forward(req, &member, &path).await
}

/// Like [`forward_task`], for the creator of a task of `swarm service run`, who need not be an admin.
pub async fn forward_run(req: ApiRequest) -> ApiResult {
    let check = UpdateRunRequest {
        task_id: req.variable("task").to_owned(),
        ..UpdateRunRequest::default()
    };
    req.api.control().update_run(check).await?;
    forward_task(req).await
}

/// Connects the client to the gRPC services of the task's node, for `NodeLocal.Exec` and
/// `PortForward`. Unlike a Docker exec instance, an `Exec` process ends when its client disconnects.
pub async fn connect_exec(req: ApiRequest) -> ApiResult {
    let (_, member) = locate(&req).await?;
    forward(req, &member, GRPC).await
}

/// Returns the ID and the node of the request's task.
async fn locate(req: &ApiRequest) -> Result<(String, Member), ApiError> {
    let r#ref = req.variable("task").to_owned();
    let task = req.api.control().get_task(GetTaskRequest { r#ref }).await?;
    let task = task.into_inner();
    let name = task_short_name(&task);
    match Members::of(&req.api).await?.by_id(&task.node_id) {
        Some(member) if member.is_ready() => Ok((task.id, member.clone())),
        Some(member) => Err(ApiError::unavailable(format!(
            "task {name} is on node {}, which is down",
            member.name
        ))),
        None => Err(ApiError::conflict(format!(
            "task {name} is not assigned to a node"
        ))),
    }
}
