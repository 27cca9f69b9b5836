//! The upgrade from an earlier release, with all managers stopped. The worker goes last, so that it
//! is too old for a while.

use std::path::Path;

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, nginx};

use crate::hosts::{MANAGERS, WORKER, extend_heartbeat, upgrade};

/// Upgrades all nodes. `affected` are the services that will behave differently.
pub fn run(cluster: &mut Cluster, to: &Path, affected: &[&str]) -> Result<()> {
    check_refusal(cluster, to, affected)?;
    for host in MANAGERS {
        cluster.stop(host)?;
    }
    for host in MANAGERS {
        cluster.start_with(host, to)?;
    }
    cluster.wait_ready(WAIT_TIMEOUT)?;
    check_old_worker(cluster)?;
    extend_heartbeat(cluster)?;
    upgrade(cluster, WORKER, to)
}

/// Checks that the new command refuses the live jump, and names what will change.
fn check_refusal(cluster: &Cluster, to: &Path, affected: &[&str]) -> Result<()> {
    let to = to.display();
    let upgrade = format!("! '{to}/swarm' upgrade --binary '{to}/swarmd' 2>&1");
    let said = cluster.host_sh("h1", &upgrade)?;
    ensure!(said.contains("stop swarmd on all managers"), "{said}");
    for name in affected {
        ensure!(said.contains(name), "{name} is not named: {said}");
    }
    println!("the live jump was refused");
    Ok(())
}

/// Checks that the worker is a finding, and gets no new task.
fn check_old_worker(cluster: &Cluster) -> Result<()> {
    let finding = format!("swarm status | grep '{WORKER}.*too old.*older-version'");
    wait_until(WAIT_TIMEOUT, &finding, || {
        cluster.host_sh("h1", &finding).map(Some)
    })?;
    let tasks = cluster.service("h1", "later", 4, &["--replicas=4", &nginx()])?;
    ensure!(tasks.iter().all(|task| task.node != WORKER), "{tasks:?}");
    println!("the old worker was reported, and got no new task");
    cluster.swarm("h1", &["service", "rm", "later"]).map(drop)
}
