//! `swarm stack rollback`

use swarm_proto::v1::UndoStackRequest;

use super::plan::{as_json, show, warn_about_volumes};
use super::services_of;
use super::wait::Waiting;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::{self, DryRunFormat};

/// Revert the last deployment of a stack
#[derive(clap::Args, Debug)]
pub struct Undo {
    /// Show the planned changes without applying them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: DryRunFormat,
    #[command(flatten)]
    waiting: Waiting,
    /// Stack name
    stack: String,
}

/// Reverts the last deployment.
pub async fn run(flags: Undo, daemon: &Daemon) -> Result {
    let known = services_of(daemon, &flags.stack).await?;
    let request = UndoStackRequest {
        name: flags.stack.clone(),
        dry_run: flags.dry_run,
        timeout: flags.waiting.timeout(),
        ..UndoStackRequest::default()
    };
    let plan = daemon.control().undo_stack(request).await?.into_inner();
    if flags.format.is_json(flags.dry_run) {
        return output::json(&as_json(&plan));
    }
    show(&plan, flags.dry_run)?;
    warn_about_volumes(daemon, &plan, flags.dry_run).await;
    if flags.dry_run {
        return Ok(());
    }
    flags
        .waiting
        .wait(daemon, &flags.stack, &plan, &known)
        .await
}
