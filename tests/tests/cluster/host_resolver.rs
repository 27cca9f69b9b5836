//! Containers on the host network and the default bridge follow the host's DNS servers.

use anyhow::Result;
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

#[test]
fn the_host_network_follows_the_name_servers_also_after_a_restart() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let line = format!("--init --network host {} sleep 600", busybox());
    cluster.create_service("h1", "task", 1, &line)?;
    cluster.stop("h1")?;
    cluster.start("h1")?;
    let has = |name: &str, server: &str| {
        cluster.wait_script(
            "h1",
            &format!("swarm exec {name} grep -x 'nameserver {server}' /etc/resolv.conf"),
        )
    };
    cluster.script("h1", "echo nameserver 127.0.0.2 >/etc/resolv.conf")?;
    has("task.1", "127.0.0.2")?;
    cluster.cli("h1", &format!("run -d --name alone {line}"))?;
    cluster.cli("h1", &format!("run -d --name own --dns 127.0.0.9 {line}"))?;
    cluster.script("h1", "echo nameserver 127.0.0.3 >/etc/resolv.conf")?;
    has("task.1", "127.0.0.3")?;
    has("alone", "127.0.0.3")?;
    has("own", "127.0.0.9")?;

    cluster.cli(
        "h1",
        &format!("run -d --init --name bridged {} sleep 600", busybox()),
    )?;
    let own = cluster.addr("h1")?.to_string();
    for (server, seen) in [(own.as_str(), own.as_str()), ("127.0.0.2", "127.0.0.11")] {
        cluster.script("h1", &format!("echo nameserver {server} >/etc/resolv.conf"))?;
        has("bridged", seen)?;
    }
    Ok(())
}
