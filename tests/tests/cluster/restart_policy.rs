//! Standalone containers on overlay networks start again after an outage or a new network.

use anyhow::Result;
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

const CREATE_NETWORK: &str =
    "swarm network create -d overlay --attachable --subnet 10.77.0.0/24 back";

/// Starts a cluster in which h2 runs the container "web" with a fixed address on "back".
fn with_container() -> Result<Cluster> {
    let cluster = Cluster::up(2, 1)?;
    cluster.script("h1", CREATE_NETWORK)?;
    let flags = "--name web --restart always --network back --ip 10.77.0.50 --stop-timeout 0";
    cluster.script(
        "h2",
        &format!("docker run -d {flags} {} sleep 1000000", busybox()),
    )?;
    Ok(cluster)
}

#[test]
fn a_restart_waits_for_the_manager_and_keeps_its_fixed_address() -> Result<()> {
    let mut cluster = with_container()?;
    cluster.kill("h1")?;
    cluster.wait_output("h2", "info", "not connected to any manager")?;
    cluster.script("h2", "kill -9 $(docker inspect -f '{{.State.Pid}}' web)")?;
    cluster.wait_script(
        "h2",
        "docker ps | grep 'Restarting.*waiting for a connection to a manager'",
    )?;
    cluster.start("h1")?;
    cluster
        .wait_script("h2", "docker exec web ip addr | grep 10.77.0.50")
        .map(drop)
}

#[test]
fn a_stopped_container_finds_its_overlay_again_by_name() -> Result<()> {
    let cluster = with_container()?;
    cluster.script("h2", "docker stop web")?;
    cluster.wait_script("h1", "swarm network rm back")?;
    cluster.script_fails("h2", "docker start web", "network back not found")?;
    cluster.script("h1", &CREATE_NETWORK.replace("10.77.", "10.78."))?;
    cluster.script_fails("h2", "docker start web", "10.77.0.50 is in no subnet")?;
    cluster.script("h1", &format!("swarm network rm back; {CREATE_NETWORK}"))?;
    cluster
        .script(
            "h2",
            "docker start web; docker exec web ip addr | grep 10.77.0.50",
        )
        .map(drop)
}
