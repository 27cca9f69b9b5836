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

/// A resolver that has an address for every name. It returns once it listens.
const WILDCARD_RESOLVER: &str = r#"python3 -c '
import os, socket
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
if os.fork():
    os._exit(0)
while True:
    query, client = server.recvfrom(512)
    question = query[12 : query.index(0, 12) + 5]
    is_a = question[-3] == 1
    header = query[:2] + bytes([0x81, 0x80, 0, 1, 0, is_a, 0, 0, 0, 0])
    record = bytes([0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 198, 51, 100, 7])
    server.sendto(header + question + record * is_a, client)
' >/dev/null 2>&1 </dev/null"#;

#[test]
fn a_wildcard_does_not_answer_for_a_name_without_a_task() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.cli("h1", "network create net")?;
    let pending = "--replicas 3 --constraint node.hostname==none --endpoint-mode dnsrr";
    let named = "--name db --network net --hostname member{{.Task.Slot}}";
    let image = busybox();
    cluster.cli(
        "h1",
        &format!("service create -d {named} {pending} {image}"),
    )?;
    cluster.server(
        "client",
        "h1",
        "--network net --dns 127.0.0.1 --dns-search corp.example",
    )?;
    // The host's glibc, with the resolv.conf of the task. The resolver ends with its PID namespace.
    let script = format!(
        r#"printf 'search corp.example\nnameserver 127.0.0.11\noptions ndots:0\n' >/run/resolv.conf
        mount --bind /run/resolv.conf /etc/resolv.conf
        {WILDCARD_RESOLVER}
        for name in member3 member3.net db tasks.db member4 member3.corp.example; do
            if getent ahosts $name >/dev/null; then echo $name; fi
        done"#
    );
    let isolated = format!("unshare --mount --pid --fork sh -e <<'INNER'\n{script}\nINNER");
    let resolved = cluster.inside("client", &isolated)?;
    ensure!(
        resolved.trim() == "member4\nmember3.corp.example",
        "{resolved}"
    );
    Ok(())
}
