//! Stack files written for `docker stack deploy`: what is dropped with a warning, and where errors
//! point.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

/// Deploys a service `s_a` with the further `lines`. Returns the exit status and all output.
fn deploy(cluster: &Cluster, flags: &str, lines: &str) -> Result<(Option<i32>, String)> {
    let text = format!("services:\n  a:\n    image: nginx\n    scale: 0\n{lines}");
    std::fs::write(swarm_tests::lab::host_dir("h1").join("run/s.yaml"), text)?;
    let command = format!("cd /run/swarm && swarm stack deploy {flags} -c s.yaml s >&2");
    cluster.attempt("h1", &["sh", "-c", &command])
}

#[test]
fn denied_privileges_are_dropped_and_a_manager_s_error_names_its_line() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let is_privileged = || {
        let shown = cluster.cli("h1", "service inspect s_a");
        shown.map(|shown| shown.contains("\"Privileged\": true"))
    };
    let lines = "    privileged: true\n    ports: ['20000-21000:20000-21000/udp']\n";
    for flags in ["--dry-run", "--detach"] {
        let (code, output) = deploy(&cluster, flags, lines)?;
        let warning = "s.yaml:5: services.a.privileged: is ignored";
        ensure!(code == Some(0) && output.contains(warning), "{output}");
    }
    ensure!(!is_privileged()?);
    cluster.cli("h1", "cluster update --allow privileged")?;
    let (code, output) = deploy(&cluster, "--detach", lines)?;
    ensure!(code == Some(0) && is_privileged()?, "{output}");

    for (lines, place) in [
        ("    hostname: a..b\n", "s.yaml:5: services.a.hostname: "),
        (
            "    deploy:\n      placement:\n        constraints:\n          - node.role=manager\n",
            "s.yaml:8: services.a.deploy.placement.constraints: ",
        ),
        (
            "    secrets: [key]\nsecrets: {key: {external: true}}\n",
            "s.yaml:5: services.a.secrets: ",
        ),
    ] {
        let (code, output) = deploy(&cluster, "--dry-run", lines)?;
        ensure!(code == Some(1) && output.contains(place), "{output}");
    }
    Ok(())
}
