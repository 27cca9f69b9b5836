//! Draining, rebalancing, silence and load, with real containers.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use super::{Served, refused, sh, soon};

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
    let served = Served::start(
        &cluster,
        &["h1"],
        "--health-cmd 'cat /proc/net/tcp | grep -q :0050' --health-interval 200ms --health-retries 50",
    )?;
    ensure!(count_on(&cluster, "web", "h2")? == 1);
    sh(&cluster, "h1", "swarm node drain --wait --timeout 60s h2")?;
    ensure!(count_on(&cluster, "web", "h1")? == 1);
    sh(
        &cluster,
        "h1",
        "swarm service scale web=4; swarm node update --availability active h2; swarm rebalance --dry-run | grep 'h1 *h2'",
    )?;
    ensure!(count_on(&cluster, "web", "h2")? == 0);
    sh(&cluster, "h1", "timeout 60 swarm rebalance --budget 1")?;
    ensure!(count_on(&cluster, "web", "h2")? == 1);
    sh(
        &cluster,
        "h1",
        "swarm cluster update --rebalance-per-hour 3600",
    )?;
    soon(&cluster, "h2", "[ $(swarm ps -q | wc -l) = 2 ]")?;
    // The client has no other place.
    refused(
        &cluster,
        "h1",
        "swarm node drain --wait --timeout 5s h1",
        "client.1: stays because its replacement cannot start",
    )?;
    served.no_request_failed(&cluster)
}

#[test]
fn each_service_says_what_becomes_of_it_on_a_silent_node() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    sh(&cluster, "h1", "swarm node update --availability pause h1")?;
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
    // Docker's client knows nothing of it, and takes nothing away.
    sh(
        &cluster,
        "h1",
        "swarm node update --availability active h1; docker service update -d --label-add a=b kept",
    )?;
    let kept = cluster.tasks("h1", "kept")?;
    cluster.cut("h1", "h2")?;
    soon(&cluster, "h1", "swarm ps | grep plain")?;
    sh(&cluster, "h1", "swarm why late | grep 'replaced in'")?;
    soon(&cluster, "h1", "swarm ps | grep late; swarm ps | grep once")?;
    let there = sh(&cluster, "h2", "swarm ps")?;
    ensure!(there.contains("late") && !there.contains("once"), "{there}");
    cluster.heal()?;
    soon(&cluster, "h2", "[ $(swarm ps -q | wc -l) = 1 ]")?;
    ensure!(cluster.tasks("h1", "kept")? == kept);
    Ok(())
}

#[test]
fn replicas_follow_requests_processors_and_memory() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    sh(&cluster, "h1", "create='swarm service create -d --replicas 1..2 --scale-down-delay 1s --stop-grace-period 0s --name'
        $create web --scale-requests 5 -p 8080:80 nginx
        swarm service inspect --pretty web | grep '5 requests/s per task'
        $create busy --limit-cpu 0.05 --scale-cpu 0.02 busybox sh -c 'while :; do :; done'
        echo 'services: {large: {image: busybox, command: [sh, -c, dd if=/dev/zero bs=30M | sleep 1000],
            deploy: {on_silence: keep, autoscale: {max: 2, memory: 10m}}}}' >/etc/swarm/c.yml
        swarm stack deploy -d -c /etc/swarm/c.yml s
        $create idle busybox sleep 1000")?;
    soon(&cluster, "h1", "curl -sf 172.30.99.1:8080")?;
    // All on one connection.
    let mut caller = cluster
        .command("h1", "curl")?
        .args(["-s", "--rate", "30/s", "172.30.99.1:8080/?[1-9999]"])
        .stdout(std::process::Stdio::null())
        .spawn()?;
    let grown = ["web", "busy", "s_large"].map(|name| cluster.wait_running("h1", name, 2));
    caller.kill()?;
    caller.wait()?;
    grown.into_iter().try_for_each(|grown| grown.map(drop))?;
    sh(
        &cluster,
        "h1",
        "swarm stack deploy -d -c /etc/swarm/c.yml s; swarm service ls | grep 's_large.*2/2'; swarm service inspect s_large | grep keep",
    )?;
    cluster.wait_running("h1", "web", 1)?;
    ensure!(cluster.tasks("h1", "idle")?.len() == 1);
    refused(
        &cluster,
        "h1",
        "swarm service update --replicas 5..2 web",
        "invalid replicas 5..2",
    )
}

#[test]
fn a_task_that_cannot_leave_runs_on_and_all_say_so() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    sh(
        &cluster,
        "h1",
        "swarm service create -q --name db --mount source=data,target=/data nginx",
    )?;
    super::refused(
        &cluster,
        "h1",
        "swarm node drain --wait --timeout 3s h1",
        "db.1: stays because its replacement cannot start",
    )?;
    sh(&cluster, "h1", "swarm status | grep 'db: 1 of 1 running'").map(drop)
}
