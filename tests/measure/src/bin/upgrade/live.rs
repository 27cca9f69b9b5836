//! The live upgrade from the previous release: node by node, while clients write.

use std::path::Path;

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_proto::level::PREVIOUS;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};
use swarm_tests::load::Writer;

use crate::hosts::{MANAGERS, NEVER, WORKER, extend_heartbeat, upgrade};

/// A snapshot interval in log entries that forces snapshots.
const OFTEN: u64 = 200;
/// More log entries than a leader keeps: 2,000 before its last snapshot.
const BEYOND_THE_LOG: u64 = 2_000 + 2 * OFTEN;

/// Upgrades all nodes. Fails if an acknowledged write is lost.
pub fn run(cluster: &mut Cluster, to: &Path) -> Result<()> {
    extend_heartbeat(cluster)?;
    let writer = Writer::start(cluster, &MANAGERS);
    writer.wait_for(10)?;
    // The worker in the middle: for a while its manager is older, then newer than it is.
    for host in ["h1", WORKER, "h2", "h3"] {
        upgrade(cluster, host, to)?;
        writer.wait_for(10)?;
        if host == "h1" {
            catch_up_by_snapshot(cluster, "h1")?;
            println!("an upgraded follower installed the snapshot of an old leader");
        } else if host == "h2" {
            catch_up_by_snapshot(cluster, "h3")?;
            println!("an old follower installed the snapshot of an upgraded leader");
            check_old_follower(cluster, "h3")?;
            check_unfinished(cluster)?;
        }
    }
    let written = writer.stop()?;
    for host in MANAGERS {
        written.check(cluster, host)?;
    }
    println!(
        "{} writes kept, the longest time without one {:.2} s",
        written.services.len(),
        written.gap.as_secs_f64(),
    );
    Ok(())
}

/// Checks that the cluster keeps its level, and refuses what the old manager would misread.
fn check_unfinished(cluster: &Cluster) -> Result<()> {
    let info = cluster.swarm("h1", &["info"])?;
    ensure!(
        info.contains(&format!("Feature Level: {PREVIOUS}\n")),
        "{info}"
    );
    let create = format!(
        "! swarm service create -d --network none {} 2>&1",
        busybox()
    );
    let refusal = cluster.host_sh("h1", &create)?;
    ensure!(refusal.contains("finish the upgrade"), "{refusal}");
    Ok(())
}

/// Stops a manager until the leader's log has moved on, so that it needs the leader's snapshot.
fn catch_up_by_snapshot(cluster: &mut Cluster, host: &str) -> Result<()> {
    let others: Vec<&str> = MANAGERS.into_iter().filter(|name| *name != host).collect();
    cluster.stop(host)?;
    // In batches: an election on a busy machine fails a write, and only its batch is repeated.
    let write = |intervals: &[u64]| {
        wait_until(WAIT_TIMEOUT, "the log has moved on", || {
            let leader = cluster.leader(others[0])?;
            let written = cluster.set_snapshot_intervals(&leader, intervals.iter().copied());
            written.map(Some)
        })
    };
    let intervals: Vec<u64> = (0..BEYOND_THE_LOG).map(|entry| OFTEN - entry % 2).collect();
    intervals.chunks(100).try_for_each(write)?;
    write(&[NEVER])?;
    cluster.start(host)?;
    wait_until(
        WAIT_TIMEOUT,
        &format!("{host} has the leader's snapshot"),
        || {
            let own = cluster.newest_snapshot(host)?;
            let is_copy =
                |other: &&str| cluster.newest_snapshot(other).is_ok_and(|name| name == own);
            Ok(others.iter().any(is_copy).then_some(()))
        },
    )?;
    cluster.wait_ready(WAIT_TIMEOUT)
}

/// Checks that a manager of the old build applies the decisions of an upgraded leader.
fn check_old_follower(cluster: &Cluster, host: &str) -> Result<()> {
    cluster.swarm("h1", &["service", "scale", "--detach", "spare=0"])?;
    cluster.wait_running(host, "spare", 0).map(drop)
}
