//! IPv6 in overlays, in the underlay and for external traffic.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use super::{Steps as _, captured, form};
use crate::support::Commands as _;

/// Adds IPv6 addresses: fd99::n for host n, and fd99::fe for the switch.
pub(super) fn give_ipv6(cluster: &Cluster) -> Result<()> {
    cluster.in_switch("ip address add fd99::fe/64 dev br0 nodad")?;
    cluster.hosts().iter().try_for_each(|host| {
        cluster
            .host_sh(
                host,
                &format!("ip address add fd99::{}/64 dev eth0 nodad", &host[1..]),
            )
            .map(drop)
    })
}

/// Waits until an external client gets `page` from `url`.
fn outside_gets(cluster: &Cluster, url: &str, page: &str) -> Result<()> {
    wait_until(WAIT_TIMEOUT, url, || {
        let got = cluster.in_switch(&format!("curl -gsSm 2 'http://{url}'"))?;
        ensure!(got.trim() == page, "{got}");
        Ok(Some(()))
    })
}

#[test]
fn dual_stack_network_has_dns_balancing_published_ports_and_egress() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    cluster.cli("h1", "cluster update --dispatcher-heartbeat 20s")?;
    give_ipv6(&cluster)?;
    cluster.host_sh("h2", "ip6tables-nft -P FORWARD DROP")?;
    cluster.cli_fails("h1", "network create --subnet fd01::/64 both", "--ipv6")?;
    cluster.cli(
        "h1",
        "network create --ipv6 --attachable --subnet fd01::/112 both",
    )?;
    cluster.server("a", "h1", "--network both")?;
    let ports = "--publish 8080:80 --publish mode=host,published=8081,target=80 --publish [fd99::3]:8082:80";
    cluster.server("b", "h2", &format!("--network both {ports}"))?;
    cluster.reaches("a", "b")?;
    ensure!(cluster.addrs("b")? == ["10.0.0.5", "fd01::5"]);
    for (question, answer) in [
        ("-type=AAAA b", "fd01::4"),
        ("-type=A b", "10.0.0.4"),
        ("-type=AAAA tasks.b", "fd01::5"),
        ("fd01::5", "b.1."),
    ] {
        let output = cluster.sh("h1", "a.1", &format!("nslookup {question}"))?;
        ensure!(output.contains(answer), "{question}: {output}");
    }
    ensure!(cluster.fetch("a", "[fd01::4]/cgi-bin/caller")? == "[fd01::3]");
    ensure!(cluster.fetch("a", "[fd01::4]/large")?.len() == 1_000_000);
    cluster.cli("h1", "net check a b:80")?;
    let own = format!(
        "run --rm --network both --ip6 fd01::77 {} wget -qO- 'http://[fd01::3]/cgi-bin/caller'",
        busybox()
    );
    ensure!(cluster.cli("h1", &own)?.trim() == "[fd01::77]");

    let published = |cluster: &Cluster| {
        for at in [
            "[fd99::1]:8080",
            "[fd99::2]:8080",
            "[fd99::3]:8080",
            "[fd99::2]:8081",
            "[fd99::3]:8082",
        ] {
            outside_gets(cluster, &format!("{at}/cgi-bin/caller"), "[fd99::fe]")?;
        }
        outside_gets(cluster, "172.30.99.3:8080", "page-of-b")
    };
    published(&cluster)?;
    cluster.in_switch(
        "curl -gsSm 5 -o /dev/null '[fd99::3]:8080/large' && ! curl -gsm 5 '[fd99::1]:8082'",
    )?;
    cluster.host_sh("h2", "curl -gsSm 5 '[fd99::2]:8080' && curl -gsSm 5 '[fd99::2]:8081' && curl -gsSm 5 '[::1]:8080'")?;
    // Egress traffic has the node's address.
    ensure!(cluster.fetch("a", "[fd99::2]:8081/cgi-bin/caller")? == "[fd99::1]");
    cluster.kill("h2")?;
    cluster.host_sh("h2", "nft flush ruleset")?;
    cluster.start("h2")?;
    published(&cluster)?;

    // Nothing else is reachable, and the host does not route other traffic.
    cluster.cli("h1", "network create --ipv6 other")?;
    cluster.server("c", "h1", "--network other")?;
    let behind = cluster.inside(
        "a",
        "ip -o -6 address show eth1 scope global | awk '{print $4}' | cut -d/ -f1",
    )?;
    let behind = behind.trim();
    cluster.host_sh("h1", &format!("ping -c 1 {behind}"))?;
    cluster.inside("c", &format!("! ping -c 1 -W 1 {behind}"))?;
    cluster.in_switch(&format!(
        "sysctl -qw net.ipv6.conf.br0.accept_redirects=0 && ip route add {behind} via fd99::1 && ip route add fd99::3 via fd99::1 &&
         ! ping -c 1 -W 1 {behind} && ! ping -c 1 -W 1 fd99::3"
    ))?;
    let settings = "sysctl -n net.ipv6.conf.all.forwarding net.ipv6.conf.eth0.accept_ra | xargs";
    ensure!(cluster.host_sh("h2", settings)? == "1 2\n");
    cluster.host_sh(
        "h2",
        "swarm leave && ! nft list tables | grep 'ip6 swarm' >&2 && ! ip -6 rule | grep 101 >&2",
    )?;
    ensure!(cluster.host_sh("h2", settings)? == "0 1\n");
    Ok(())
}

