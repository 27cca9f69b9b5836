//! Situations in which a node or the path to it has one fault.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use super::{DATABASE, IDLE, cluster, create, expect};
use crate::support::Commands as _;

/// Makes h3 drop the incoming packets that match an nftables rule; "" removes the rule.
fn drop_at_h3(cluster: &Cluster, rule: &str) -> Result<()> {
    let verdict = if rule.is_empty() { "accept" } else { "drop" };
    let chain = "add table inet wall; add chain inet wall in { type filter hook prerouting priority -500; }; flush chain inet wall in";
    let script = format!("nft '{chain}; add rule inet wall in {rule} {verdict}'");
    cluster.host_sh("h3", &script).map(drop)
}

#[test]
fn each_fault_of_a_node_is_one_finding() -> Result<()> {
    let mut cluster = cluster(3, 3)?;
    cluster.cli("h1", "network create --driver overlay --opt encrypted back")?;
    create(
        &cluster,
        "web",
        &format!("--mode global --network back {IDLE}"),
    )?;
    // The task stays in its slot through the reboot, however long that takes.
    let flags = "--on-silence keep --restart-delay 1s";
    create(&cluster, "db", &format!("{DATABASE} {flags} {IDLE}"))?;
    cluster.wait_running("h1", "web", 3)?;
    expect(
        &cluster,
        "three managers with an encrypted network and a volume",
        &[],
        &[("db", ""), ("back", ""), ("volume data", "")],
    )?;

    drop_at_h3(&cluster, "udp dport 4790")?;
    let status = expect(
        &cluster,
        "UDP port 4790 is closed on one node",
        &["error path-broken node h3"],
        &[
            ("h3", "path-broken"),
            ("back", "path-broken"),
            ("web", "path-broken"),
            ("h2", ""),
        ],
    )?;
    ensure!(status.contains("UDP port 4790"), "{status}");
    drop_at_h3(&cluster, "meta l4proto udp ip length gt 1340")?;
    expect(
        &cluster,
        "one node is behind a narrow link",
        &["note mtu-lowered node h3"],
        &[("web", "")],
    )?;
    drop_at_h3(&cluster, "")?;
    cluster.cli("h1", "service rm web")?;

    cluster.power_off("h2")?;
    cluster.power_on("h2")?;
    expect(
        &cluster,
        "a power cut has restarted a node",
        &["warning node-restarted node h2"],
        &[("db", "node-restarted")],
    )?;
    cluster.wait_running("h1", "db", 1)?;

    cluster.power_off("h2")?;
    expect(
        &cluster,
        "the node of the database is down",
        &["error node-down node h2"],
        &[("db", "node-down"), ("h2", "node-down")],
    )?;
    cluster.wait_script("h1", "swarm service ls | grep 'db.* 0/1 .*node-down'")?;

    cluster.power_off("h3")?;
    expect(
        &cluster,
        "two of three managers are off",
        &["error quorum-lost managers"],
        &[("db", "quorum-lost")],
    )?;
    for line in ["status", "why db", "service ls"] {
        // Retry, because a busy test machine may take long to start the program.
        wait_until(
            WAIT_TIMEOUT,
            &format!("{line} answers in two seconds"),
            || {
                let begin = Instant::now();
                let (_, output) = cluster.try_cli_merged("h1", line)?;
                ensure!(
                    output.contains("may be stale") && output.contains("db"),
                    "{output}"
                );
                Ok((begin.elapsed() < Duration::from_secs(2)).then_some(()))
            },
        )?;
    }
    let (code, error) = cluster.try_cli("h1", "service inspect db")?;
    ensure!(
        code != Some(0) && error.contains("does not have a leader") && !error.contains('{'),
        "{error}"
    );
    Ok(())
}

#[test]
fn a_worker_that_joins_again_is_one_finding() -> Result<()> {
    let cluster = cluster(2, 1)?;
    create(&cluster, "db", &format!("{DATABASE} {IDLE}"))?;
    cluster.wait_running("h1", "db", 1)?;
    cluster.wait_output("h1", "volume ls --all-nodes", "data")?;

    cluster.cli("h2", "leave")?;
    let status = expect(
        &cluster,
        "the worker with the database has left",
        &["error node-down node h2"],
        &[("db", "node-down")],
    )?;
    ensure!(status.contains("join the host again"), "{status}");

    let token = cluster.cli("h1", "join-token -q worker")?;
    let (token, manager) = (token.trim(), cluster.addr("h1")?);
    cluster.cli("h2", &format!("join --token {token} {manager}:2377"))?;
    let status = expect(
        &cluster,
        "that worker has joined again",
        &["warning node-down node h2"],
        &[("db", "")],
    )?;
    ensure!(!status.contains("--force"), "{status}");
    Ok(())
}
