//! `swarm node drain`

use std::time::{Duration, Instant};

use swarm_proto::names::{is_attachment, task_short_name};
use swarm_proto::task_model::fills_slot;
use swarm_proto::task_state::is_terminal;
use swarm_proto::v1::{ListTasksRequest, Node, NodeAvailability, NodeSpec, Task, VolumeScope};

use super::departures::{Drained, wait_until_gone};
use super::{change, get};
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::judge::{self, Judge, Slots};
use crate::output::human::{parse_duration, show_duration};
use crate::volume::{inventory, moves};
use crate::{output, retry};

/// Move tasks off a node one at a time, and stop scheduling new tasks on it
#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("waiting").multiple(true))]
pub struct Drain {
    /// Wait until all tasks have left the node and their replacements are running; fail if
    /// only tasks that their volumes hold are left
    #[arg(short, long, group = "waiting")]
    wait: bool,
    /// Exit immediately; --detach=false is the same as --wait
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", group = "waiting")]
    detach: Option<bool>,
    /// Move the volumes that tie tasks to the node, so that those tasks leave too; implies --wait
    #[arg(long, group = "waiting")]
    move_volumes: bool,
    /// Maximum time to wait before failing; the drain continues (ns|us|ms|s|m|h)
    #[arg(long, value_parser = parse_duration, requires = "waiting")]
    timeout: Option<Duration>,
    /// Stop all tasks at once, even those that cannot run elsewhere (same as
    /// `swarm node update --availability drain`)
    #[arg(short, long)]
    force: bool,
    /// Node name or ID
    node: String,
}

/// Starts the drain and, if requested, waits until the node is empty.
pub async fn run(flags: Drain, daemon: &Daemon) -> Result {
    let needs_wait = flags.wait || flags.move_volumes || flags.timeout.is_some();
    if needs_wait && flags.detach == Some(true) {
        return Err("--detach conflicts with --wait, --move-volumes and --timeout: omit it".into());
    }
    let node = get(daemon, &flags.node).await?;
    if flags.move_volumes {
        daemon.check_level().await?;
    }
    let own = daemon
        .tasks(ListTasksRequest {
            nodes: vec![node.id.clone()],
            ..Default::default()
        })
        .await?;
    let past: Vec<&String> = own
        .iter()
        .filter(|task| is_terminal(task.state()))
        .map(|task| &task.id)
        .collect();
    change(daemon, &node.id, |old| {
        Ok(Some(NodeSpec {
            availability: NodeAvailability::Drain.into(),
            rolling_drain: !flags.force,
            ..old.clone()
        }))
    })
    .await?;
    if needs_wait || flags.detach == Some(false) {
        let leaves = |task: &Task| {
            task.node_id == node.id && !is_attachment(task) && !past.contains(&&task.id)
        };
        let (limit, began) = (flags.timeout.unwrap_or(Duration::MAX), Instant::now());
        let wait = async {
            if flags.move_volumes {
                moves::until_interrupted(evacuate(daemon, &node, leaves), "NAME").await
            } else {
                let advice = vec![format!(
                    "Run `swarm node drain --move-volumes {}` to move these tasks with their volumes.",
                    flags.node
                )];
                let drained = Drained {
                    node_id: &node.id,
                    advice,
                };
                wait_until_gone(daemon, leaves, Some(&drained)).await
            }
        };
        let waited = tokio::time::timeout(limit, wait).await;
        let slots = waited.map_err(|_| {
            format!(
                "{} still has tasks after {}, and the drain continues in the background: use --force to stop the remaining tasks",
                flags.node,
                show_duration(limit)
            )
        })??;
        let (judge, slots) = (Judge::of_restart(daemon), judge::slots(&slots));
        let running = judge.wait(
            &slots,
            "the node is drained",
            limit.saturating_sub(began.elapsed()),
            true,
        );
        if flags.move_volumes {
            moves::until_interrupted(running, "NAME").await?
        } else {
            running.await?
        }
    } else if !flags.force {
        warn_of_bound_tasks(daemon, &node, &own).await;
    }
    output::line(&flags.node)
}

/// Names the tasks that stay because of their data. The drain has begun, so an error fails nothing.
async fn warn_of_bound_tasks(daemon: &Daemon, node: &Node, tasks: &[Task]) {
    let records = inventory::volumes(daemon, inventory::on_node(&node.id)).await;
    let (mut records, host) = (records.unwrap_or_default(), node.hostname());
    records.retain(|it| it.scope() == VolumeScope::Local);
    for task in tasks
        .iter()
        .filter(|it| fills_slot(it) && it.slot > 0 && !it.is_one_off())
    {
        let holders = records.iter().filter(|it| task.is_held_by(it, node));
        let Some(volume) = holders.max_by_key(|it| it.is_directory()) else {
            continue;
        };
        let (kind, advice) = if volume.is_directory() {
            ("the bind mount", volume.release_advice())
        } else {
            (
                "volume",
                format!("`swarm node drain --move-volumes {host}` moves both"),
            )
        };
        output::warn(&format!(
            "{} keeps running because {kind} {} is on {host}: {advice}",
            task_short_name(task),
            volume.name()
        ));
    }
}

/// Moves the node's volumes and waits for its tasks to leave. Fails if a volume cannot move.
async fn evacuate(daemon: &Daemon, node: &Node, leaves: impl Fn(&Task) -> bool) -> Result<Slots> {
    let mut advice = Vec::new();
    let (moved, skipped) = moves::evacuate(daemon, &node.id).await?;
    if !skipped.is_empty() {
        advice.push(format!("some volumes cannot leave {}:", node.hostname()));
        advice.extend(skipped.iter().map(|reason| format!("  {reason}")));
    }
    let drained = Drained {
        node_id: &node.id,
        advice,
    };
    let replaced =
        retry::across_failover(async || wait_until_gone(daemon, &leaves, Some(&drained)).await)
            .await?;
    if skipped.is_empty() {
        Ok(&moved | &replaced)
    } else {
        Err(Failure::Lines(drained.advice))
    }
}
