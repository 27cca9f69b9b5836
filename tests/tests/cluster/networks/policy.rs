//! Network policies: which services may connect to each other.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use super::{Steps as _, captured};
use crate::support::Commands as _;

#[test]
fn policy_allows_listed_services_counts_denials_and_resists_spoofing() -> Result<()> {
    let mut cluster = Cluster::unencrypted(2, 1)?;
    cluster.cli("h1", "cluster update --dispatcher-heartbeat 20s")?;
    cluster.cli("h1", "network create --ipv6 net")?;
    for (name, host) in [("web", "h1"), ("db", "h2"), ("near", "h2"), ("far", "h1")] {
        cluster.server(name, host, "--network net")?;
    }
    cluster.reaches("far", "db")?;
    let (web, db) = (cluster.addrs("web")?, cluster.addrs("db")?);
    // Sends an IPv4 and an IPv6 ping with web's address spoofed, and returns db's ping counters.
    let forge = |cluster: &Cluster, by: &str| {
        let mac = cluster.inside("db", "ip -o link show eth0 | grep -o '02:42[^ ]*'")?;
        // Without `nodad`, an IPv6 address cannot be bound until a kernel worker has run.
        for ((from, to), flag) in web.iter().zip(&db).zip(["", "nodad"]) {
            cluster.inside(
                by,
                &format!(
                    "ip address add {from} dev lo {flag}; ip neighbour replace {to} dev eth0 lladdr {mac}
                 ping -c 1 -W 0.3 -I {from} {to} || true; ip address flush lo scope global"
                ),
            )?;
        }
        cluster.inside(
            "db",
            "nstat -asz IcmpInEchos Icmp6InEchos | awk 'NR > 1 {print $2}' | xargs",
        )
    };
    // Without a policy it works, once both nodes know both addresses of the tasks.
    let unprotected = wait_until(WAIT_TIMEOUT, "both forged pings arrive", || {
        let counts = forge(&cluster, "far")?;
        let have_arrived = counts.split_whitespace().all(|count| count != "0");
        Ok(have_arrived.then_some(counts))
    })?;

    cluster.cli_fails("h1", "network update --allow web- net", "in quotes")?;
    cluster.cli("h1", "network update --allow 'web->db:80' net")?;
    let closed = |cluster: &Cluster, from: &str, url: &str| {
        wait_until(WAIT_TIMEOUT, &format!("{from} is refused at {url}"), || {
            Ok(cluster
                .fetch(from, url)
                .err()
                .filter(|error| error.to_string().contains("refused"))
                .map(drop))
        })
    };
    for addr in [db[0].clone(), format!("[{}]", db[1])] {
        closed(&cluster, "far", &addr)?;
        closed(&cluster, "near", &addr)?;
        closed(&cluster, "web", &format!("{addr}:81"))?;
        ensure!(cluster.fetch("web", &format!("{addr}/large"))?.len() == 1_000_000);
    }
    closed(&cluster, "db", "web")?;
    cluster.inside("db", "ping -c 1 172.30.99.254")?;
    // Rules and counters survive a restart of the agent.
    cluster.kill("h2")?;
    cluster.start("h2")?;
    cluster.wait_output("h1", "net check", "2 × web->db:81/tcp on net")?;
    for by in ["far", "near"] {
        ensure!(forge(&cluster, by)? == unprotected, "{by} can spoof web");
    }
    // A task cannot bypass the policy with its own VXLAN packets over the egress interface.
    cluster.inside("far", &format!("ip link add own up type vxlan id 4096 dstport 4789 remote 172.30.99.2; ip route add {} dev own; ip link set own arp off; ip neighbour add {0} dev own lladdr ff:ff:ff:ff:ff:ff", db[0]))?;
    ensure!(
        forge(&cluster, "far")? == unprotected,
        "far writes into the network"
    );
    cluster.inside("far", "ip link del own")?;
    // Nor can it receive overlay frames by making its node treat them as replies.
    let seen = captured(&cluster, || {
        let send = "import socket\nfor port in 4789, 4788:\n s = socket.socket(type=socket.SOCK_DGRAM); s.bind((\"\", port)); s.sendto(b\"from-%d\" % port, (\"172.30.99.2\", 50000))";
        cluster
            .inside("far", &format!("/usr/bin/python3 -c '{send}'"))
            .map(drop)
    })?;
    ensure!(
        seen.contains("from-4788") && !seen.contains("from-4789"),
        "{seen}"
    );
    let own = format!(
        "run --rm {} sh -c 'timeout 1 nslookup -port=4789 made-by-hand 172.30.99.2; timeout 1 nslookup -port=4788 harmless 172.30.99.2; true'",
        busybox()
    );
    let seen = captured(&cluster, || cluster.cli("h1", &own).map(drop))?;
    ensure!(
        seen.contains("harmless") && !seen.contains("made-by-hand"),
        "{seen}"
    );
    cluster.wait_output("h1", "net check near db:80", "--allow 'near->db:80' net")?;
    cluster.cli("h1", "net check web db:80")?;

    cluster.inside("db", "nft insert rule ip swarm-policy callers accept")?;
    cluster.wait_output("h1", "net check web db:80", "Repaired at policy")?;
    closed(&cluster, "near", &db[0])?;

    // A task that an update has not replaced yet keeps its access.
    cluster.server("old", "h1", "--network net")?;
    cluster.cli("h1", "network update --allow 'old->db:80' net")?;
    let task = cluster.tasks("h1", "old")?.remove(0).id;
    cluster.cli(
        "h1",
        "service update -d --network-rm net --update-order start-first --reserve-memory 900g old",
    )?;
    cluster.cli("h1", "network update --allow 'near->db:81' net")?;
    wait_until(WAIT_TIMEOUT, "db has the newest rules", || {
        cluster.fetch("near", "db:81").map(Some)
    })?;
    cluster.sh("h1", &task, "timeout 5 wget -qO- http://db")?;

    // A new task of web is allowed.
    cluster.cli("h1", "service update --force --update-monitor 1ms web")?;
    cluster.reaches("web", "db")?;
    cluster.cli("h1", "network update --allow-rm 'web->db:80/tcp' net")?;
    closed(&cluster, "web", "db")?;
    cluster.cli("h1", "network update --allow-all net")?;
    cluster.reaches("near", "db")
}

