//! Drains and restores of a service whose replicas each have a volume.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

/// Starts two replicas of "kv" on h3, beside the volume of a removed service. A task that starts
/// while its volume has the file "hold" becomes healthy only once that is removed.
fn gathered() -> Result<Cluster> {
    let cluster = Cluster::up(3, 1)?;
    let set = |to| format!("for h in h1 h2; do swarm node update --availability {to} $h; done");
    cluster.script("h1", &set("pause"))?;
    let line = "--replicas 2 --mount 'source=kv{{.Task.Slot}},target=/d' --init --health-interval 200ms \
                --health-start-interval 200ms --health-start-period 1h --health-cmd 'test -e /up' \
                busybox sh -c 'while test -e /d/hold; do sleep 0.1; done; touch /up; sleep 1000000'";
    cluster.create_service("h1", "kv", 2, line)?;
    let line = "--mount source=left,target=/d --init busybox sleep 1000000";
    cluster.create_service("h1", "gone", 1, line)?;
    cluster.cli("h1", "service rm gone")?;
    cluster.wait_script("h1", "swarm volume ls --all-nodes | grep 'left.*unused'")?;
    cluster.script("h1", &set("active"))?;
    cluster.wait_output("h1", "status", "all replicas are bound to h3")?;
    Ok(cluster)
}

fn ensure_spread(cluster: &Cluster) -> Result<()> {
    let nodes =
        "swarm service ps kv --filter desired-state=running --format '{{.Node}}' | sort | xargs";
    cluster.wait_script("h1", &format!("{nodes} | grep -x 'h1 h2'"))?;
    cluster.wait_running("h1", "kv", 2).map(drop)
}

#[test]
fn the_leader_moves_a_slot_only_once_the_previous_one_is_healthy() -> Result<()> {
    let cluster = gathered()?;
    let dir = tempfile::tempdir()?;
    let log = format!("{}/log", dir.path().display());
    let hold = "/var/lib/swarm/volumes/kv1/_data/hold";
    cluster.script("h3", &format!("touch {hold}"))?;
    cluster.cli("h1", "volume move --detach kv1 h1")?;
    cluster.wait_script("h1", &format!("test -e {hold}"))?;
    let drain = "swarm node drain --move-volumes h3 && echo succeeded";
    cluster.script("h1", &format!("({drain}) >{log} 2>&1 &"))?;
    cluster.wait_script("h1", &format!("grep 'kv2: not stopping kv yet' {log}"))?;
    cluster.sh("h3", "kv.2", "true")?;
    cluster.script("h1", &format!("rm {hold}"))?;
    cluster.wait_script("h1", &format!("grep -x succeeded {log}"))?;
    cluster.script("h1", &format!("grep 'volume left stays on h3' {log}"))?;
    ensure_spread(&cluster)
}

#[test]
fn a_restore_spreads_the_slots_and_skips_removed_services() -> Result<()> {
    let mut cluster = gathered()?;
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    cluster.script("h1", &format!("swarm backup --volumes {dir}"))?;
    cluster.power_off("h3")?;
    cluster.wait_output("h1", "status", "1. replace its volumes")?;
    let output = cluster.script("h1", &format!("swarm volume restore --all {dir}"))?;
    ensure!(output.contains("Skipped left of h3"), "{output}");
    ensure_spread(&cluster)
}
