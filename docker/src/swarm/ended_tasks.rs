//! Finds ended tasks by their logs, which outlive the task history. A user may see such a task if
//! their scope covers both its service and the labels that the service had when the task was made.
//! A task that has failed a deployment needs no service, because the rollback may have removed it.

use swarm_node_client::retained_logs::{self, Found, request_for_task, searchable};
use swarm_proto::defaults::{RETAINED_LOGS_MAX, STACK_LABEL};
use swarm_proto::v1::{
    ContainerSpec, GetServiceRequest, GetStackHistoryRequest, GetTaskRequest, ListNodesRequest,
    ListRetainedLogsRequest, LogsRequest, Service, Task, TaskSpec,
};
use tonic::Code;

use crate::api::Api;
use crate::response::ApiError;

/// Returns the service's newest ended tasks that may have lines which `request` selects.
pub(super) async fn of_service(
    api: &Api,
    service: &Service,
    request: &LogsRequest,
) -> Result<Found, ApiError> {
    // The service's last N lines need no more than N tasks.
    let tail = request.tail.and_then(|lines| u32::try_from(lines).ok());
    let tail = tail.filter(|lines| *lines <= RETAINED_LOGS_MAX);
    if tail == Some(0) {
        return Ok(Found::default());
    }
    let request = ListRetainedLogsRequest {
        service_id: service.id.clone(),
        task_prefix: String::new(),
        since: request.since,
        until: request.until,
        limit: tail.unwrap_or(RETAINED_LOGS_MAX),
    };
    let mut found = search(api, &request).await?;
    found.tasks.retain(|(_, task)| api.may_see(task));
    found.truncated &= tail.is_none();
    let tasks = found.tasks.iter().map(|(_, task)| task);
    api.ended_tasks().extend(tasks);
    Ok(found)
}

/// Returns a task from the cluster state, or else the record that its node keeps with its log.
pub(super) async fn find_task(api: &Api, reference: &str) -> Result<Task, ApiError> {
    let mut control = api.control();
    let r#ref = reference.to_owned();
    let missing = match control.get_task(GetTaskRequest { r#ref }).await {
        Err(status) if status.code() == Code::NotFound => ApiError::from(status),
        found => return Ok(found?.into_inner()),
    };
    let mut task = api.ended_tasks().get(reference);
    if task.is_none()
        && let Some(request) = request_for_task(reference)
    {
        task = search(api, &request)
            .await?
            .tasks
            .pop()
            .map(|(_, task)| task);
    }
    let Some(mut task) = task.filter(|task| api.may_see(task)) else {
        return Err(missing);
    };
    let r#ref = task.service_id.clone();
    match control.get_service(GetServiceRequest { r#ref }).await {
        // A reference also matches names, and a service can be named like another's ID.
        Ok(service) if service.get_ref().id == task.service_id => {}
        Err(status) if status.code() != Code::NotFound => return Err(status.into()),
        _ => {
            if !has_failed_a_deployment(api, &task).await {
                return Err(missing);
            }
        }
    }
    // Earlier releases recorded no spec, but the Docker CLI requires one.
    let empty = TaskSpec {
        container: Some(ContainerSpec::default()),
        ..TaskSpec::default()
    };
    task.spec.get_or_insert_with(|| empty.into());
    Ok(task)
}

/// Whether the history of the task's stack, which the user must be able to read, names the task.
async fn has_failed_a_deployment(api: &Api, task: &Task) -> bool {
    let service = task.service_annotations.as_ref();
    let Some(stack) = service.and_then(|it| it.labels.get(STACK_LABEL)) else {
        return false;
    };
    let request = GetStackHistoryRequest {
        name: stack.clone(),
        ..GetStackHistoryRequest::default()
    };
    let history = api.control().get_stack_history(request).await;
    let deployments = history
        .map(|it| it.into_inner().deployments)
        .unwrap_or_default();
    deployments.iter().any(|it| it.failed_task_id == task.id)
}

async fn search(api: &Api, request: &ListRetainedLogsRequest) -> Result<Found, ApiError> {
    let Ok(connections) = api.connections() else {
        return Ok(Found::default());
    };
    let targets = searchable(&api.nodes(ListNodesRequest::default()).await?);
    Ok(retained_logs::search(connections, targets, request).await)
}
