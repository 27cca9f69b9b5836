//! `swarm service rollback`

use swarm_proto::rollout::Awaited;
use swarm_proto::v1::RollbackServiceRequest;

use super::progress;
use crate::daemon::Daemon;
use crate::failure::Result;
use crate::{output, volume_warnings};

/// Revert changes to a service's configuration
#[derive(clap::Args, Debug)]
pub struct Rollback {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
    pub detach: std::primitive::bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
    /// Version to roll back to, as listed by `swarm service history` (default: the previous one)
    #[arg(long)]
    pub to: Option<u64>,
    /// Service name or ID
    pub service: String,
}

/// Restores an earlier version and, unless detached, waits until the service has converged.
pub async fn run(flags: Rollback, daemon: &Daemon) -> Result {
    if flags.to == Some(0) {
        return Err("invalid version 0: versions start at 1".to_owned().into());
    }
    let request = RollbackServiceRequest {
        r#ref: flags.service.clone(),
        version: 0,
        to: flags.to.unwrap_or(0),
    };
    let service = output::warned(daemon.control().rollback_service(request).await?);
    volume_warnings::print(daemon, vec![service.id.clone()]).await;
    output::line(&flags.service)?;
    if flags.detach {
        return Ok(());
    }
    progress::wait(
        daemon,
        &service,
        Awaited::Version,
        &flags.service,
        flags.quiet,
    )
    .await
}
