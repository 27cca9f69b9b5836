//! `swarm upgrade` under load, with builds that work and builds that do not.

use anyhow::{Result, ensure};
use swarm_lab::Link;
use swarm_tests::cluster::Cluster;

use super::Workload;
use crate::support::Commands as _;

const UPGRADE: &str = "swarm upgrade --monitor 1s --binary /etc/swarm/new";

/// Returns the executable of each swarmd.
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

/// Returns a script that checks that the host's newest shim runs from this file in the data directory.
fn newest_shim_is(cluster: &Cluster, host: &str, file: &str) -> Result<String> {
    let swarmd = cluster.swarmd(host)?;
    Ok(format!(
        "[ /proc/$(pgrep --newest --ns {swarmd} --nslist uts -x swarm-shim)/exe -ef /var/lib/swarm/{file} ]"
    ))
}

#[test]
fn a_data_directory_with_noexec_is_named() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let script = format!(
        "cp $(command -v swarmd) /etc/swarm/new; d=/var/lib/swarm/builds; mkdir -p $d; \
         mount --bind $d $d; mount -o remount,bind,noexec $d; {UPGRADE} 2>&1 || echo failed"
    );
    let output = cluster.script("h1", &script)?;
    ensure!(
        output.contains("mounted with noexec") && output.contains("failed"),
        "{output}"
    );
    Ok(())
}

#[test]
fn a_build_with_the_shim_of_another_runs_containers_from_swarmd() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let script = format!(
        "cp $(command -v swarmd) /etc/swarm/new; cp /bin/true /etc/swarm/swarm-shim; {UPGRADE} 2>&1"
    );
    let output = cluster.script("h1", &script)?;
    ensure!(
        output.contains("swarm-shim was not installed") && output.contains("h1: upgraded"),
        "{output}"
    );
    cluster.create_service("h1", "web", 1, "nginx")?;
    cluster.script("h1", &newest_shim_is(&cluster, "h1", "builds/*/swarmd")?)?;
    ensure!(cluster.sh("h1", "web.1", "echo here")? == "here\n");
    Ok(())
}

/// Writes a build that passes the preflight checks and runs `flaw` before it starts swarmd.
fn flawed(cluster: &Cluster, flaw: &str) -> Result<()> {
    cluster.script("h1", &format!("cat >/etc/swarm/new <<'END'\n#!/bin/sh\n[ $# != 0 ] || {{ {flaw}; }}\nexec swarmd \"$@\"\nEND")).map(drop)
}

#[test]
fn a_good_build_passes_its_health_check_on_a_distant_node() -> Result<()> {
    let cluster = Cluster::up(2, 2)?;
    cluster.cli("h1", "network create --driver overlay net")?;
    cluster.client("h1", "a", "h1", "net")?;
    cluster.client("h1", "b", "h2", "net")?;
    cluster.set_link("h2", Link::delayed(300))?;
    cluster.wait_output("h1", "status", "a write takes at least 3")?;
    flawed(&cluster, "true")?;
    // Enough for a restart and both health checks on a LAN.
    let output = cluster.script("h1", &format!("{UPGRADE} --timeout 8s h2"))?;
    ensure!(output.contains("h2: upgraded"), "{output}");
    Ok(())
}

#[test]
fn upgrade_of_all_nodes_fails_no_request() -> Result<()> {
    let mut cluster = Cluster::up(4, 3)?;
    let workload = Workload::start(&cluster, &["h4", "h1", "h2", "h3"], "--replicas 4")?;
    cluster.script("h1",
        "swarm cluster update --autolock; strip -o /etc/swarm/new $(command -v swarmd); echo other >>/etc/swarm/new
        cp $(command -v swarm-shim) /etc/swarm/",
    )?;
    cluster.script_fails("h1", "swarm upgrade --binary /bin/true", "not a swarmd")?;
    cluster.script_fails(
        "h1",
        "swarm upgrade --binary /bin/false",
        "not a working swarmd: it ended with",
    )?;
    cluster.script("h1", UPGRADE)?;
    workload.ensure_undisturbed(&cluster)?;
    // The new build survives a restart, and can stop containers that the previous build started.
    cluster.stop("h4")?;
    cluster.start("h4")?;
    let programs = programs(&cluster)?;
    ensure!(
        programs.iter().all(|path| path.contains("/builds/")),
        "{programs:?}"
    );
    cluster.script(
        "h1",
        "timeout 60 swarm service update -q --force --update-parallelism 0 web",
    )?;
    for host in cluster.hosts() {
        cluster.cli(&host, "run -d busybox sleep 1000")?;
        cluster.wait_script(
            &host,
            &newest_shim_is(&cluster, &host, "builds/*/swarm-shim")?,
        )?;
    }
    cluster
        .script(
            "h2",
            &format!("! ps -o stat= --ppid {} | grep Z", cluster.swarmd("h2")?),
        )
        .map(drop)
}

#[test]
fn a_build_that_fails_its_probe_is_rolled_back() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let workload = Workload::start(&cluster, &["h2", "h1"], "--replicas 2")?;
    let recorded = "cut -d ' ' -f 1 /var/lib/swarm/builds/current";
    // The build works on the worker, which must be rolled back too.
    flawed(&cluster, "[ $(hostname) != h1 ] || exit 3")?;
    let output = cluster.script("h1", &format!("! {UPGRADE} 2>&1"))?;
    ensure!(
        ["h2: upgraded", "exit status: 3", "was rolled back"]
            .iter()
            .all(|part| output.contains(part)),
        "{output}"
    );
    ensure!(cluster.script("h2", recorded)?.is_empty());
    // The build hangs for longer than the heartbeat timeout.
    flawed(&cluster, "exec sleep 1000")?;
    cluster.script_fails("h1", &format!("{UPGRADE} --timeout 2s"), "was rolled back")?;
    workload.ensure_undisturbed(&cluster)?;
    // The build responds, but drops all overlay packets.
    flawed(
        &cluster,
        "nft 'table ip flaw { chain in { type filter hook input priority -10; udp dport 4790 drop; }; }'",
    )?;
    cluster.script_fails(
        "h1",
        &format!("{UPGRADE} --timeout 15s"),
        "failed its health check: network check failed on h",
    )?;
    ensure!(cluster.script("h2", recorded)?.is_empty());
    Ok(())
}

#[test]
fn sigpipe_does_not_kill_swarmd_during_an_upgrade() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    flawed(&cluster, "exit 3")?;
    // Send SIGPIPE continuously, as writes to a closed connection would.
    let pid = cluster.swarmd("h1")?;
    cluster
        .script(
            "h1",
            &format!(
                "while kill -PIPE {pid}; do :; done >/dev/null 2>&1 &
        trap \"kill $!\" EXIT
        timeout 60 {UPGRADE} 2>&1 | grep 'was rolled back'"
            ),
        )
        .map(drop)
}