#[test]
fn ipv6_underlay_carries_every_kind_of_network() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    give_ipv6(&cluster)?;
    // h2 detects which of its addresses reaches the manager.
    form(&cluster, "--advertise-addr fd99::1", "[fd99::1]")?;
    let routed =
        "--ipv6 --subnet fd99::1:0/112 --opt com.docker.network.bridge.gateway_mode_ipv6=routed";
    for (name, flags) in [
        ("four", ""),
        ("six", "--ipv6 --ipv4=false"),
        ("sealed", "--opt encrypted"),
        ("routed", routed),
    ] {
        let (a, b) = (format!("a-{name}"), format!("b-{name}"));
        cluster.cli("h1", &format!("network create {flags} {name}"))?;
        cluster.server(&a, "h1", &format!("--network {name}"))?;
        cluster.server(
            &b,
            "h2",
            &format!("--network {name} --publish mode=host,target=80"),
        )?;
        let seen = captured(&cluster, || cluster.reaches(&a, &b))?;
        ensure!(
            seen.contains("> fd99::2.47") && !seen.contains("172.30.99.2.47"),
            "{name}: {seen}"
        );
        ensure!(cluster.fetch(&a, &format!("{b}/large"))?.len() == 1_000_000);
        cluster.cli("h1", &format!("net check {a} {b}:80"))?;
    }
    ensure!(
        cluster
            .addrs("a-six")?
            .iter()
            .all(|addr| addr.starts_with("fd"))
    );
    // A routed container sends from its own address, where only its published ports are reachable.
    let seen = captured(&cluster, || {
        cluster
            .inside("a-routed", "ping -c 1 -w 20 fd99::fe")
            .map(drop)
    })?;
    ensure!(seen.contains("fd99::1:3 > fd99::fe"), "{seen}");
    outside_gets(&cluster, "[fd99::1:5]/cgi-bin/caller", "[fd99::fe]")?;
    cluster.in_switch("! curl -gsm 1 '[fd99::1:5]:81'")?;
    cluster.cli("h1", "service rm b-routed")?;
    wait_until(WAIT_TIMEOUT, "its address is given up", || {
        cluster
            .host_sh(
                "h2",
                "! (ip -6 route; ip neighbour show proxy) | grep fd99::1:5",
            )
            .map(Some)
    })
    .map(drop)
}
