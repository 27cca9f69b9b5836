//! Encrypted networks.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use super::{Steps as _, captured, firewall, form, signal_helper};
use crate::support::Commands as _;

/// Returns the WireGuard keys that the nodes have for each other.
fn keys(cluster: &Cluster) -> Result<Vec<String>> {
    let report = cluster.cli("h1", "net check a b")?;
    Ok(report
        .lines()
        .filter_map(|line| Some(line.split_once(", key ")?.1.to_owned()))
        .collect())
}

#[test]
fn encrypted_network_never_uses_cleartext_even_if_its_tunnel_fails() -> Result<()> {
    let mut cluster = Cluster::unencrypted(2, 1)?;
    cluster.cli("h1", "cluster update --dispatcher-heartbeat 20s")?;
    cluster.cli("h1", "network create --opt encrypted --ipv6 sealed")?;
    cluster.cli("h1", "network create open")?;
    cluster.server("a", "h1", "--network sealed --network open")?;
    cluster.server("b", "h2", "--network sealed")?;
    cluster.server("c", "h2", "--network open")?;
    let seen = captured(&cluster, || {
        cluster.reaches("a", "c")?;
        cluster.reaches("a", "b")?;
        ensure!(cluster.fetch("a", "b/large")?.len() == 1_000_000);
        cluster.host_sh(
            "h2",
            "nsenter --net=/run/swarm/mesh/encrypted ip link del swarm-tunnel",
        )?;
        cluster.reaches("b", "a")?;
        // Without its overlay route, a container does not fall back to its egress interface.
        cluster.inside("a", "ip route del 10.0.0.0/24 dev eth0; bash -c 'echo page-of-a >/dev/udp/10.0.0.5/9' || true; ip route add 10.0.0.0/24 dev eth0")?;
        if cluster
            .wait_output("h1", "net check a b", "completed a handshake with")?
            .contains("helper process")
        {
            signal_helper(&cluster, "h1", "tunnel", "STOP")?;
        }
        cluster.reaches("a", "b")
    })?;
    ensure!(
        seen.contains("page-of-c") && seen.contains(".4790: "),
        "the capture sees nothing"
    );
    ensure!(
        !seen.contains("page-of-a") && !seen.contains("page-of-b") && !seen.contains("vni 4096")
    );

    // Unencrypted packets are not accepted either.
    let (a, b) = (&cluster.addrs("a")?[0], &cluster.addrs("b")?[0]);
    let mac = cluster.inside("b", "ip -o link show eth0 | grep -o '02:42[^ ]*'")?;
    let pings = || cluster.inside("b", "nstat -asz IcmpInEchos");
    let before = pings()?;
    cluster.in_switch(&format!(
        "ip link add forged up type vxlan id 4096 dstport 4789 remote 172.30.99.2 && ip address add {a}/24 dev forged &&
         ip neighbour add {b} dev forged lladdr {} && ! ping -c 1 -W 1 {b}", mac.trim()
    ))?;
    ensure!(pings()? == before, "a forged packet has arrived");

    // No packet is lost while swarmd is down or starting.
    cluster.wait_output("h1", "net check a b", "No problems found")?;
    let old = keys(&cluster)?;
    cluster.kill("h2")?;
    ensure!(cluster.fetch("a", "b")? == "page-of-b");
    let lab = (*cluster).clone();
    let task = cluster.tasks("h1", "a")?.remove(0).id;
    let ping = format!("nsenter --net=/run/swarm/netns/{task} ping -i 0.01 -c 300 -w 30 {b}");
    let pinged = std::thread::spawn(move || lab.run("h1", &["sh", "-c", &ping]));
    cluster.start("h2")?;
    let pinged = String::from_utf8(pinged.join().expect("no panic")?.stdout)?;
    ensure!(
        (1..=250).all(|number| pinged.contains(&format!("icmp_seq={number} ttl"))),
        "{pinged}"
    );
    cluster.wait_output("h1", "net check a b", "No problems found")?;
    ensure!(old.len() == 2 && keys(&cluster)? == old);

    cluster.cli("h1", "network update --rotate-keys sealed")?;
    wait_until(WAIT_TIMEOUT, "both have new keys", || {
        let new = keys(&cluster)?;
        Ok((new.len() == 2 && new.iter().all(|key| !old.contains(key))).then_some(()))
    })?;
    cluster.cli_fails("h1", "network update --rotate-keys open", "not encrypted")?;

    cluster.cli("h1", "service rm b c")?;
    wait_until(WAIT_TIMEOUT, "no trace is left", || {
        cluster
            .host_sh(
                "h2",
                "! ss -uln | grep :47 && ! grep swarm/mesh /proc/mounts",
            )
            .map(Some)
    })
    .map(drop)
}

