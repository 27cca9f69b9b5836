//! The cluster's hosts, and the steps that both ways of upgrading take.

use std::path::Path;

use anyhow::Result;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

pub const MANAGERS: [&str; 3] = ["h1", "h2", "h3"];
pub const WORKER: &str = "h4";
/// A snapshot interval in log entries that prevents snapshots.
pub const NEVER: u64 = 1_000_000;

/// Gives the nodes time to restart on a busy machine.
pub fn extend_heartbeat(cluster: &Cluster) -> Result<()> {
    let update = ["cluster", "update", "--dispatcher-heartbeat", "10s"];
    cluster.swarm("h1", &update).map(drop)
}

/// Restarts the host with the programs in `to`, and waits for the cluster.
pub fn upgrade(cluster: &mut Cluster, host: &str, to: &Path) -> Result<()> {
    cluster.upgrade(host, to)?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    println!("{host} upgraded");
    Ok(())
}
