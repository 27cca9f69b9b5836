//! Searches the nodes for the logs of ended tasks, which the cluster state does not list.

use std::cmp::Reverse;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use swarm_proto::id::{ID_LEN, is_id};
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{ListRetainedLogsRequest, ListRetainedLogsResponse, Node, Task, TaskState};
use tonic::Status;

use crate::{Nodes, local};

/// Timeout on a LAN for a node's list. One hung node delays the logs of every service by this long.
const LIST_TIMEOUT: Duration = Duration::from_secs(7);
/// Number of nodes that are queried at a time.
const CONCURRENCY: usize = 128;
/// Length of the shortest ID prefix that is searched for. `service logs` prints this much.
const PREFIX_MIN: usize = 12;

/// The result of a search.
#[derive(Debug, Default)]
pub struct Found {
    /// The tasks, each with the time of its first line since the Unix epoch; newest first.
    pub tasks: Vec<(Duration, Task)>,
    /// Whether the request's limit has left out older logs.
    pub truncated: bool,
    /// Messages about the nodes that could not be searched.
    pub failures: Vec<String>,
}

impl Found {
    /// Adds a node's response, without trusting it to have applied the request.
    fn add(
        &mut self,
        node_id: &str,
        request: &ListRetainedLogsRequest,
        response: ListRetainedLogsResponse,
    ) {
        let is_valid = |task: &Task| {
            task.node_id == node_id
                && is_id(&task.id)
                && is_id(&task.service_id)
                && task.id.starts_with(&request.task_prefix)
                && (request.service_id.is_empty() || task.service_id == request.service_id)
        };
        self.tasks
            .extend(response.logs.into_iter().filter_map(|log| {
                let mut task = log.task.filter(is_valid)?;
                task.set_desired_state(TaskState::Shutdown);
                Some((since_epoch(&log.first_line?), task))
            }));
        self.tasks
            .sort_by_key(|(first_line, _)| Reverse(*first_line));
        let limit = request.limit as usize;
        self.truncated |= response.truncated || self.tasks.len() > limit;
        self.tasks.truncate(limit);
    }
}

/// The nodes that may have logs of ended tasks.
#[derive(Debug, Default)]
pub struct Searchable {
    /// The IDs of those that are ready.
    ready: Vec<String>,
    /// The hostnames of the others.
    down: Vec<String>,
}

impl Searchable {
    /// Returns the message about the nodes that are not ready, if there are any.
    fn omission(&self) -> Option<String> {
        let first = self.down.first()?.escape_debug();
        let nodes = match self.down.len() - 1 {
            0 => format!("node {first} is"),
            others => format!("node {first} and {others} more are"),
        };
        Some(format!(
            "logs of ended tasks may be missing: {nodes} not ready"
        ))
    }
}

/// Selects those `nodes` that are not too old to search their logs.
pub fn searchable<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Searchable {
    let mut found = Searchable::default();
    for node in nodes.into_iter().filter(|node| !node.is_too_old()) {
        if node.is_ready() {
            found.ready.push(node.id.clone())
        } else {
            found.down.push(node.hostname().to_owned())
        }
    }
    found
}

/// Builds the request for a task's ID, ID prefix or full name; `None` for any other reference.
#[must_use]
pub fn request_for_task(reference: &str) -> Option<ListRetainedLogsRequest> {
    let prefix = reference.rsplit('.').next()?;
    let is_prefix = (PREFIX_MIN..=ID_LEN).contains(&prefix.len())
        && prefix.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_prefix.then(|| ListRetainedLogsRequest {
        task_prefix: prefix.to_owned(),
        limit: 1,
        ..ListRetainedLogsRequest::default()
    })
}

