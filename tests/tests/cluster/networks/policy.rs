//! Who may talk to whom.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, PATIENCE, busybox};
use swarm_tests::lab::wait_until;

use super::{Steps as _, captured};

#[test]
fn a_policy_lets_in_whom_it_names_counts_the_others_and_cannot_be_tricked() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.typed("cluster update --dispatcher-heartbeat 20s")?;
    cluster.typed("network create --ipv6 net")?;
    for (name, host) in [("web", "h1"), ("db", "h2"), ("near", "h2"), ("far", "h1")] {
        cluster.server(name, host, "--network net")?;
    }
    cluster.reaches("far", "db")?;
    let (web, db) = (cluster.addrs("web")?, cluster.addrs("db")?);
    // How many pings have arrived after one of each family under the address of web.
    let forge = |cluster: &Cluster, by: &str| {
        let mac = cluster.inside("db", "ip -o link show eth0 | grep -o '02:42[^ ]*'")?;
        for (from, to) in web.iter().zip(&db) {
            cluster.inside(
                by,
                &format!(
                    "ip address add {from} dev lo; ip neighbour replace {to} dev eth0 lladdr {mac}
                 ping -c 1 -W 0.3 -I {from} {to} || true; ip address flush lo scope global"
                ),
            )?;
        }
        cluster.inside(
            "db",
            "nstat -asz IcmpInEchos Icmp6InEchos | awk 'NR > 1 {print $2}' | xargs",
        )
    };
    ensure!(
        forge(&cluster, "far")? == "1 1\n",
        "without a policy it works"
    );

    cluster.refuses("network update --allow web- net", "in quotes")?;
    cluster.typed("network update --allow 'web->db:80' net")?;
    let closed = |cluster: &Cluster, from: &str, url: &str| {
        wait_until(PATIENCE, &format!("{from} is refused at {url}"), || {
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
    // Rules and counts outlast the agent.
    cluster.kill("h2")?;
    cluster.start("h2")?;
    cluster.says("net check", "2 × web->db:81/tcp on net")?;
    for by in ["far", "near"] {
        ensure!(forge(&cluster, by)? == "1 1\n", "{by} passes for web");
    }
    // Nor by VXLAN of its own making, over its way out.
    cluster.inside("far", &format!("ip link add own up type vxlan id 4096 dstport 4789 remote 172.30.99.2; ip route add {} dev own; ip link set own arp off; ip neighbour add {0} dev own lladdr ff:ff:ff:ff:ff:ff", db[0]))?;
    ensure!(
        forge(&cluster, "far")? == "1 1\n",
        "far writes into the network"
    );
    let own = format!(
        "run --rm {} sh -c 'timeout 1 nslookup -port=4789 made-by-hand 172.30.99.2; timeout 1 nslookup -port=4788 harmless 172.30.99.2; true'",
        busybox()
    );
    let seen = captured(&cluster, || cluster.typed(&own).map(drop))?;
    ensure!(
        seen.contains("harmless") && !seen.contains("made-by-hand"),
        "{seen}"
    );
    cluster.says("net check near db:80", "--allow 'near->db:80' net")?;
    cluster.typed("net check web db:80")?;

    // A new task of web is let in.
    cluster.typed("service update --force --update-monitor 1ms web")?;
    cluster.reaches("web", "db")?;
    cluster.typed("network update --allow-rm 'web->db:80/tcp' net")?;
    closed(&cluster, "web", "db")?;
    cluster.typed("network update --allow-all net")?;
    cluster.reaches("near", "db")
}
