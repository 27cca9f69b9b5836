//! Encrypted networks between nodes that have no direct path.

use anyhow::{Result, ensure};
use serde_json::Value;
use swarm_lab::{Lab, LabConfig, Link, Nat, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};
use swarm_tests::load::Fetcher;

use super::{Steps as _, firewall};
use crate::support::Commands as _;

/// Starts "a" on h2 and "b" on h3, each behind its own `nat`. The manager h1 runs no task.
fn pair(hosts: usize, nat: Option<Nat>) -> Result<Cluster> {
    let mut config = LabConfig::new(hosts, 1)?;
    for host in ["h2", "h3"] {
        config.nat.extend(nat.map(|nat| (host.to_owned(), nat)));
    }
    let cluster = Cluster::of(Lab::up(&config)?);
    cluster.cli("h1", "cluster update --dispatcher-heartbeat 20s")?;
    cluster.cli("h1", "network create --opt encrypted sealed")?;
    cluster.server("a", "h2", "--network sealed")?;
    cluster.server("b", "h3", "--network sealed")?;
    cluster.reaches("a", "b")?;
    Ok(cluster)
}

/// Waits until both ends use one of `relays` ("" = direct) and a large response arrives. Returns
/// that relay.
fn expect_way(cluster: &Cluster, relays: &[&str]) -> Result<String> {
    wait_until(WAIT_TIMEOUT, &format!("the way is in {relays:?}"), || {
        ensure!(cluster.fetch("a", "b/large")?.len() == 1_000_000);
        let report: Value =
            serde_json::from_str(&cluster.cli("h1", "net check --format json a b")?)?;
        let hops = report["Paths"][0]["Hops"].as_array().into_iter().flatten();
        let ways: Vec<&str> = hops.filter_map(|hop| hop["Via"].as_str()).collect();
        ensure!(
            ways.len() == 2 && ways[0] == ways[1] && relays.contains(&ways[0]),
            "{report}"
        );
        Ok(Some(ways[0].to_owned()))
    })
}

/// Runs a script in the namespace of a host's WireGuard devices.
fn in_mesh(cluster: &Cluster, host: &str, script: &str) -> Result<String> {
    let enter = "nsenter --net=/run/swarm/mesh/encrypted bash -e";
    cluster.host_sh(host, &format!("{enter} <<'END'\n{script}\nEND"))
}

#[test]
fn nodes_behind_symmetric_nats_talk_through_a_manager_even_while_it_restarts() -> Result<()> {
    let mut cluster = pair(3, Some(Nat::Symmetric))?;
    expect_way(&cluster, &["h1"])?;
    let task = cluster.tasks("h1", "a")?.remove(0).id;
    let addr = cluster.addrs("b")?.remove(0);
    let requests =
        format!("nsenter --net=/run/swarm/netns/{task} ping -i 0.02 -c 300 -w 30 {addr}");
    let lab = (*cluster).clone();
    let pinged = std::thread::spawn(move || lab.run("h2", &["sh", "-c", &requests]));
    cluster.kill("h1")?;
    cluster.kill("h3")?;
    cluster.start("h3")?;
    cluster.start("h1")?;
    let pinged = String::from_utf8(pinged.join().expect("no panic")?.stdout)?;
    ensure!(
        (1..=280).all(|number| pinged.contains(&format!("icmp_seq={number} ttl"))),
        "{pinged}"
    );
    expect_way(&cluster, &["h1"]).map(drop)
}

#[test]
fn nodes_behind_cone_nats_connect_directly_also_after_an_address_change() -> Result<()> {
    let cluster = pair(3, Some(Nat::Cone))?;
    expect_way(&cluster, &[""])?;
    cluster.renumber("h3")?;
    expect_way(&cluster, &[""]).map(drop)
}

