//! Standalone containers, started with `docker` on their nodes, on attachable overlay networks.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox, nginx};

use crate::support::Commands as _;

/// Runs `docker` against a host's own socket.
fn docker(cluster: &Cluster, host: &str, line: &str) -> Result<String> {
    cluster.host_sh(
        host,
        &format!("exec 2>&1; docker -H unix:///run/swarm/docker.sock {line}"),
    )
}

#[test]
fn standalone_container_is_a_full_member_of_an_attachable_network() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    let (nginx, busybox) = (nginx(), busybox());
    docker(
        &cluster,
        "h1",
        "network create --driver overlay --attachable --subnet 10.77.0.0/24 open",
    )?;
    docker(&cluster, "h1", "network create --driver overlay closed")?;
    let refused = docker(
        &cluster,
        "h2",
        &format!("run --network closed {busybox} true; echo $?"),
    )?;
    ensure!(
        refused.contains("network closed not manually attachable")
            && refused.trim().ends_with("125"),
        "{refused}"
    );

    // A container on a worker resolves by name and by alias, from other nodes and from a task.
    let web =
        format!("run -d --name web --network open --ip 10.77.0.77 --network-alias www {nginx}");
    docker(&cluster, "h2", &web)?;
    for name in ["web", "www"] {
        let get = format!("run --rm --network open {busybox} wget -qO- http://{name}");
        let page = docker(&cluster, "h3", &get)?;
        ensure!(page.contains("Welcome to nginx!"), "{page}");
    }
    cluster.client("h1", "client", "h1", "open")?;
    let page = cluster.sh("h1", "client.1", "wget -qO- http://www && ping -c 1 web")?;
    ensure!(page.contains("10.77.0.77"), "{page}");
    // The container reaches the task too.
    let ping = docker(&cluster, "h2", "exec web ping -c 1 client")?;
    ensure!(ping.contains("10.77.0."), "{ping}");
    let seen = docker(&cluster, "h2", "network inspect open")?;
    ensure!(seen.contains("10.77.0.77/24"), "{seen}");

    // A restart of `swarmd` does not affect the container.
    cluster.kill("h2")?;
    let page = cluster.sh("h1", "client.1", "wget -qO- http://web")?;
    ensure!(page.contains("Welcome to nginx!"), "{page}");
    cluster.start("h2")?;
    let page = cluster.sh("h1", "client.1", "wget -qO- http://web")?;
    ensure!(page.contains("Welcome to nginx!"), "{page}");

    // The running container is disconnected and connected again.
    docker(&cluster, "h2", "network disconnect open web")?;
    wait_until(WAIT_TIMEOUT, "its name is gone", || {
        let lookup = cluster.sh("h1", "client.1", "nslookup -type=a web. || echo unknown")?;
        Ok(lookup.contains("unknown").then_some(()))
    })?;
    docker(&cluster, "h2", "network connect --alias again open web")?;
    let page = cluster.sh("h1", "client.1", "wget -qO- http://again")?;
    ensure!(page.contains("Welcome to nginx!"), "{page}");

    // The network leaves a node with its last container, and can then be removed.
    docker(&cluster, "h2", "rm -f web")?;
    docker(&cluster, "h1", "service rm client")?;
    for host in ["h2", "h3"] {
        wait_until(WAIT_TIMEOUT, "nothing of the network is left", || {
            let links = cluster.host_sh(host, "ip -d link | grep -c vxlan || true")?;
            Ok((links.trim() == "0").then_some(()))
        })?;
    }
    wait_until(WAIT_TIMEOUT, "the network is free", || {
        let removed = docker(&cluster, "h1", "network rm open || echo held")?;
        Ok((!removed.contains("held")).then_some(()))
    })
}

#[test]
fn leaving_node_detaches_its_containers_from_overlays() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    docker(
        &cluster,
        "h1",
        "network create -d overlay --attachable --subnet 10.77.0.0/24 open",
    )?;
    docker(
        &cluster,
        "h2",
        &format!("run -d --name own --network open {}", nginx()),
    )?;
    docker(
        &cluster,
        "h1",
        "network create -d overlay --attachable --subnet 10.77.1.0/24 second",
    )?;
    docker(&cluster, "h2", "network connect second own")?;
    // From here on, the manager's state comes from a snapshot.
    cluster.cli("h1", "recover --force")?;
    let output = cluster.cli("h1", "init --force-new-cluster --autolock")?;
    ensure!(output.contains("SWMKEY"), "{output}");
    cluster.cli("h2", "leave")?;
    let addresses = docker(&cluster, "h2", "exec own ip address")?;
    ensure!(!addresses.contains("10.77."), "{addresses}");
    let networks = docker(
        &cluster,
        "h2",
        "inspect -f '{{len .NetworkSettings.Networks}}' own",
    )?;
    ensure!(networks.trim() == "0", "{networks}");
    cluster.host_sh("h2", "! ss -uln | grep -e :4789 -e :4790")?;
    wait_until(WAIT_TIMEOUT, "the node is removed", || {
        docker(&cluster, "h1", "node rm -f h2").map(Some)
    })?;
    wait_until(WAIT_TIMEOUT, "the network is free", || {
        docker(&cluster, "h1", "network rm open").map(Some)
    })
    .map(drop)
}
