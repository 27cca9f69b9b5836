//! `swarm node drain`

use std::time::Duration;

use swarm_proto::names::{is_attachment, task_short_name};
use swarm_proto::task_state::{self, is_terminal};
use swarm_proto::v1::{
    ListTasksRequest, NodeAvailability, NodeSpec, NodeState, ObjectKind, Task, TaskState,
};

use super::{change, get};
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;
use crate::output::human::{parse_duration, show_duration};

/// Move tasks off a node one at a time, and stop scheduling new tasks on it
#[derive(clap::Args, Debug)]
pub struct Drain {
    /// Wait until all tasks have left the node and their replacements are running
    #[arg(short, long)]
    wait: bool,
    /// Maximum time to wait before failing; the drain continues (ns|us|ms|s|m|h)
    #[arg(long, value_parser = parse_duration, requires = "wait")]
    timeout: Option<Duration>,
    /// Stop all tasks at once, even those that cannot run elsewhere (same as
    /// `swarm node update --availability drain`)
    #[arg(short, long)]
    force: bool,
    /// Node name or ID
    node: String,
}

pub async fn run(flags: Drain, daemon: &Daemon) -> Result {
    let node = get(daemon, &flags.node).await?;
    let own = daemon
        .tasks(ListTasksRequest {
            nodes: vec![node.id.clone()],
            ..Default::default()
        })
        .await?;
    let past: Vec<String> = own
        .into_iter()
        .filter(|task| is_terminal(task.state()))
        .map(|task| task.id)
        .collect();
    change(daemon, &node.id, |old| {
        Ok(Some(NodeSpec {
            availability: NodeAvailability::Drain.into(),
            rolling_drain: !flags.force,
            ..old.clone()
        }))
    })
    .await?;
    if flags.wait {
        let leaves = |task: &Task| {
            task.node_id == node.id && !is_attachment(task) && !past.contains(&task.id)
        };
        let limit = flags.timeout.unwrap_or(Duration::MAX);
        let waited = tokio::time::timeout(limit, wait_until_gone(daemon, leaves)).await;
        waited.map_err(|_| {
            format!(
                "{} still has tasks after {}, and the drain continues in the background: use --force to stop the remaining tasks",
                flags.node,
                show_duration(limit)
            )
        })??;
    }
    output::line(&flags.node)
}

/// Waits until the tasks for which `leaves` returns true have stopped and their replacements are
/// running. Prints the progress of each task.
pub async fn wait_until_gone(daemon: &Daemon, leaves: impl Fn(&Task) -> bool) -> Result {
    let check = async || {
        let (tasks, nodes) = (
            daemon.tasks(Default::default()).await?,
            daemon.nodes(Default::default()).await?,
        );
        let is_down = |id: &str| {
            nodes.iter().any(|node| {
                node.id == id
                    && node
                        .status
                        .iter()
                        .any(|status| status.state() == NodeState::Down)
            })
        };
        let lines = tasks.iter().filter(|task| leaves(task)).filter_map(|old| {
            let same_slot = |new: &&Task| {
                new.id != old.id
                    && old.slot > 0
                    && (&new.service_id, new.slot) == (&old.service_id, old.slot)
            };
            let new = tasks.iter().filter(same_slot).find(|new| is_wanted(new));
            let is_gone = is_terminal(old.state()) || (!is_wanted(old) && is_down(&old.node_id));
            Some(format!(
                "{}: {}",
                task_short_name(old),
                waits_for(old, is_gone, new)?
            ))
        });
        Ok(lines.collect())
    };
    daemon
        .follow(&[ObjectKind::Task, ObjectKind::Node], false, check)
        .await
}

fn is_wanted(task: &Task) -> bool {
    task.desired_state() <= TaskState::Running && !is_terminal(task.state())
}

fn waits_for(old: &Task, is_gone: bool, new: Option<&Task>) -> Option<String> {
    let coming = new
        .and_then(|new| new.status.as_ref())
        .filter(|status| status.state() < TaskState::Running || !status.healthy);
    match coming {
        Some(status) if !status.err.is_empty() && is_wanted(old) => Some(format!(
            "keeps running because its replacement cannot start: {} (`node drain --force` stops it and keeps its volumes)",
            status.err
        )),
        Some(status) if !status.err.is_empty() => {
            Some(format!("its replacement cannot start: {}", status.err))
        }
        Some(status) if status.state() < TaskState::Assigned => Some(format!(
            "its replacement is {}",
            task_state::name(status.state())
        )),
        Some(_) => Some("its replacement is starting".to_owned()),
        None if is_gone => None,
        None if is_wanted(old) && new.is_none() => {
            Some("waiting to be moved; if this persists, run `swarm why`".to_owned())
        }
        None => Some("stopping".to_owned()),
    }
}
