//! Checks that a database in a bind mount stays with its directory from its next deployment, unless the
//! old build is 0.4.0 or earlier.

use anyhow::{Result, ensure};
use swarm_lab::{REGISTRY, wait_until};
use swarm_proto::level;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

/// Creates the service on h2 or h4. Returns whether the old build binds directories.
pub fn create(cluster: &Cluster) -> Result<bool> {
    for host in ["h2", "h4"] {
        cluster.host_sh(host, "mkdir /run/rows")?;
    }
    let image = format!("{REGISTRY}/redis");
    let args = [
        "--constraint=node.hostname!=h1",
        "--constraint=node.hostname!=h3",
        "--mount=type=bind,source=/run/rows,target=/data",
        &image,
    ];
    cluster.service("h1", "bound", 1, &args)?;
    let level = format!("/proc/{}/exe --feature-level", cluster.swarmd("h1")?);
    let level = cluster.host_sh("h1", &level).unwrap_or_default();
    Ok(level.trim().parse().is_ok_and(|it: u32| it >= level::DATA))
}

fn is_bound(cluster: &Cluster) -> bool {
    cluster
        .host_sh("h1", "swarm volume ls --all-nodes | grep /run/rows")
        .is_ok()
}

/// Checks that a service that was not bound is reported, and can leave its node after an update.
pub fn check(cluster: &Cluster, binds: bool) -> Result<()> {
    cluster.swarm("h1", &["service", "update", "--env-add=NEW=1", "bound"])?;
    ensure!(
        is_bound(cluster) == binds,
        "the slot does not follow the rule of its release"
    );
    if !binds {
        let finding = "swarm status | grep 'behind the data of the bind mount /run/rows'";
        wait_until(WAIT_TIMEOUT, finding, || {
            cluster.host_sh("h1", finding).map(Some)
        })?;
        let node = cluster.wait_running("h1", "bound", 1)?.remove(0).node;
        cluster.host_sh(
            "h1",
            &format!("swarm service update --constraint-add node.hostname!={node} bound"),
        )?;
    }
    println!("a bind mount of the old build follows the rule of its release");
    cluster.swarm("h1", &["service", "rm", "bound"]).map(drop)
}
