//! A task's hostname, and a program that listens only on the address of that name.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use super::Steps as _;
use crate::support::Commands as _;

#[test]
fn a_hostname_resolves_for_other_tasks_and_displaces_no_service() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    cluster.cli("h1", "network create net")?;
    cluster.server("broker", "h2", "--network net --hostname rmq{{.Task.Slot}}")?;
    cluster.server("web", "h2", "--network net")?;
    cluster.server("impostor", "h1", "--network net --hostname web")?;
    cluster.server("client", "h1", "--network net")?;
    cluster.reaches("client", "broker")?;
    for name in ["rmq1", "RMQ1.net"] {
        ensure!(cluster.fetch("client", name)? == "page-of-broker", "{name}");
    }
    cluster.reaches("client", "web")?;
    for _ in 0..6 {
        ensure!(cluster.fetch("client", "web")? == "page-of-web");
    }
    Ok(())
}

#[test]
fn published_ports_reach_a_program_that_listens_on_its_overlay_address() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.cli("h1", "network create net")?;
    let flags = format!(
        "--stop-signal KILL --network net -p 8080:80 -p mode=host,published=9090,target=80 {}",
        busybox()
    );
    let script = "mkdir /www; cd /www; echo bound >index.html; exec httpd -f -p $(hostname -i):80";
    let args: Vec<&str> = flags.split(' ').chain(["sh", "-c", script]).collect();
    cluster.service("h1", "web", 1, &args)?;
    for port in [8080, 9090] {
        let fetch = format!("curl -sS -m 2 http://127.0.0.1:{port}");
        wait_until(WAIT_TIMEOUT, &format!("port {port} responds"), || {
            Ok(cluster
                .host_sh("h1", &fetch)?
                .contains("bound")
                .then_some(()))
        })?;
    }
    Ok(())
}
