//! Managers that are far apart: writes, `swarm status` and failover.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use swarm_lab::{Link, wait_until};
use swarm_tests::cluster::{Cluster, busybox};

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
    // The hosts share this machine's disk, which may be nearly full.
    let is_harmless =
        |finding: &Value| finding["Severity"] == "note" || finding["Code"] == "disk-full";
    let findings = status["Findings"].as_array();
    ensure!(
        findings.is_some_and(|all| all.iter().all(is_harmless)),
        "{status}"
    );
    let text = cluster.cli(follower, "status")?;
    ensure!(text.contains("a write takes at least"), "{text}");

    cluster.kill(&leader)?;
    cluster.cli(follower, "network create -d overlay after")?;
    Ok(())
}

#[test]
fn bulk_data_on_the_leaders_slow_link_causes_no_election() -> Result<()> {
    let cluster = Cluster::up(3, 3)?;
    let leader = cluster.leader("h1")?;
    let follower = if leader == "h1" { "h2" } else { "h1" };
    let (constraint, image) = (format!("--constraint=node.hostname=={follower}"), busybox());
    let args = [constraint.as_str(), &image, "sleep", "1000000"];
    cluster.service(&leader, "box", 1, &args)?;
    let changes =
        || -> Result<usize> { Ok(cluster.log(follower)?.matches("raft leadership").count()) };
    let before = changes()?;
    // A short link, whose lease is a LAN's when the transfer starts, then a long one with 1% loss.
    for (millis, loss, bytes) in [(0, 0, 12_000_000), (150, 100, 1_000_000)] {
        let link = Link {
            mbit: Some(20),
            ..Link::delayed(millis)
        };
        cluster.set_link(&leader, link)?;
        cluster.cli(&leader, &format!("network create -d overlay at-{millis}"))?;
        if loss > 0 {
            cluster.lose(&leader, loss)?;
        }
        let script = format!("head -c {bytes} /dev/urandom | swarm exec -i box.1 wc -c");
        let count = cluster.script(&leader, &script)?;
        ensure!(count == bytes.to_string(), "{count}");
        cluster.cli(follower, &format!("network rm at-{millis}"))?;
        ensure!(changes()? == before, "an election at {millis} ms");
    }
    Ok(())
}
