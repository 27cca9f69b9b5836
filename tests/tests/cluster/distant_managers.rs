//! Managers that are far apart: writes, `swarm status` and failover.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use swarm_tests::cluster::Cluster;
use swarm_tests::lab::{Link, wait_until};

use crate::support::Commands as _;

const HOSTS: [&str; 3] = ["h1", "h2", "h3"];

#[test]
fn managers_300_ms_apart_keep_their_leader_and_replace_a_dead_one() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    let leader = cluster.leader("h1")?;
    let follower = if leader == "h1" { "h2" } else { "h1" };
    for host in HOSTS {
        cluster.set_link(host, Link::delayed(150))?;
    }
    for host in HOSTS {
        cluster.cli(host, &format!("network create -d overlay on-{host}"))?;
        cluster.cli(&leader, &format!("network rm on-{host}"))?;
    }
    cluster.cli_fails(&leader, "network rm on-h1", "on-h1")?;

    let status = wait_until(Duration::from_secs(30), "the round trips", || {
        let status: Value = serde_json::from_str(&cluster.cli(follower, "status --format json")?)?;
        Ok((status["QuorumRoundTripMillis"].as_f64() >= Some(290.0)).then_some(status))
    })?;
    ensure!(status["Leader"] == leader.as_str(), "{status}");
    ensure!(status["Healthy"] == true, "{status}");
    let text = cluster.cli(follower, "status")?;
    ensure!(text.contains("a write takes at least"), "{text}");

    cluster.kill(&leader)?;
    cluster.cli(follower, "network create -d overlay after")?;
    Ok(())
}