/// Returns the newest logs that match `request` on any of the nodes. Checks no user's rights.
pub async fn search(
    nodes: &dyn Nodes,
    targets: Searchable,
    request: &ListRetainedLogsRequest,
) -> Found {
    let mut found = Found::default();
    found.failures.extend(targets.omission());
    let lists: Vec<_> = targets
        .ready
        .into_iter()
        .map(|node_id| list(nodes, node_id, request.clone()))
        .collect();
    let mut lists = stream::iter(lists).buffer_unordered(CONCURRENCY);
    while let Some((node_id, response)) = lists.next().await {
        match response {
            Ok(response) => found.add(&node_id, request, response),
            Err(status) => found.failures.push(format!(
                "cannot search node {node_id} for the logs of ended tasks: {}",
                status.message()
            )),
        }
    }
    found
}

async fn list(
    nodes: &dyn Nodes,
    node_id: String,
    request: ListRetainedLogsRequest,
) -> (String, Result<ListRetainedLogsResponse, Status>) {
    let listing = async {
        local(nodes, &node_id)
            .await?
            .list_retained_logs(request)
            .await
    };
    let response = tokio::time::timeout(nodes.timeout(LIST_TIMEOUT), listing).await;
    let response =
        response.unwrap_or_else(|_| Err(Status::unavailable("it did not respond in time")));
    (node_id, response.map(tonic::Response::into_inner))
}

#[cfg(test)]
mod tests {
    use futures::future::BoxFuture;
    use swarm_proto::id::random_id;
    use swarm_proto::time::timestamp;
    use swarm_proto::v1::RetainedLog;

    use super::*;

    /// Nodes with this allowance, which refuse a connection after 10 s.
    struct Slow(Duration);

    impl Nodes for Slow {
        fn connect(&self, _: &str) -> BoxFuture<'_, Result<Box<dyn crate::Io>, Status>> {
            Box::pin(async {
                tokio::time::sleep(Duration::from_secs(10)).await;
                Err(Status::unavailable("refused"))
            })
        }

        fn allowance(&self) -> Duration {
            self.0
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_distant_node_gets_more_time() {
        for (allowance, outcome) in [(0, "it did not respond in time"), (3, "refused")] {
            let nodes = Slow(Duration::from_secs(allowance));
            let (_, listed) = list(&nodes, "a".into(), Default::default()).await;
            assert_eq!(listed.unwrap_err().message(), outcome);
        }
    }

    #[test]
    fn the_newest_logs_of_the_service_are_kept_and_no_node_speaks_for_another() {
        let (web, db) = (random_id(), random_id());
        let log = |seconds, service: &str, node: &str| RetainedLog {
            task: Some(Task {
                id: random_id(),
                service_id: service.to_owned(),
                node_id: node.to_owned(),
                ..Task::default()
            }),
            first_line: Some(timestamp(Duration::from_secs(seconds))),
        };
        let request = ListRetainedLogsRequest {
            service_id: web.clone(),
            limit: 2,
            ..Default::default()
        };
        let response = |logs| ListRetainedLogsResponse {
            logs,
            truncated: false,
        };
        let mut found = Found::default();
        found.add(
            "a",
            &request,
            response(vec![log(3, &web, "a"), log(1, &web, "a")]),
        );
        assert!(!found.truncated);
        let logs = vec![log(9, &db, "b"), log(8, &web, "a"), log(2, &web, "b")];
        found.add("b", &request, response(logs));
        let times: Vec<u64> = found.tasks.iter().map(|(at, _)| at.as_secs()).collect();
        assert_eq!((times, found.truncated), (vec![3, 2], true));
    }

    #[test]
    fn only_a_reference_with_an_id_is_searched_for() {
        let prefix = |reference: &str| request_for_task(reference).map(|it| it.task_prefix);
        assert_eq!(prefix("web.1.ljtaig2nvh8v").unwrap(), "ljtaig2nvh8v");
        for reference in ["", "web.1", "shop_frontend"] {
            assert_eq!(prefix(reference), None);
        }
    }

    #[test]
    fn the_nodes_that_are_down_are_reported_in_one_line() {
        let mut targets = Searchable::default();
        assert_eq!(targets.omission(), None);
        for (name, text) in [("h2", "node h2 is"), ("h3", "node h2 and 1 more are")] {
            targets.down.push(name.to_owned());
            assert!(targets.omission().unwrap().contains(text));
        }
    }
}
