//! Task endpoints, used by `service ps`, `node ps`, `stack ps` and clients that wait for a service.

use std::collections::BTreeMap;

use swarm_docker_api::swarm::task;
use swarm_proto::v1::{
    Filters as Common, ListNetworksRequest, ListServicesRequest, ListTasksRequest, Network,
    Service, Task, TaskState,
};

use super::ended_tasks::find_task;
use super::progress;
use crate::api::Api;
use crate::request::ApiRequest;
use crate::response::{ApiError, ApiResult, ok};

/// Returns all swarm networks by ID, or an empty map if none of `tasks` is attached to a network.
async fn networks_of(api: &Api, tasks: &[Task]) -> Result<BTreeMap<String, Network>, ApiError> {
    if tasks.iter().all(|task| task.networks.is_empty()) {
        return Ok(BTreeMap::new());
    }
    let networks = api.networks(ListNetworksRequest::default()).await?;
    Ok(networks
        .into_iter()
        .map(|network| (network.id.clone(), network))
        .collect())
}

/// Returns the stored desired states that the values of the `desired-state` filter select.
fn desired_states(texts: &[String]) -> Result<Vec<i32>, ApiError> {
    let mut states = Vec::new();
    for text in texts.iter().filter(|text| !text.is_empty()) {
        match TaskState::from_str_name(&format!("TASK_STATE_{}", text.to_ascii_uppercase())) {
            // `Pending` is shown as "ready", so "pending" selects a state that no task is to reach.
            Some(TaskState::Ready) => states.extend([TaskState::Ready, TaskState::Pending]),
            Some(TaskState::Pending) => states.push(TaskState::Accepted),
            Some(state) => states.push(state),
            None => {
                return Err(ApiError::bad_request(format!(
                    "Invalid desired-state filter: '{text}'"
                )));
            }
        }
    }
    Ok(states.into_iter().map(Into::into).collect())
}

/// Lists the tasks that match the filters.
pub async fn list(req: ApiRequest) -> ApiResult {
    let filters = req.filters()?;
    filters.only(&[
        "name",
        "id",
        "label",
        "service",
        "node",
        "desired-state",
        "_up-to-date",
        "runtime",
    ])?;
    let request = ListTasksRequest {
        filters: Some(filters.common()),
        services: filters.owned("service"),
        nodes: filters.owned("node"),
        desired_states: desired_states(filters.of("desired-state"))?,
        ..ListTasksRequest::default()
    };
    let mut tasks = req.api.tasks(request).await?;
    if !filters.any("runtime", |runtime| runtime == "container") {
        tasks.clear();
    }
    if !filters.of("_up-to-date").is_empty() && !tasks.is_empty() {
        let mut ids: Vec<String> = tasks.iter().map(|task| task.service_id.clone()).collect();
        ids.sort();
        ids.dedup();
        // The manager checks every service against every ID in the filter, so with more than 100
        // IDs it is cheaper to drop the filter and list all services.
        if ids.len() > 100 {
            ids.clear();
        }
        let request = ListServicesRequest {
            filters: Some(Common {
                ids,
                ..Common::default()
            }),
            ..ListServicesRequest::default()
        };
        let services = req.api.services(request).await?;
        let services: BTreeMap<&str, &Service> = services
            .iter()
            .map(|service| (service.id.as_str(), service))
            .collect();
        let shown = tasks.into_iter().filter_map(|task| {
            let service = services.get(task.service_id.as_str())?;
            progress::shown(task, service)
        });
        tasks = shown.collect();
    }
    let networks = networks_of(&req.api, &tasks).await?;
    let shown = tasks.iter().map(|task| task::Task::new(task, &networks));
    ok(&shown.collect::<Vec<_>>())
}

/// Inspects one task, even if only its log is left: the Docker CLI prints no log without its task.
pub async fn inspect(req: ApiRequest) -> ApiResult {
    let task = [find_task(&req.api, req.variable("id")).await?];
    let networks = networks_of(&req.api, &task).await?;
    ok(&task::Task::new(&task[0], &networks))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_desired_state_filter_takes_every_state_in_any_case() {
        let states = |text: &str| desired_states(&[text.to_owned()]);
        assert_eq!(
            states("Ready").unwrap(),
            [TaskState::Ready, TaskState::Pending].map(i32::from)
        );
        assert_eq!(states("failed").unwrap(), [i32::from(TaskState::Failed)]);
        assert!(states("").unwrap().is_empty() && states("nonsense").is_err());
    }
}
