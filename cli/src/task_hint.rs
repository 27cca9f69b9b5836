//! Builds the "run this on node …" hint for `exec` and `logs`, which reach only local tasks.

use std::collections::BTreeSet;

use swarm_proto::v1::{Filters, GetNodeRequest, ListTasksRequest, Task, TaskState};
use tonic::{Code, Status};

use crate::daemon::Daemon;
use crate::failure::Failure;

/// Maximum number of tasks fetched to build the hint.
const TASKS_MAX: u32 = 100;

/// Appends a hint about where the task runs to an error from the daemon.
pub async fn add_to_error(status: Status, reference: &str, daemon: &Daemon) -> Failure {
    if status.code() == Code::FailedPrecondition {
        // The task has stopped on this node, but its replacement may run on another node.
        let Some(hint) = if_remote(reference, daemon).await else {
            return status.into();
        };
        let message = status.message();
        return Status::new(status.code(), format!("{message} ({hint})")).into();
    }
    if status.code() != Code::NotFound {
        return status.into();
    }
    let hint = match find(reference, daemon).await {
        // The lookup failed, e.g. because this node is a worker and has no cluster state.
        Err(_) => "`swarm service ps SERVICE` on a manager shows the node of each task".to_owned(),
        Ok(tasks) if tasks.is_empty() => {
            "`swarm service ps SERVICE` shows the tasks of a service".to_owned()
        }
        Ok(tasks) => {
            let there = nodes_of(tasks, daemon).await;
            there.unwrap_or_else(|| "the task is not assigned to a node yet".to_owned())
        }
    };
    let message = status.message();
    Status::new(status.code(), format!("{message} ({hint})")).into()
}

/// Returns the "run this on node …" hint if the task runs on another node. Returns `None`
/// otherwise, or if the cluster state is unavailable.
pub async fn if_remote(reference: &str, daemon: &Daemon) -> Option<String> {
    let own = daemon.info().await.ok()?.node_id;
    let mut tasks = find(reference, daemon).await.ok()?;
    tasks.retain(|task| task.state() == TaskState::Running);
    match tasks.iter().any(|task| task.node_id == own) {
        true => None,
        false => nodes_of(tasks, daemon).await,
    }
}

async fn nodes_of(tasks: Vec<Task>, daemon: &Daemon) -> Option<String> {
    let nodes: BTreeSet<String> = tasks.into_iter().map(|task| task.node_id).collect();
    let mut names = Vec::new();
    for node in nodes.into_iter().filter(|node| !node.is_empty()) {
        names.push(hostname(&node, daemon).await.unwrap_or(node));
    }
    (!names.is_empty()).then(|| format!("run this on node {}", names.join(" or ")))
}

/// Finds the tasks that `reference` may refer to, by name or else by ID.
async fn find(reference: &str, daemon: &Daemon) -> Result<Vec<Task>, Status> {
    let reference = reference.to_owned();
    let by_name = Filters {
        names: vec![reference.clone()],
        ..Filters::default()
    };
    let by_id = Filters {
        ids: vec![reference.clone()],
        ..Filters::default()
    };
    for filters in [by_name, by_id] {
        let request = ListTasksRequest {
            filters: Some(filters),
            page_size: TASKS_MAX,
            ..ListTasksRequest::default()
        };
        let mut tasks = daemon
            .control()
            .list_tasks(request)
            .await?
            .into_inner()
            .tasks;
        // The name filter matches prefixes, but "web.1" must not match "web.10".
        tasks.retain(|task| refers_to(&reference, &swarm_proto::names::task_name(task), &task.id));
        if !tasks.is_empty() {
            return Ok(tasks);
        }
    }
    Ok(Vec::new())
}

fn refers_to(reference: &str, name: &str, id: &str) -> bool {
    let whole = |rest: &str| rest.is_empty() || rest.starts_with('.');
    id.starts_with(reference) || name.strip_prefix(reference).is_some_and(whole)
}

async fn hostname(node: &str, daemon: &Daemon) -> Option<String> {
    let request = GetNodeRequest {
        r#ref: node.to_owned(),
    };
    let node = daemon.control().get_node(request).await.ok()?.into_inner();
    Some(node.description?.hostname).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::refers_to;

    #[test]
    fn names_match_up_to_a_dot_and_ids_by_prefix() {
        let refers_to = |reference| refers_to(reference, "web.10.x7abc", "x7abc");
        for reference in ["web", "web.10", "web.10.x7abc", "x7", "x7abc"] {
            assert!(refers_to(reference), "{reference}");
        }
        for reference in ["we", "web.1", "7abc"] {
            assert!(!refers_to(reference), "{reference}");
        }
    }
}
