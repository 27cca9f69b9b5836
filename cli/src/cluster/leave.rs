//! `swarm leave`

use swarm_proto::v1::LeaveClusterRequest;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output;

/// Leave the swarm
#[derive(clap::Args, Debug)]
pub struct Leave {
    /// Force this node to leave the swarm, ignoring warnings
    #[arg(short, long)]
    force: bool,
}

/// Removes this node from its cluster.
pub async fn run(flags: Leave, daemon: &Daemon) -> Result {
    let request = LeaveClusterRequest { force: flags.force };
    let left = daemon.local().leave(request).await?.into_inner();
    output::line("Node left the swarm.")?;
    if !left.warning.is_empty() {
        output::warn(&left.warning);
    }
    Ok(())
}
