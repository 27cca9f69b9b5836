//! `swarm upgrade` under load, with builds that work and builds that do not.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use super::{Served, refused, sh};

const UPGRADE: &str = "swarm upgrade --monitor 1s --binary /etc/swarm/new";

/// The file that each swarmd runs.
fn programs(cluster: &Cluster) -> Result<Vec<String>> {
    let of = |host: &String| {
        Ok(
            std::fs::read_link(format!("/proc/{}/exe", cluster.swarmd(host)?))?
                .display()
                .to_string(),
        )
    };
    cluster.hosts().iter().map(of).collect()
}

/// A build that passes the checks, and does this before it is a swarmd.
fn flawed(cluster: &Cluster, flaw: &str) -> Result<()> {
    sh(cluster, "h1", &format!("cat >/etc/swarm/new <<'END'\n#!/bin/sh\n[ $# != 0 ] || {{ {flaw}; }}\nexec swarmd \"$@\"\nEND")).map(drop)
}

#[test]
fn all_nodes_get_a_new_build_and_nobody_notices() -> Result<()> {
    let mut cluster = Cluster::up(4, 3)?;
    let served = Served::start(&cluster, &["h4", "h1", "h2", "h3"], "--replicas 4")?;
    sh(
        &cluster,
        "h1",
        "swarm cluster update --autolock; strip -o /etc/swarm/new $(command -v swarmd); echo other >>/etc/swarm/new",
    )?;
    refused(
        &cluster,
        "h1",
        "swarm upgrade --binary /bin/true",
        "not a swarmd",
    )?;
    sh(&cluster, "h1", UPGRADE)?;
    served.nobody_noticed(&cluster)?;
    // It stays after a restart, and ends the containers of the build before.
    cluster.stop("h4")?;
    cluster.start("h4")?;
    let programs = programs(&cluster)?;
    ensure!(
        programs.iter().all(|path| path.contains("/builds/")),
        "{programs:?}"
    );
    sh(
        &cluster,
        "h1",
        "timeout 60 swarm service update -q --force --update-parallelism 0 web",
    )?;
    sh(
        &cluster,
        "h2",
        &format!("! ps -o stat= --ppid {} | grep Z", cluster.swarmd("h2")?),
    )
    .map(drop)
}

#[test]
fn a_build_that_fails_its_probe_is_rolled_back() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let served = Served::start(&cluster, &["h2", "h1"], "--replicas 2")?;
    let recorded = "cut -d ' ' -f 1 /var/lib/swarm/builds/current";
    // It works on the worker, which has to go back too.
    flawed(&cluster, "[ $(hostname) != h1 ] || exit 3")?;
    let said = sh(&cluster, "h1", &format!("! {UPGRADE} 2>&1"))?;
    ensure!(
        ["h2: upgraded", "exit status: 3", "was rolled back"]
            .iter()
            .all(|part| said.contains(part)),
        "{said}"
    );
    ensure!(sh(&cluster, "h2", recorded)?.is_empty());
    // It hangs for longer than a node may be silent.
    flawed(&cluster, "exec sleep 1000")?;
    refused(
        &cluster,
        "h1",
        &format!("{UPGRADE} --timeout 2s"),
        "was rolled back",
    )?;
    served.nobody_noticed(&cluster)?;
    // It answers, and lets no packet of the overlay in.
    flawed(
        &cluster,
        "nft 'table ip flaw { chain in { type filter hook input priority -10; udp dport 4789 drop; }; }'",
    )?;
    refused(
        &cluster,
        "h1",
        &format!("{UPGRADE} --timeout 15s"),
        "failed its health check: on h",
    )?;
    ensure!(sh(&cluster, "h2", recorded)?.is_empty());
    Ok(())
}

#[test]
fn a_closed_connection_does_not_end_a_swarmd_that_changes_its_build() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    flawed(&cluster, "exit 3")?;
    // The signal of a write to a closed connection, at every moment.
    let pid = cluster.swarmd("h1")?;
    sh(
        &cluster,
        "h1",
        &format!(
            "while kill -PIPE {pid}; do :; done >/dev/null 2>&1 &
        trap \"kill $!\" EXIT
        timeout 60 {UPGRADE} 2>&1 | grep 'was rolled back'"
        ),
    )
    .map(drop)
}
