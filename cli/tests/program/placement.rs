//! Where tasks are placed, and the reason that is shown if they fit nowhere.

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;

use crate::cluster::{Cluster, WAIT_TIMEOUT};

#[test]
fn placement_follows_constraints_preferences_and_reservations() -> Result<()> {
    let cluster = Cluster::up(3)?;
    for (host, zone) in [("h1", "a"), ("h2", "a"), ("h3", "b")] {
        let label = format!("zone={zone}");
        cluster.cli("h1", &format!("node update --label-add {label} {host}"))?;
    }
    let nodes = |name: &str, count: usize| -> Result<Vec<String>> {
        let tasks = cluster.wait_running("h1", name, count)?;
        let mut nodes: Vec<_> = tasks.into_iter().map(|task| task.node).collect();
        nodes.sort_unstable();
        Ok(nodes)
    };
    let place = |name: &str, flags: &str| {
        cluster.cli(
            "h1",
            &format!("service create -d --name {name} {flags} busybox sleep 1000000"),
        )
    };
    // Waits until `running` tasks run and the others are pending for `reason`.
    let waits = |name: &str, running: usize, reason: &str| -> Result<()> {
        wait_until(WAIT_TIMEOUT, &format!("{name} says {reason}"), || {
            let text = cluster.cli("h1", &format!("service ps --no-trunc {name}"))?;
            let tasks = cluster.tasks("h1", name)?;
            let run = tasks.iter().filter(|task| task.state == "Running").count();
            Ok((run == running && text.contains(reason)).then_some(()))
        })
        .with_context(|| {
            cluster
                .cli("h1", &format!("service ps --no-trunc {name}"))
                .unwrap_or_default()
        })
    };
    place(
        "spread",
        "--replicas 4 --placement-pref spread=node.labels.zone",
    )?;
    let placed = nodes("spread", 4)?;
    ensure!(placed == ["h1", "h2", "h3", "h3"], "{placed:?}");
    place("most", "--replicas 4 --replicas-max-per-node 1")?;
    waits(
        "most",
        3,
        "no suitable node (maximum replicas per node reached on 3 nodes)",
    )?;
    place(
        "here",
        "--replicas 2 --constraint node.labels.zone==a --constraint node.hostname!=h1",
    )?;
    ensure!(nodes("here", 2)? == ["h2", "h2"]);
    place("global", "--mode global --constraint node.labels.zone==a")?;
    ensure!(nodes("global", 2)? == ["h1", "h2"]);
    // Reserve more than half of a node's CPUs, so that one task fits per node.
    place("cpus", "--replicas 4 --reserve-cpu 2.4")?;
    waits("cpus", 3, "no suitable node (insufficient CPU on 3 nodes)")?;
    cluster.cli("h1", "service rm cpus")?;
    place("memory", "--replicas 4 --reserve-memory 5g")?;
    waits(
        "memory",
        3,
        "no suitable node (insufficient memory on 3 nodes)",
    )?;
    // A freed reservation is reused at once.
    cluster.cli("h1", "service scale --detach memory=3")?;
    nodes("memory", 3).map(drop)
}

#[test]
fn unschedulable_task_reports_the_reason() -> Result<()> {
    let cluster = Cluster::up(3)?;
    cluster.cli(
        "h1",
        "service create --detach --name big --reserve-memory 1000g busybox",
    )?;
    cluster.cli(
        "h1",
        "service create --detach --name picky --constraint node.labels.zone==b busybox",
    )?;
    for (service, reason) in [
        ("big", "no suitable node (insufficient memory on 3 nodes)"),
        (
            "picky",
            "no suitable node (constraint node.labels.zone==b not met on 3 nodes)",
        ),
    ] {
        wait_until(WAIT_TIMEOUT, "the reason is in service ps", || {
            Ok(cluster
                .cli("h1", &format!("service ps --no-trunc {service}"))?
                .contains(reason)
                .then_some(()))
        })
        .with_context(|| {
            cluster
                .cli("h1", &format!("service ps --no-trunc {service}"))
                .unwrap_or_default()
        })?;
    }
    // The task is scheduled as soon as a node fits.
    cluster.cli("h1", "node update --label-add zone=b h2")?;
    wait_until(WAIT_TIMEOUT, "the task is placed", || {
        Ok(cluster
            .tasks("h1", "picky")?
            .iter()
            .any(|task| task.node == "h2")
            .then_some(()))
    })
}

#[test]
fn drained_and_paused_nodes_get_no_tasks() -> Result<()> {
    let cluster = Cluster::up(2)?;
    cluster.cli(
        "h1",
        "service create -d --name web --replicas 2 busybox sleep 1000000",
    )?;
    cluster.wait_running("h1", "web", 2)?;
    cluster.cli("h1", "node update --availability drain h2")?;
    wait_until(WAIT_TIMEOUT, "all tasks have left h2", || {
        let tasks = cluster.tasks("h1", "web")?;
        Ok(
            (tasks.len() == 2 && tasks.iter().all(|t| t.node == "h1" && t.state == "Running"))
                .then_some(()),
        )
    })?;
    cluster.cli("h1", "node update --availability active h2")?;
    cluster.cli("h1", "node update --availability pause h1")?;
    cluster.cli("h1", "service scale --detach web=4")?;
    let tasks = cluster.wait_running("h1", "web", 4)?;
    ensure!(
        tasks.iter().filter(|task| task.node == "h2").count() == 2,
        "{tasks:?}"
    );
    Ok(())
}
