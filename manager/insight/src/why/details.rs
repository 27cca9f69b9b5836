//! The supporting lines for an unhealthy replica: failed attempts, health checks and placement.

use std::sync::Arc;

use swarm_manager::orchestrator::view::updated_at;
use swarm_manager::scheduler::volume_affinity::{Affinity, affinity};
use swarm_proto::defaults::NO_SUITABLE_NODE;
use swarm_proto::v1::Task;

use crate::display::{self, format_duration};
use crate::replica::{ReplicaState, current, ending, exit_code, failures};
use crate::view::View;

/// Maximum number of failed attempts shown.
const ATTEMPTS_SHOWN: usize = 3;
/// Maximum number of lines about nodes in a placement explanation.
pub(super) const NODES_SHOWN: usize = 12;

/// Returns the detail lines for an unhealthy replica: why nodes are ineligible, or its failed
/// health checks and attempts. Also returns the node and task IDs of a log that may show the cause.
pub(super) fn details(
    view: &View<'_>,
    tasks: &[&Arc<Task>],
    replica_state: &ReplicaState,
) -> (Vec<String>, Option<(String, String)>) {
    if replica_state.healthy {
        return Default::default();
    }
    let task = current(tasks);
    if let Some(task) = task.filter(|_| replica_state.code == NO_SUITABLE_NODE) {
        // If the task's volumes leave it no choice of nodes, its message says all there is to say.
        return match affinity(view.state, task) {
            Affinity::Node(_) | Affinity::Waits(_) => Default::default(),
            Affinity::Free | Affinity::Shared(_) => (nodes(view, task), None),
        };
    }
    let mut lines = Vec::new();
    let results = task.and_then(|task| Some(&task.status.as_ref()?.health_results));
    let checks = results.into_iter().flatten().rev().take(ATTEMPTS_SHOWN);
    lines.extend(checks.map(|check| {
        let output = check.output.lines().rfind(|line| !line.trim().is_empty());
        format!(
            "health check exited with code {}: {}",
            check.exit_code,
            display::output_line(output.unwrap_or("no output"))
        )
    }));
    let failed = failures(tasks);
    lines.extend(failed.iter().take(ATTEMPTS_SHOWN).map(|task| {
        let ago = format_duration(view.now.saturating_sub(updated_at(task)));
        let on = match task.node_id.as_str() {
            "" => String::new(),
            node => format!(" on {}", view.state.hostname_of(node)),
        };
        format!("{ago} ago{on}: {}", ending(task).1)
    }));
    // Use the log of a task whose container exited with an error, as it may show the cause.
    let ran = failed.iter().find(|task| exit_code(task).is_some());
    let log_source = ran.map(|task| (task.node_id.clone(), task.id.clone()));
    (lines, log_source)
}

/// Lists why each node cannot run `task`, grouping nodes with the same reason.
pub(super) fn nodes(view: &View<'_>, task: &Task) -> Vec<String> {
    let mut by_reason: Vec<(String, Vec<String>)> = Vec::new();
    let mut obstacles = view.scheduler().obstacles(task);
    obstacles.sort_by_key(|(node, _)| node.hostname());
    for (node, reason) in obstacles {
        let reason = reason.unwrap_or_else(|| "eligible".to_owned());
        let host = node.hostname().to_owned();
        match by_reason.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, hosts)) => hosts.push(host),
            None => by_reason.push((reason, vec![host])),
        }
    }
    let more = by_reason.len().saturating_sub(NODES_SHOWN);
    let mut lines: Vec<String> = by_reason
        .iter()
        .take(NODES_SHOWN)
        .map(|(reason, hosts)| format!("{}: {reason}", display::short_list(hosts, 4)))
        .collect();
    if more > 0 {
        lines.push(format!("and {more} more reasons"));
    }
    lines
}
