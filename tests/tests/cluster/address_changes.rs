//! Nodes whose addresses change: expired DHCP leases, networks that come up late, firewalls.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use crate::support::Commands as _;

const GATEWAY: &str = "172.30.99.254";

/// Replaces a host's addresses with `addr`, as a DHCP client does.
pub fn readdress(cluster: &Cluster, host: &str, addr: &str) -> Result<()> {
    cluster.host_sh(
        host,
        &format!("ip addr flush dev eth0 && ip addr add {addr}/24 dev eth0 && ip route replace default via {GATEWAY}"),
    )?;
    Ok(())
}

fn wait_data_path(cluster: &Cluster, via: &str, host: &str, addr: &str) -> Result<()> {
    let format = "{{.Description.DataPathAddr}} {{.Status.State}}";
    let wanted = format!("{addr} ready");
    wait_until(WAIT_TIMEOUT, &format!("{host} is known at {addr}"), || {
        let known = cluster.cli(via, &format!("node inspect --format '{format}' {host}"))?;
        Ok((known.trim() == wanted).then_some(()))
    })
}

#[test]
fn worker_reconnects_from_a_new_address_and_keeps_its_containers() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.cli("h1", "network create --driver overlay net")?;
    cluster.client("h1", "a", "h1", "net")?;
    cluster.client("h1", "b", "h2", "net")?;
    let talk = |cluster: &Cluster| -> Result<()> {
        wait_until(WAIT_TIMEOUT, "the two tasks reach each other", || {
            cluster.sh("h1", "a.1", "ping -c 1 -W 2 tasks.b")?;
            cluster.sh("h2", "b.1", "ping -c 1 -W 2 tasks.a")?;
            Ok(Some(()))
        })
    };
    talk(&cluster)?;

    // While swarmd runs.
    readdress(&cluster, "h2", "172.30.99.22")?;
    wait_data_path(&cluster, "h1", "h2", "172.30.99.22")?;
    talk(&cluster)?;

    // While swarmd is down.
    cluster.kill("h2")?;
    readdress(&cluster, "h2", "172.30.99.23")?;
    cluster.start("h2")?;
    wait_data_path(&cluster, "h1", "h2", "172.30.99.23")?;
    talk(&cluster)?;

    // The host boots before its network is up.
    cluster.kill("h2")?;
    cluster.host_sh("h2", "ip addr flush dev eth0")?;
    cluster.start("h2")?;
    let info = cluster.cli("h2", "info")?;
    ensure!(info.contains("no address yet"), "{info}");
    readdress(&cluster, "h2", "172.30.99.24")?;
    wait_data_path(&cluster, "h1", "h2", "172.30.99.24")?;
    talk(&cluster)?;
    let info = cluster.cli("h2", "info")?;
    ensure!(!info.contains("Error"), "{info}");
    Ok(())
}

#[test]
fn losing_an_explicit_advertise_address_is_reported() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    let addr = ["172.30.99.1", "172.30.99.2"];
    cluster.cli("h1", "init --advertise-addr eth0")?;
    let token = cluster.cli("h1", "join-token -q worker")?;
    let join = format!(
        "join --token {} --advertise-addr {} {}",
        token.trim(),
        addr[1],
        addr[0]
    );
    cluster.cli("h2", &join)?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    let mut cluster = cluster;
    cluster.kill("h2")?;
    readdress(&cluster, "h2", "172.30.99.22")?;
    cluster.start("h2")?;
    let reason = "no longer has the node's address 172.30.99.2";
    wait_until(WAIT_TIMEOUT, "the manager reports the reason", || {
        let node = cluster.cli("h1", "node inspect --pretty h2")?;
        Ok(node.contains(reason).then_some(()))
    })?;
    let info = cluster.cli("h2", "info")?;
    ensure!(info.contains(reason), "{info}");
    readdress(&cluster, "h2", addr[1])?;
    wait_until(WAIT_TIMEOUT, "the error is cleared", || {
        let node = cluster.cli("h1", "node inspect --pretty h2")?;
        let info = cluster.cli("h2", "info")?;
        Ok((!node.contains(reason) && !info.contains("Error")).then_some(()))
    })
}

#[test]
fn followers_change_their_addresses_one_by_one() -> Result<()> {
    let cluster = Cluster::up(3, 3)?;
    for (host, other, addr) in [("h2", "h1", "172.30.99.32"), ("h3", "h1", "172.30.99.33")] {
        readdress(&cluster, host, addr)?;
        let format = "{{.ManagerStatus.Addr}} {{.ManagerStatus.Reachability}}";
        let wanted = format!("{addr}:2377 reachable");
        wait_until(
            WAIT_TIMEOUT,
            &format!("{host} is a manager at {addr}"),
            || {
                let known =
                    cluster.cli(other, &format!("node inspect --format '{format}' {host}"))?;
                Ok((known.trim() == wanted).then_some(()))
            },
        )?;
        wait_until(WAIT_TIMEOUT, "it answers", || {
            Ok(cluster.cli(host, "node ls").ok())
        })?;
    }
    cluster.cli("h1", "network create --driver overlay net")?;
    Ok(())
}

#[test]
fn worker_rejoins_its_only_manager_at_a_new_address() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    cluster.cli("h1", "network create --driver overlay net")?;
    cluster.client("h1", "b", "h2", "net")?;
    readdress(&cluster, "h1", "172.30.99.31")?;
    wait_until(
        WAIT_TIMEOUT,
        "the worker reports that it has no manager",
        || {
            let info = cluster.cli("h2", "info")?;
            Ok(
                (info.contains("not connected to any manager") && info.contains("swarm join"))
                    .then_some(()),
            )
        },
    )?;
    let token = wait_until(WAIT_TIMEOUT, "the manager serves again", || {
        Ok(cluster.cli("h1", "join-token -q worker").ok())
    })?;
    let join = format!("join --token {} 172.30.99.31", token.trim());
    cluster.cli("h2", &join)?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    ensure!(cluster.cli("h1", "node ls -q")?.lines().count() == 2);
    cluster.wait_running("h1", "b", 1)?;
    // A node that is connected to a manager cannot join again.
    let (code, output) = cluster.try_cli("h2", &join)?;
    ensure!(
        code == Some(1) && output.contains("already part of a swarm"),
        "{output}"
    );
    Ok(())
}

#[test]
fn join_error_names_the_firewalled_port() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    cluster.cli("h1", "init")?;
    let worker = cluster.cli("h1", "join-token -q worker")?;
    let close = "nft add table inet closed && nft add chain inet closed in '{ type filter hook input priority 0; }' \
                 && nft add rule inet closed in tcp dport 2377 drop";
    let open = "nft delete table inet closed";
    cluster.host_sh("h1", close)?;
    let join =
        |token: &str| cluster.try_cli("h2", &format!("join --token {} 172.30.99.1", token.trim()));
    let (code, output) = join(&worker)?;
    ensure!(
        code == Some(1)
            && output.contains("172.30.99.1:2377")
            && output.contains("firewall allows this node to connect to TCP port 2377"),
        "{output}"
    );
    cluster.host_sh("h1", open)?;
    cluster.cli("h2", &format!("join --token {} 172.30.99.1", worker.trim()))?;
    Ok(())
}
