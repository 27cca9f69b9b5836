//! `swarm rebalance`

use std::time::Duration;

use serde_json::{Value, json};
use swarm_proto::v1::{RebalanceRequest, RebalanceResponse, Task};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::judge::{self, Judge};
use crate::node::wait_until_gone;
use crate::output::list::table;
use crate::output::{self, DryRunFormat};

/// Move tasks to less loaded nodes
#[derive(clap::Args, Debug)]
pub struct Rebalance {
    /// Show the planned moves without making them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: DryRunFormat,
    /// Maximum number of tasks to move
    #[arg(long, default_value_t = 10)]
    budget: u32,
    /// Exit immediately instead of waiting for the tasks to be replaced
    #[arg(short, long)]
    detach: bool,
}

/// Starts a rebalance, prints the moves and, unless detached, waits for them to complete.
pub async fn run(flags: Rebalance, daemon: &Daemon) -> Result {
    let request = RebalanceRequest {
        budget: flags.budget,
        dry_run: flags.dry_run,
    };
    let RebalanceResponse { moves, skipped } =
        daemon.control().rebalance(request).await?.into_inner();
    if flags.format.is_json(flags.dry_run) {
        let moves: Value = moves.iter()
            .map(|one| json!({"Task": one.task, "From": one.from, "To": one.to, "Reason": one.reason}))
            .collect();
        let skipped: Value = skipped
            .iter()
            .map(|one| json!({"Service": one.service, "Reason": one.reason}))
            .collect();
        return output::json(&json!({"Moves": moves, "Skipped": skipped}));
    }
    for one in skipped {
        output::line(&format!("Skipping {}: {}", one.service, one.reason))?;
    }
    if moves.is_empty() {
        return output::line(
            "Nothing to move. Services are skipped if they store data on their node, have not converged, or would become unavailable.",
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
    let leaves = |task: &Task| task.moving && moves.iter().any(|one| one.task_id == task.id);
    let replaced = judge::slots(&wait_until_gone(daemon, leaves, None).await?);
    Judge::of_restart(daemon)
        .wait(&replaced, "the tasks have moved", Duration::MAX, true)
        .await?;
    output::line("Rebalance complete.")
}
