//! Routes with real clients, servers and load balancers. The checks are in the scripts of
//! `tests/clients/routes/`.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use swarm_lab::host_dir;
use swarm_tests::cluster::{Cluster, busybox};

/// Runs a script on the manager of a new cluster.
fn run(hosts: usize, script: &str) -> Result<()> {
    let cluster = Cluster::up(hosts, 1)?;
    let mut lab = json!({"image": busybox(), "directory": host_dir("h1").join("routes")});
    for host in cluster.hosts() {
        lab["addresses"][host.as_str()] = json!(cluster.addr(&host)?);
        lab["holders"][host.as_str()] = json!(cluster.holder(&host)?);
    }
    let clients = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");
    // Not a pipe, which a server that outlives a killed script would keep open.
    let log = host_dir("h1").join("routes.log");
    let output = std::fs::File::create(&log)?;
    let status = cluster
        .command("h1", "timeout")?
        // Five other tests share the cores, and slow a script down fivefold. nextest allows 720 s.
        .args(["660", "/var/cache/swarm-lab/venv/bin/python"])
        .arg(format!("{clients}/routes/{script}"))
        .env("LAB", lab.to_string())
        .env("NODE_PATH", "/var/cache/swarm-lab/node/node_modules")
        .env("PYTHONPATH", clients)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .status()
        .with_context(|| format!("starting {script}"))?;
    ensure!(
        status.success(),
        "{script}: {status}\n{}",
        String::from_utf8_lossy(&std::fs::read(log)?)
    );
    Ok(())
}

#[test]
fn every_difference_from_a_published_port_is_in_the_manual() -> Result<()> {
    run(2, "differential.py")
}

#[test]
fn haproxy_works_in_each_set_up_once_it_is_trusted() -> Result<()> {
    run(2, "balancer.py")
}

#[test]
fn socket_io_works_with_three_replicas() -> Result<()> {
    run(2, "socket_io.py")
}

#[test]
fn an_admin_path_is_protected_in_chromium_and_in_every_spelling() -> Result<()> {
    run(2, "admin.py")
}

#[test]
fn keepalived_moves_the_address_to_a_node_that_serves() -> Result<()> {
    run(3, "floating_address.py")
}

#[test]
fn oauth2_proxy_returns_a_visitor_to_the_site_after_the_login() -> Result<()> {
    run(2, "single_sign_on.py")
}
