//! `swarm net check` and `swarm status` diagnose injected network faults.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use super::{Steps as _, firewall, signal_helper};
use crate::support::Commands as _;

const CHECK: &str = "net check web → db:80";

fn web_and_db(flags: &str) -> Result<Cluster> {
    let cluster = Cluster::unencrypted(2, 1)?;
    cluster.cli("h1", "cluster update --dispatcher-heartbeat 20s")?;
    cluster.cli(
        "h1",
        &format!("network create --subnet 10.77.0.0/24 {flags} net"),
    )?;
    cluster.server("web", "h1", "--network net")?;
    cluster.server("db", "h2", "--network net")?;
    cluster.wait_output("h1", CHECK, "No problems found")?;
    Ok(cluster)
}

/// Checks that the first line of the check's output starts with `hop` and contains `cause`.
fn ensure_diagnosis(cluster: &Cluster, hop: &str, cause: &str) -> Result<()> {
    let report = cluster.wait_output("h1", CHECK, "")?;
    let first = report.lines().next().unwrap_or_default();
    ensure!(
        first.starts_with(hop) && first.contains(cause),
        "not {hop}, {cause}:\n{report}"
    );
    Ok(())
}

#[test]
fn faults_within_nodes_are_diagnosed_and_managed_objects_are_repaired() -> Result<()> {
    let cluster = web_and_db("")?;
    cluster.server("thief", "h1", "--network net")?;
    cluster.cli_fails("h1", "net check web db:82", "nothing listens on port 82")?;
    for (service, fault, undo, hop, cause) in [
        (
            "thief",
            "ip address add 10.77.0.5 dev eth0",
            "ip address del 10.77.0.5/32 dev eth0",
            "address on h1",
            "thief.1 has taken the address 10.77.0.5",
        ),
        (
            "web",
            "ip neighbour replace 10.77.0.5 lladdr 02:00:00:00:00:01 dev eth0",
            "ip neighbour del 10.77.0.5 dev eth0",
            "address on h1",
            "wrong or spoofed ARP entry",
        ),
        (
            "web",
            "ip route add 10.77.0.5 dev eth1",
            "ip route del 10.77.0.5",
            "route on h1",
            "through an interface other than",
        ),
        (
            "db",
            "ip route add blackhole 10.77.0.0/25",
            "ip route del 10.77.0.0/25",
            "route on h2",
            "db.1 has no route",
        ),
        (
            "db",
            "ip address flush eth0",
            "ip address add 10.77.0.5/24 dev eth0",
            "address on h2",
            "lost its address",
        ),
        (
            "db",
            "ip link set eth0 down",
            "ip link set eth0 up",
            "link on h2",
            "is down",
        ),
        (
            "db",
            "iptables-nft -A INPUT -p tcp -j DROP",
            "iptables-nft -F",
            "probe on h1",
            "responds to ping, but connecting",
        ),
    ] {
        cluster.inside(service, fault)?;
        ensure_diagnosis(&cluster, &format!("Broken at {hop}"), cause)?;
        cluster.inside(service, undo)?;
        cluster.wait_output("h1", CHECK, "No problems found")?;
    }
    for (fault, cause) in [
        (
            "bridge fdb del 02:42:0a:4d:00:05 dev vx001000 self",
            "entry (FDB) of 10.77.0.5 was missing",
        ),
        ("ip link set vx001000 down", "vx001000 was down"),
        ("ip link del vx001000", "vx001000 was removed"),
    ] {
        cluster.host_sh(
            "h1",
            &format!("nsenter --net=$(echo /run/swarm/netns/net-*) {fault}"),
        )?;
        // The node detects the fault without a manual check.
        cluster.wait_output("h1", "status", cause)?;
        ensure!(cluster.cli("h1", CHECK)?.contains(cause));
    }
    cluster.inside("web", "nft flush ruleset")?;
    cluster.wait_output("h1", CHECK, "Repaired at balancer on h1")?;
    signal_helper(&cluster, "h1", "names", "STOP")?;
    ensure_diagnosis(&cluster, "Broken at name on h1", "does not respond")?;
    cluster.reaches("web", "db")
}

#[test]
fn broken_path_appears_in_status_within_ten_seconds() -> Result<()> {
    let cluster = web_and_db("")?;
    firewall(&cluster, "h2", "udp dport 4789")?;
    let begin = Instant::now();
    let report = cluster.wait_output("h1", "status", "does not respond on UDP port 4789")?;
    ensure!(
        begin.elapsed() < Duration::from_secs(10),
        "after {:?}",
        begin.elapsed()
    );
    ensure!(report.contains("through every firewall"), "{report}");
    ensure_diagnosis(&cluster, "Broken at path", "UDP port 4789")?;
    firewall(&cluster, "h2", "")?;
    cluster.wait_output("h1", "net check", "No problems found")?;
    cluster.cli("h1", "status")?;
    firewall(&cluster, "h2", "udp dport 4789 numgen inc mod 3 0")?;
    cluster.wait_output("h1", "net check web db", "small packets were lost")?;
    firewall(&cluster, "h2", "")?;
    cluster.host_sh("h2", "nft 'table inet theirs { chain passing { type filter hook forward priority 0; policy drop; }; }'")?;
    cluster.wait_output("h1", "net check", "Broken at route on h2")?;
    cluster.host_sh("h2", "nft delete table inet theirs")?;
    cluster.wait_output("h1", "net check", "No problems found")?;
    // Keep a route for the agent's TCP connection.
    cluster.host_sh("h1", "ip route add 172.30.99.0/24 dev eth0 table 7 && ip rule add ipproto tcp table 7 && ip route add blackhole 172.30.99.2")?;
    ensure_diagnosis(&cluster, "Broken at route on h1", "no route to h2")
}

#[test]
fn a_path_that_loses_large_packets_is_measured_and_used() -> Result<()> {
    for (flags, overhead) in [("", 50), ("--opt encrypted", 110)] {
        let cluster = web_and_db(flags)?;
        // WireGuard pads its packets to a multiple of 16 bytes.
        let passes = 1340;
        firewall(
            &cluster,
            "h2",
            &format!("meta l4proto udp ip length gt {passes}"),
        )?;
        let mtu = passes - overhead;
        cluster.wait_output(
            "h1",
            CHECK,
            &format!("Repaired at mtu on h1: packets of more than {mtu} bytes"),
        )?;
        cluster.inside(
            "web",
            &format!("ip route | grep 'mtu {mtu}'; ping -c 1 -w 10 -s 1300 10.77.0.5"),
        )?;
        firewall(&cluster, "h2", "")?;
        cluster.wait_output("h1", CHECK, "No problems found")?;
        cluster.inside("web", "! ip route | grep mtu")?;
    }
    Ok(())
}

#[test]
fn a_network_whose_mtu_is_too_large_for_its_nodes_works() -> Result<()> {
    let cluster = web_and_db("--opt com.docker.network.driver.mtu=9000")?;
    cluster
        .inside("web", "ping -c 1 -w 10 -s 8000 10.77.0.5")
        .map(drop)
}
