//! Checks that the old build's services follow today's rules for data, without a deployment.

use anyhow::{Result, ensure};
use swarm_lab::{REGISTRY, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::hosts::WORKER;

/// Notes in its volume if another task has it at the same time.
const WRITER: &str = "mkdir /data/lock || touch /data/overlap
    trap 'sleep 2; rmdir /data/lock; exit 0' TERM
    sleep 1000000 & wait";

/// Creates "bound", with a directory on h2 or h4, and "writer", whose updates are start-first.
pub fn create(cluster: &Cluster) -> Result<()> {
    for host in ["h2", WORKER] {
        cluster.host_sh(host, "mkdir /run/rows")?;
    }
    let bound = [
        "--constraint=node.hostname!=h1",
        "--constraint=node.hostname!=h3",
        "--mount=type=bind,source=/run/rows,target=/data",
        &format!("{REGISTRY}/redis"),
    ];
    cluster.service("h1", "bound", 1, &bound)?;
    let writer = [
        &format!("--constraint=node.hostname=={WORKER}"),
        "--update-order=start-first",
        "--mount=source=journal,target=/data",
        &busybox(),
        "sh",
        "-c",
        WRITER,
    ];
    cluster.service("h1", "writer", 1, &writer).map(drop)
}

/// Returns those of the services that a build of this feature level treats differently.
pub fn affected(level: u32) -> &'static [&'static str] {
    match level {
        ..=12 => &["bound", "writer"],
        13 => &["bound"],
        _ => &[],
    }
}

pub fn check(cluster: &Cluster) -> Result<()> {
    let wait = |script: &str| {
        wait_until(WAIT_TIMEOUT, script, || {
            cluster.host_sh("h1", script).map(Some)
        })
    };
    wait("swarm volume ls --all-nodes | grep '/run/rows.*bound.1'")?;
    let node = cluster.wait_running("h1", "bound", 1)?.remove(0).node;
    let away = format!("--constraint-add=node.hostname!={node}");
    cluster.swarm("h1", &["service", "update", "--detach", &away, "bound"])?;
    wait(&format!(
        "swarm service ps --no-trunc bound | grep 'Pending.* on {node}'"
    ))?;
    println!("a bind mount of the old build holds its slot");

    cluster.swarm("h1", &["service", "update", "--force", "writer"])?;
    let files = cluster.sh(WORKER, "writer.1", "ls /data")?;
    ensure!(files == "lock\n", "the volume has {files}");
    println!("a start-first service of the old build has one writer");
    cluster
        .swarm("h1", &["service", "rm", "bound", "writer"])
        .map(drop)
}
