//! The dashboard, in a real browser. The checks are in the scripts of `tests/clients/`.

use anyhow::Result;
use swarm_tests::cluster::{Cluster, busybox, nginx};

use crate::support::Commands as _;

/// Runs a script, followed by its arguments, on h2.
fn run(cluster: &Cluster, script: &str) -> Result<()> {
    let clients = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");
    let command = format!("/var/cache/swarm-lab/venv/bin/python -B {clients}/{script}");
    cluster.host_sh("h2", &command).map(drop)
}

/// Starts three managers. h2 takes no tasks, because Chromium aborts its requests whenever its
/// host's network interfaces change.
fn three_managers() -> Result<Cluster> {
    let cluster = Cluster::up(3, 3)?;
    cluster.cli("h2", "node update --availability pause h2")?;
    Ok(cluster)
}

/// Starts three managers with a service "web" of three replicas.
fn cluster_with_web() -> Result<Cluster> {
    let cluster = three_managers()?;
    let create = format!("service create --quiet --name web --replicas 3 {}", nginx());
    cluster.cli("h2", &create)?;
    Ok(cluster)
}

#[test]
fn a_browser_shows_the_cluster_and_changes_it() -> Result<()> {
    run(&cluster_with_web()?, &format!("page.py web {}", nginx()))
}

#[test]
fn a_confirmation_applies_only_to_the_plan_that_it_showed() -> Result<()> {
    run(&three_managers()?, &format!("confirmations.py {}", nginx()))
}

#[test]
fn every_view_has_a_url_and_shows_a_stack() -> Result<()> {
    let pictures = std::env::var("SWARM_PICTURES").unwrap_or_default();
    let script = format!("views.py {} {} {pictures}", nginx(), busybox());
    run(&three_managers()?, &script)
}

#[test]
fn a_login_is_limited_to_its_role_and_named_in_the_audit_log() -> Result<()> {
    let mut cluster = cluster_with_web()?;
    cluster.stop("h2")?;
    let setting = "echo 'docker-listen = \"0.0.0.0:2376\"' >>/etc/swarm/swarmd.toml";
    cluster.host_sh("h2", setting)?;
    cluster.start("h2")?;
    cluster.wait_ready_nodes("h2", 3)?;
    let address = cluster.addr("h2")?;
    let script = format!("roles.py web {} tcp://{address}:2376", nginx());
    run(&cluster, &script)
}

#[test]
fn without_a_quorum_the_dashboard_shows_the_last_known_state() -> Result<()> {
    let mut cluster = cluster_with_web()?;
    cluster.stop("h1")?;
    cluster.stop("h3")?;
    run(&cluster, &format!("stale.py web {}", cluster.swarmd("h2")?))
}
