//! `swarm rebalance`

use swarm_proto::v1::{RebalanceRequest, RebalanceResponse, Task};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::node::wait_until_gone;
use crate::output;
use crate::output::list::table;

/// Move tasks to nodes that have less to do
#[derive(clap::Args, Debug)]
pub struct Rebalance {
    /// Only show what would be moved
    #[arg(long)]
    dry_run: bool,
    /// Move at most so many tasks
    #[arg(long, default_value_t = 10)]
    budget: u32,
    /// Exit immediately instead of waiting for the tasks to be replaced
    #[arg(short, long)]
    detach: bool,
}

/// Prints the moves, and waits for them.
pub async fn run(flags: Rebalance, daemon: &Daemon) -> Result {
    let request = RebalanceRequest {
        budget: flags.budget,
        dry_run: flags.dry_run,
    };
    let RebalanceResponse { moves, skipped } =
        daemon.control().rebalance(request).await?.into_inner();
    for one in skipped {
        output::line(&format!("Skipping {}: {}", one.service, one.reason))?;
    }
    if moves.is_empty() {
        return output::line(
            "Nothing to move. Services that write to their node, are not at rest, or would stop serving are left alone.",
        );
    }
    let rows = moves.iter().map(|one| {
        [&one.task, &one.from, &one.to, &one.reason]
            .map(String::clone)
            .to_vec()
    });
    let head = ["TASK", "FROM", "TO", "REASON"].map(str::to_owned).to_vec();
    output::print(&table([head].into_iter().chain(rows).collect()))?;
    if flags.dry_run || flags.detach {
        return Ok(());
    }
    wait_until_gone(daemon, |task: &Task| {
        task.moving && moves.iter().any(|one| one.task_id == task.id)
    })
    .await?;
    output::line("Rebalanced.")
}
