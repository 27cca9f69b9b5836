//! Every client of a published port is answered, however the host routes.
//!
//! Each [`Shape`] connects h2 to a namespace "outside" over a link "way". The client is behind that
//! link and has no other, so a reply that leaves the host another way never arrives.

mod echo;
mod shapes;

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use self::echo::{EchoServer, Protocol};
use self::shapes::Shape;
use super::form;
use crate::support::Commands as _;

/// The ways to publish a port, and their port numbers on h2.
const WAYS_IN: [(&str, u16); 3] = [("mesh", 8001), ("host mode", 8002), ("run -p", 8003)];

/// Publishes [`WAYS_IN`], and serves them from inside the containers. The mesh has one backend on
/// h2 and one on h1.
fn publish(cluster: &Cluster) -> Result<Vec<EchoServer>> {
    let (port, idle) = (echo::PORT, format!("{} sleep 1000000", busybox()));
    cluster.cli(
        "h1",
        "network create --ingress --subnet 10.255.0.0/24 ingress",
    )?;
    cluster.cli("h1", "network create --subnet 10.7.0.0/24 net")?;
    let both = |flag: String| format!("{flag}tcp {flag}udp");
    let mesh = both(format!("-p 8001:{port}/"));
    let host = both(format!(
        "-p mode=host,published=8002,target={port},protocol="
    ));
    let flags = format!("--mode global --network net {mesh} {host} {idle}");
    let tasks = cluster.create_service("h1", "echo", 2, &flags)?;
    let mut namespaces = Vec::new();
    for task in tasks {
        namespaces.push(cluster.open_file(&task.node, &format!("/run/swarm/netns/{}", task.id))?);
    }
    let ports = both(format!("-p 8003:{port}/"));
    let run = format!("swarm inspect -f '{{{{.State.Pid}}}}' $(swarm run -d {ports} {idle})");
    let pid = cluster.script("h2", &run)?;
    namespaces.push(cluster.open_file("h2", &format!("/proc/{pid}/ns/net"))?);
    namespaces.iter().map(EchoServer::start).collect()
}

/// Checks each way in with TCP and UDP, and names all that fail.
fn check(cluster: &Cluster, shape: &Shape) -> Result<()> {
    cluster.script("h2", &shape.set_up())?;
    let outside = cluster.open_file("h2", "/run/netns/outside")?;
    let (client, called): (IpAddr, IpAddr) = (shape.client.parse()?, shape.called.parse()?);
    let cell = |port: u16, protocol: Protocol| {
        // Twice, to reach both backends of the mesh.
        for _ in 0..2 {
            let seen = echo::call(&outside, protocol, client, SocketAddr::new(called, port))?;
            ensure!(seen == client || shape.translated, "the server saw {seen}");
        }
        Ok(())
    };
    let answered = wait_until(WAIT_TIMEOUT, "every way in answers", || {
        let mut failures = Vec::new();
        for (way, port) in WAYS_IN {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                let failed = cell(port, protocol).err();
                failures.extend(failed.map(|error| format!("{way}, {protocol:?}: {error}")));
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("; "));
        Ok(Some(()))
    });
    cluster.script("h2", &shape.tear_down())?;
    answered.with_context(|| format!("{} (client {client})", shape.name))
}

fn check_all(cluster: &Cluster, shapes: &[Shape]) -> Result<()> {
    let failures = shapes
        .iter()
        .filter_map(|shape| check(cluster, shape).err());
    let failures: Vec<String> = failures.map(|error| format!("{error:#}")).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[test]
fn replies_leave_the_way_their_requests_came() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let _servers = publish(&cluster)?;
    check_all(&cluster, shapes::ROUTING)
}

#[test]
fn clients_with_addresses_of_the_cluster_are_answered() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let _servers = publish(&cluster)?;
    check_all(
        &cluster,
        &shapes::OVERLAPPING_CLIENTS.map(Shape::overlapping),
    )
}

#[test]
fn hosts_without_ipv4_serve_ipv4_only_containers() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    for host in ["h1", "h2"] {
        let add = format!("ip address add fd99::{}/64 dev eth0 nodad", &host[1..]);
        cluster.script(host, &add)?;
    }
    form(&cluster, "--advertise-addr fd99::1", "[fd99::1]")?;
    // The lab's registry needs IPv4, so remove it only once the images are there.
    let _servers = publish(&cluster)?;
    for host in ["h1", "h2"] {
        cluster.script(host, "ip -4 address flush dev eth0")?;
    }
    check(&cluster, &shapes::IPV6_UPLINK)
}
