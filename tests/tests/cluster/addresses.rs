//! Machines whose addresses change: leases that end, networks that come up late, firewalls.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, PATIENCE};
use swarm_tests::lab::wait_until;

const GATEWAY: &str = "172.30.99.254";

/// Takes a host's addresses away and gives it another one, as a DHCP client does.
pub fn readdress(cluster: &Cluster, host: &str, addr: &str) -> Result<()> {
    cluster.host_sh(
        host,
        &format!("ip addr flush dev eth0 && ip addr add {addr}/24 dev eth0 && ip route replace default via {GATEWAY}"),
    )?;
    Ok(())
}

fn wait_data_path(cluster: &Cluster, asked: &str, host: &str, addr: &str) -> Result<()> {
    let format = "{{.Description.DataPathAddr}} {{.Status.State}}";
    let wanted = format!("{addr} ready");
    wait_until(PATIENCE, &format!("{host} is known at {addr}"), || {
        let known = cluster.swarm(asked, &["node", "inspect", "--format", format, host])?;
        Ok((known.trim() == wanted).then_some(()))
    })
}

#[test]
fn a_worker_is_found_again_at_another_address_and_its_containers_stay() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.swarm("h1", &["network", "create", "--driver", "overlay", "net"])?;
    cluster.client("h1", "a", "h1", "net")?;
    cluster.client("h1", "b", "h2", "net")?;
    let talk = |cluster: &Cluster| -> Result<()> {
        wait_until(PATIENCE, "the two tasks reach each other", || {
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

    // While it does not.
    cluster.kill("h2")?;
    readdress(&cluster, "h2", "172.30.99.23")?;
    cluster.start("h2")?;
    wait_data_path(&cluster, "h1", "h2", "172.30.99.23")?;
    talk(&cluster)?;

    // It boots before its network is up.
    cluster.kill("h2")?;
    cluster.host_sh("h2", "ip addr flush dev eth0")?;
    cluster.start("h2")?;
    let info = cluster.swarm("h2", &["info"])?;
    ensure!(info.contains("no address yet"), "{info}");
    readdress(&cluster, "h2", "172.30.99.24")?;
    wait_data_path(&cluster, "h1", "h2", "172.30.99.24")?;
    talk(&cluster)?;
    let info = cluster.swarm("h2", &["info"])?;
    ensure!(!info.contains("Error"), "{info}");
    Ok(())
}

#[test]
fn an_address_that_was_written_down_is_missed_aloud() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    let addr = ["172.30.99.1", "172.30.99.2"];
    cluster.swarm("h1", &["init", "--advertise-addr", "eth0"])?;
    let token = cluster.swarm("h1", &["join-token", "-q", "worker"])?;
    let join = [
        "join",
        "--token",
        token.trim(),
        "--advertise-addr",
        addr[1],
        addr[0],
    ];
    cluster.swarm("h2", &join)?;
    cluster.wait_ready(PATIENCE)?;
    let mut cluster = cluster;
    cluster.kill("h2")?;
    readdress(&cluster, "h2", "172.30.99.22")?;
    cluster.start("h2")?;
    let reason = "no longer has the node's address 172.30.99.2";
    wait_until(PATIENCE, "the manager has the reason", || {
        let node = cluster.swarm("h1", &["node", "inspect", "--pretty", "h2"])?;
        Ok(node.contains(reason).then_some(()))
    })?;
    let info = cluster.swarm("h2", &["info"])?;
    ensure!(info.contains(reason), "{info}");
    readdress(&cluster, "h2", addr[1])?;
    wait_until(PATIENCE, "all is well again", || {
        let node = cluster.swarm("h1", &["node", "inspect", "--pretty", "h2"])?;
        let info = cluster.swarm("h2", &["info"])?;
        Ok((!node.contains(reason) && !info.contains("Error")).then_some(()))
    })
}

#[test]
fn managers_that_follow_move_one_by_one() -> Result<()> {
    let cluster = Cluster::up(3, 3)?;
    for (host, other, addr) in [("h2", "h1", "172.30.99.32"), ("h3", "h1", "172.30.99.33")] {
        readdress(&cluster, host, addr)?;
        let format = "{{.ManagerStatus.Addr}} {{.ManagerStatus.Reachability}}";
        let wanted = format!("{addr}:2377 reachable");
        wait_until(PATIENCE, &format!("{host} is a manager at {addr}"), || {
            let known = cluster.swarm(other, &["node", "inspect", "--format", format, host])?;
            Ok((known.trim() == wanted).then_some(()))
        })?;
        wait_until(PATIENCE, "it answers", || {
            Ok(cluster.swarm(host, &["node", "ls"]).ok())
        })?;
    }
    cluster.swarm("h1", &["network", "create", "--driver", "overlay", "net"])?;
    Ok(())
}

#[test]
fn workers_are_told_where_their_only_manager_is_now() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    cluster.swarm("h1", &["network", "create", "--driver", "overlay", "net"])?;
    cluster.client("h1", "b", "h2", "net")?;
    readdress(&cluster, "h1", "172.30.99.31")?;
    wait_until(PATIENCE, "the worker says what it misses", || {
        let info = cluster.swarm("h2", &["info"])?;
        Ok(
            (info.contains("not connected to any manager") && info.contains("swarm join"))
                .then_some(()),
        )
    })?;
    let token = wait_until(PATIENCE, "the manager serves again", || {
        Ok(cluster.swarm("h1", &["join-token", "-q", "worker"]).ok())
    })?;
    let join = ["join", "--token", token.trim(), "172.30.99.31"];
    cluster.swarm("h2", &join)?;
    cluster.wait_ready(PATIENCE)?;
    ensure!(cluster.swarm("h1", &["node", "ls", "-q"])?.lines().count() == 2);
    cluster.wait_running("h1", "b", 1)?;
    // A member that has a manager is one already.
    let mut again = vec!["swarm"];
    again.extend(join);
    let (code, said) = cluster.attempt("h2", &again)?;
    ensure!(
        code == Some(1) && said.contains("already part of a swarm"),
        "{said}"
    );
    Ok(())
}

#[test]
fn a_closed_firewall_is_named_with_its_port() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    cluster.swarm("h1", &["init"])?;
    let worker = cluster.swarm("h1", &["join-token", "-q", "worker"])?;
    let close = "nft add table inet closed && nft add chain inet closed in '{ type filter hook input priority 0; }' \
                 && nft add rule inet closed in tcp dport 2377 drop";
    let open = "nft delete table inet closed";
    cluster.host_sh("h1", close)?;
    let join = |token: &str| {
        cluster.attempt(
            "h2",
            &["swarm", "join", "--token", token.trim(), "172.30.99.1"],
        )
    };
    let (code, said) = join(&worker)?;
    ensure!(
        code == Some(1)
            && said.contains("172.30.99.1:2377")
            && said.contains("firewall allow this node to connect to TCP port 2377"),
        "{said}"
    );
    cluster.host_sh("h1", open)?;
    cluster.swarm("h2", &["join", "--token", worker.trim(), "172.30.99.1"])?;
    Ok(())
}
