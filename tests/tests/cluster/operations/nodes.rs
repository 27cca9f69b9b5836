//! Draining, rebalancing, unreachable nodes and autoscaling, with real containers.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use super::Workload;
use crate::support::Commands as _;

fn count_on(cluster: &Cluster, service: &str, host: &str) -> Result<usize> {
    Ok(cluster
        .tasks("h1", service)?
        .iter()
        .filter(|task| task.node == host && task.state == "Running")
        .count())
}

#[test]
fn a_node_is_drained_and_filled_again_and_no_request_fails() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let workload = Workload::start(
        &cluster,
        &["h1"],
        "--health-cmd 'cat /proc/net/tcp | grep -q :0050' --health-interval 200ms --health-retries 50",
    )?;
    ensure!(count_on(&cluster, "web", "h2")? == 1);
    cluster.script("h1", "swarm node drain --wait --timeout 60s h2")?;
    ensure!(count_on(&cluster, "web", "h1")? == 1);
    cluster.script("h1",
        "swarm service scale web=4; swarm node update --availability active h2; swarm rebalance --dry-run | grep 'h1 *h2'",
    )?;
    ensure!(count_on(&cluster, "web", "h2")? == 0);
    cluster.script("h1", "timeout 60 swarm rebalance --budget 1")?;
    ensure!(count_on(&cluster, "web", "h2")? == 1);
    cluster.script("h1", "swarm cluster update --rebalance-per-hour 3600")?;
    cluster.wait_script("h2", "[ $(swarm ps -q | wc -l) = 2 ]")?;
    // The client's constraint allows no other node.
    cluster.script_fails(
        "h1",
        "swarm node drain --wait --timeout 5s h1",
        "client.1: keeps running because its replacement cannot start",
    )?;
    workload.ensure_no_request_failed(&cluster)
}

#[test]
fn on_silence_policy_applies_per_service() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    cluster.script("h1", "swarm node update --availability pause h1")?;
    for (name, policy) in [
        ("kept", "keep"),
        ("late", "replace:8s"),
        ("once", "stop:5s"),
        ("plain", "replace"),
    ] {
        cluster.service(
            "h1",
            name,
            1,
            &[
                "--on-silence",
                policy,
                "--stop-grace-period",
                "1s",
                "busybox",
                "sleep",
                "1000000",
            ],
        )?;
    }
    // An update by Docker's CLI, which does not know the policy, preserves it.
    cluster.script(
        "h1",
        "swarm node update --availability active h1; docker service update -d --label-add a=b kept",
    )?;
    let kept = cluster.tasks("h1", "kept")?;
    cluster.cut("h1", "h2")?;
    cluster.wait_script("h1", "swarm ps | grep plain")?;
    cluster.script("h1", "swarm why late | grep 'replaced in'")?;
    cluster.wait_script("h1", "swarm ps | grep late; swarm ps | grep once")?;
    let there = cluster.script("h2", "swarm ps")?;
    ensure!(there.contains("late") && !there.contains("once"), "{there}");
    cluster.heal()?;
    cluster.wait_script("h2", "[ $(swarm ps -q | wc -l) = 1 ]")?;
    ensure!(cluster.tasks("h1", "kept")? == kept);
    Ok(())
}

#[test]
fn autoscaling_follows_requests_cpu_and_memory() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.script("h1", "create='swarm service create -d --replicas 1..2 --scale-down-delay 1s --stop-grace-period 0s --name'
        $create web --scale-requests 5 -p 8080:80 nginx
        swarm service inspect --pretty web | grep '5 requests/s per task'
        $create busy --limit-cpu 0.05 --scale-cpu 0.02 busybox sh -c 'while :; do :; done'
        echo 'services: {large: {image: busybox, command: [sh, -c, dd if=/dev/zero bs=30M | sleep 1000],
            deploy: {on_silence: keep, autoscale: {max: 2, memory: 10m}}}}' >/etc/swarm/c.yml
        swarm stack deploy -d -c /etc/swarm/c.yml s
        $create idle busybox sleep 1000")?;
    cluster.wait_script("h1", "curl -sf 172.30.99.1:8080")?;
    // All requests use one connection.
    let mut caller = cluster
        .command("h1", "curl")?
        .args(["-s", "--rate", "30/s", "172.30.99.1:8080/?[1-9999]"])
        .stdout(std::process::Stdio::null())
        .spawn()?;
    let grown = ["web", "busy", "s_large"].map(|name| cluster.wait_running("h1", name, 2));
    caller.kill()?;
    caller.wait()?;
    grown.into_iter().try_for_each(|grown| grown.map(drop))?;
    cluster.script("h1",
        "swarm stack deploy -d -c /etc/swarm/c.yml s; swarm service ls | grep 's_large.*2/2'; swarm service inspect s_large | grep keep",
    )?;
    cluster.wait_running("h1", "web", 1)?;
    ensure!(cluster.tasks("h1", "idle")?.len() == 1);
    cluster.script_fails(
        "h1",
        "swarm service update --replicas 5..2 web",
        "invalid replicas 5..2",
    )
}

#[test]
fn task_that_cannot_move_keeps_running_during_a_drain() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.script(
        "h1",
        "swarm service create -q --name db --mount source=data,target=/data nginx",
    )?;
    cluster.script_fails(
        "h1",
        "swarm node drain --wait --timeout 3s h1",
        "db.1: keeps running because its replacement cannot start",
    )?;
    cluster
        .script("h1", "swarm status | grep 'db: 1 of 1 running'")
        .map(drop)
}