#[test]
fn node_behind_nat_works_and_a_closed_port_is_reported() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    // The switch is h2's NAT router, so no other node can reach h2's address.
    cluster.in_switch(
        "ip link set h2 nomaster && ip address add 192.168.7.1/24 dev h2 && sysctl -qw net.ipv4.ip_forward=1 &&
         nft 'add table ip home; add chain ip home out { type nat hook postrouting priority 100; };
              add rule ip home out ip saddr 192.168.7.2 masquerade random;
              add chain ip home in { type filter hook forward priority 0; }; add rule ip home in oifname h2 ct state new drop'",
    )?;
    cluster.host_sh("h2", "ip address flush eth0 && ip address add 192.168.7.2/24 dev eth0 && ip route add default via 192.168.7.1")?;
    form(&cluster, "--data-path-port 7000", "172.30.99.1")?;
    firewall(&cluster, "h1", "udp dport 7001")?;
    cluster.cli("h1", "network create --ingress --opt encrypted ingress")?;
    cluster.cli("h1", "network create --opt encrypted sealed")?;
    cluster.server("a", "h1", "--network sealed")?;
    cluster.server("b", "h2", "--network sealed --publish 8080:80")?;
    let report = cluster.wait_output("h1", "status", "no WireGuard handshake with h2")?;
    ensure!(report.contains("let UDP port 7001 through"), "{report}");
    cluster.wait_output("h1", "net check a b", "Broken at encryption")?;
    let refused = cluster.fetch("a", "b").expect_err("it is not ready for h1");
    ensure!(refused.to_string().contains("refused"), "{refused}");
    firewall(&cluster, "h1", "")?;
    cluster.reaches("a", "b")?;
    cluster.wait_output(
        "h1",
        "net check a b",
        "completed a handshake with h2 at 172.30.99.254:",
    )?;
    ensure!(cluster.in_switch("curl -sSm 5 172.30.99.1:8080")? == "page-of-b\n");
    let old = keys(&cluster)?;
    cluster.cli("h1", "network update --rotate-keys sealed")?;
    wait_until(WAIT_TIMEOUT, "they have new keys", || {
        Ok(keys(&cluster)?
            .iter()
            .all(|key| !old.contains(key))
            .then_some(()))
    })?;
    cluster.reaches("a", "b")
}

/// Forms a cluster of three nodes, in which the service a on h2 publishes port 8080.
fn site_with_two_workers() -> Result<Cluster> {
    let cluster = Cluster::up(3, 1)?;
    cluster.server("a", "h2", "--publish 8080:80")?;
    wait_for_page_at(&cluster, "h3")?;
    Ok(cluster)
}

fn page_at(cluster: &Cluster, host: &str) -> Result<String> {
    cluster.in_switch(&format!("curl -sSm 5 {}:8080", cluster.addr(host)?))
}

fn wait_for_page_at(cluster: &Cluster, host: &str) -> Result<()> {
    wait_until(WAIT_TIMEOUT, &format!("{host} serves the page"), || {
        Ok((page_at(cluster, host)? == "page-of-a\n").then_some(()))
    })
}

#[test]
fn a_worker_that_reboots_without_a_manager_reaches_its_peers() -> Result<()> {
    let mut cluster = site_with_two_workers()?;
    cluster.stop("h1")?;
    cluster.reboot("h3")?;
    wait_for_page_at(&cluster, "h3")
}

#[test]
fn keys_are_rotated_only_while_every_node_can_learn_them() -> Result<()> {
    let mut cluster = site_with_two_workers()?;
    let rotate = "network update --rotate-keys ingress";
    let key_of_h2 = "cat /var/lib/swarm/tunnel-key.json | sha256sum";
    let old = cluster.host_sh("h2", key_of_h2)?;
    // The managers still list the node as Ready.
    cluster.kill("h3")?;
    cluster.cli_fails("h1", rotate, "no response from h3")?;
    assert_eq!(page_at(&cluster, "h3")?, "page-of-a\n");
    assert_eq!(cluster.host_sh("h2", key_of_h2)?, old);

    cluster.start("h3")?;
    cluster.wait_script("h1", &format!("swarm {rotate}"))?;
    wait_until(WAIT_TIMEOUT, "h2 has a new key", || {
        Ok((cluster.host_sh("h2", key_of_h2)? != old).then_some(()))
    })?;
    wait_for_page_at(&cluster, "h3")?;
    cluster.cli("h3", "leave")?;
    let has_no_key = "[ ! -e /var/lib/swarm/tunnel-key.json ]";
    cluster.host_sh("h3", has_no_key).map(drop)
}