#[test]
fn removing_a_rule_ends_its_udp_flows() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.cli("h1", "network create net")?;
    cluster.cli(
        "h1",
        "network update --allow 'tv->cam:5000/udp' --allow 'tv->cam:5001/udp' net",
    )?;
    for name in ["tv", "cam"] {
        cluster.server(name, "h1", "--network net")?;
    }
    let (tv, cam) = (&cluster.addrs("tv")?[0], &cluster.addrs("cam")?[0]);
    let send = |by: &str, from: u16, to: &str, port: u16| {
        let script = format!(
            "import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.bind((\"\", {from})); s.sendto(b\"x\", (\"{to}\", {port}))"
        );
        cluster.inside(by, &format!("/usr/bin/python3 -c '{script}'"))
    };
    // One datagram opens each flow. A blocked reply fails at its sender.
    let arrived = || cluster.inside("cam", "nstat -asz UdpNoPorts | awk 'NR > 1 {print $2}'");
    for port in [5000, 5001] {
        let before = arrived()?;
        wait_until(WAIT_TIMEOUT, "the stream is open", || {
            send("tv", 6000, cam, port)?;
            Ok((arrived()? != before).then_some(()))
        })?;
        send("cam", port, tv, 6000)?;
    }
    cluster.cli("h1", "network update --allow-rm 'tv->cam:5000/udp' net")?;
    wait_until(WAIT_TIMEOUT, "the stream has ended", || {
        let refused = send("cam", 5000, tv, 6000).err();
        Ok(refused.filter(|error| error.to_string().contains("not permitted")))
    })?;
    send("tv", 6000, cam, 5001)?;
    send("cam", 5001, tv, 6000)?;
    // A rule for the opposite direction applies, although tv sent first.
    cluster.cli("h1", "network update --allow 'cam->tv:6000/udp' net")?;
    wait_until(WAIT_TIMEOUT, "cam may send by itself", || {
        send("cam", 5000, tv, 6000).map(Some)
    })
    .map(drop)
}