#[test]
fn a_broken_path_takes_one_relay_after_another_and_returns() -> Result<()> {
    let cluster = pair(4, None)?;
    cluster.cut("h2", "h3")?;
    let first = expect_way(&cluster, &["h1", "h4"])?;
    firewall(&cluster, &first, "udp dport 4790")?;
    expect_way(&cluster, &[if first == "h1" { "h4" } else { "h1" }])?;
    cluster.heal()?;
    expect_way(&cluster, &[""]).map(drop)
}

#[test]
fn a_node_without_a_task_has_a_tunnel_only_while_a_path_is_broken() -> Result<()> {
    let cluster = pair(3, None)?;
    let has_no_tunnel = "[ ! -e /run/swarm/mesh/encrypted ] && ! ss -uln | grep :4790";
    cluster.script("h1", has_no_tunnel)?;
    cluster.cut("h2", "h3")?;
    expect_way(&cluster, &["h1"])?;
    cluster.heal()?;
    expect_way(&cluster, &[""])?;
    cluster.wait_script("h1", has_no_tunnel).map(drop)
}

#[test]
fn a_nearer_relay_and_a_new_key_take_over_and_no_request_fails() -> Result<()> {
    let cluster = pair(4, None)?;
    cluster.set_link("h4", Link::delayed(100))?;
    firewall(&cluster, "h1", "udp dport 4790")?;
    cluster.cut("h2", "h3")?;
    expect_way(&cluster, &["h4"])?;
    let load = Fetcher::start(&cluster, "h2", "a.1", "http://b")?;
    firewall(&cluster, "h1", "")?;
    expect_way(&cluster, &["h1"])?;
    cluster.cli("h1", "network update --rotate-keys sealed")?;
    expect_way(&cluster, &["h1"])?;
    load.finish(&cluster, "h2", 1)?;
    Ok(())
}

#[test]
fn a_path_that_is_broken_one_way_is_relayed_also_with_a_strict_rp_filter() -> Result<()> {
    let cluster = pair(3, None)?;
    let strict = "echo 1 | tee /proc/sys/net/ipv4/conf/*/rp_filter";
    for host in ["h2", "h3"] {
        in_mesh(&cluster, host, strict)?;
    }
    firewall(&cluster, "h3", "ip saddr 172.30.99.2")?;
    wait_until(WAIT_TIMEOUT, "h1 has a tunnel", || {
        in_mesh(&cluster, "h1", strict).map(Some)
    })?;
    expect_way(&cluster, &["h1"]).map(drop)
}

#[test]
fn a_relay_has_no_access_to_the_overlay_until_it_runs_a_task_there() -> Result<()> {
    let cluster = pair(3, None)?;
    cluster.cut("h2", "h3")?;
    expect_way(&cluster, &["h1"])?;
    let show = "ip -o -4 address show swarm-tunnel | awk '{print $4}' | cut -d/ -f1";
    let addr = in_mesh(&cluster, "h2", show)?;
    let relay = in_mesh(&cluster, "h1", show)?;
    // Count the relay's datagrams before and after the node's own rules.
    for (chain, priority) in [("arrived", -10), ("passed", 10)] {
        let hook = format!("type filter hook input priority {priority}");
        let rule = format!("ip saddr {} udp dport 4789 counter", relay.trim());
        in_mesh(
            &cluster,
            "h2",
            &format!("nft 'table ip seen {{ chain {chain} {{ {hook}; {rule}; }}; }}'"),
        )?;
    }
    let has_counted = |chain: &str| -> Result<bool> {
        let listed = in_mesh(&cluster, "h2", &format!("nft list chain ip seen {chain}"))?;
        Ok(!listed.contains("packets 0 "))
    };
    wait_until(WAIT_TIMEOUT, "a datagram arrives", || {
        in_mesh(
            &cluster,
            "h1",
            &format!("echo >/dev/udp/{}/4789", addr.trim()),
        )?;
        Ok(has_counted("arrived")?.then_some(()))
    })?;
    ensure!(!has_counted("passed")?);
    cluster.server("c", "h1", "--network sealed")?;
    cluster.reaches("c", "a")
}
