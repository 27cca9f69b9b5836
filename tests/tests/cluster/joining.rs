//! Nodes join with another port, or with an advertised address behind NAT.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

/// Checks that tasks on h1 and h2 reach each other over an overlay network.
fn talk(cluster: &Cluster) -> Result<()> {
    cluster.cli("h1", "network create --driver overlay net")?;
    cluster.client("h1", "a", "h1", "net")?;
    cluster.client("h1", "b", "h2", "net")?;
    cluster
        .wait_script("h2", "swarm exec b.1 ping -c 1 -W 2 tasks.a")
        .map(drop)
}

#[test]
fn the_listen_port_is_advertised_also_after_a_promotion_and_a_restart() -> Result<()> {
    let mut cluster = Cluster::unformed(2)?;
    cluster.cli_fails(
        "h1",
        "init --advertise-addr eth0:2401 --listen-addr 0.0.0.0:2400",
        "but listens on",
    )?;
    let join = cluster.script("h1", "swarm init --listen-addr 0.0.0.0:2400 | grep SWMTKN")?;
    ensure!(join.trim().ends_with(":2400"), "{join}");
    cluster.script("h2", &format!("{} --listen-addr eth0:2500", join.trim()))?;
    let states = cluster.cli("h1", "node ls")?;
    ensure!(states.matches("Ready").count() == 2, "{states}");
    cluster.cli("h1", "node promote h2")?;
    cluster.wait_output("h2", "node inspect h2", "172.30.99.2:2500")?;
    cluster.stop("h2")?;
    cluster.start("h2")?;
    cluster
        .wait_output("h2", "join-token worker", "172.30.99.2:2500")
        .map(drop)
}

#[test]
fn nodes_behind_the_same_nat_never_need_their_public_addresses() -> Result<()> {
    let mut cluster = Cluster::unformed(2)?;
    cluster.cli(
        "h1",
        "init --encrypt-overlays=false --advertise-addr 203.0.113.1",
    )?;
    let token = cluster.cli("h1", "join-token -q worker")?;
    let join = format!(
        "join --token {} --advertise-addr 203.0.113.2 172.30.99.1",
        token.trim()
    );
    cluster.cli("h2", &join)?;
    talk(&cluster)?;
    cluster.stop("h1")?;
    cluster.start("h1")?;
    cluster.client("h1", "c", "h2", "net")
}

#[test]
fn nodes_behind_different_nats_use_their_public_addresses() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    // Each host translates its own packets, and cannot reach the other's private address.
    for (host, own, other) in [("h1", 1, 2), ("h2", 2, 1)] {
        let (private, public) = (format!("192.168.{own}.9"), format!("203.0.113.{own}"));
        cluster.script(
            host,
            &format!(
                "ip addr add {private}/24 dev eth0
                ip route add 203.0.113.0/24 via 172.30.99.{other} src {private}
                nft 'table ip cloud {{
                    chain in {{ type filter hook prerouting priority -400; ip daddr {public} ip daddr set {private}; }}
                    chain out {{ type filter hook postrouting priority 400; oif eth0 ip saddr {private} ip saddr set {public}; }}
                }}'"
            ),
        )?;
    }
    let join = cluster.script(
        "h1",
        "swarm init --encrypt-overlays=false --advertise-addr 203.0.113.1 | grep SWMTKN",
    )?;
    cluster.script(
        "h2",
        &format!("{} --advertise-addr 203.0.113.2", join.trim()),
    )?;
    talk(&cluster)
}

#[test]
fn the_default_listen_address_of_docker_clients_follows_the_advertised_port() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    cluster.script("h1", "docker swarm init --advertise-addr eth0:2400")?;
    let join = cluster.script("h1", "swarm join-token worker | grep SWMTKN")?;
    ensure!(join.trim().ends_with(":2400"), "{join}");
    cluster.script("h2", join.trim()).map(drop)
}

#[test]
fn a_failed_init_keeps_a_swarm_that_is_in_use() -> Result<()> {
    let cluster = Cluster::unformed(1)?;
    cluster.script(
        "h1",
        "nft 'table ip block { chain in { type filter hook input priority 0; tcp dport 2377 drop; }; }'
        swarm init >/tmp/init.log 2>&1 &
        timeout 15 sh -c 'until echo text | swarm secret create kept -; do sleep 0.2; done'
        wait
        grep 'keeps trying' /tmp/init.log && nft delete table ip block",
    )?;
    cluster.wait_output("h1", "node ls", "Ready")?;
    cluster.cli("h1", "secret inspect kept").map(drop)
}
