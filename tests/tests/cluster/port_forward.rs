//! `swarm port-forward`, to tasks on another node.

use anyhow::{Result, ensure};
use swarm_lab::host_dir;
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::{Commands as _, quote};

/// Fills a connection to the echo server without reading, and meanwhile uses 20 others, each up to
/// the EOF that answers its half-close.
const ECHO_CLIENTS: &str = "
import os, select, socket
connect = lambda: socket.create_connection(('127.0.0.1', 7000), 60)
stalled, sent = connect(), 0
while select.select([], [stalled], [], 2)[1]:
    sent += stalled.send(bytes(65536))
    assert sent < 500e6, 'no back-pressure'
clients = [(connect(), os.urandom(30000)) for _ in range(20)]
for client, data in clients:
    client.sendall(data)
for client, data in clients + [(stalled, bytes(sent))]:
    client.shutdown(socket.SHUT_WR)
    assert client.makefile('rb').read() == data
";

#[test]
fn forwarded_ports_outlast_failed_connections_and_tasks_and_need_an_admin() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.stop("h1")?;
    cluster.host_sh(
        "h1",
        "echo 'docker-listen = \"0.0.0.0:2376\"' >>/etc/swarm/swarmd.toml",
    )?;
    cluster.start("h1")?;
    cluster.wait_ready_nodes("h1", 2)?;
    let serve = quote(
        "echo $SLOT$MARK >/tmp/index.html; httpd -p 127.0.0.1:80 -h /tmp; exec nc -ll -p 7000 -e cat",
    );
    let flags = "--init --replicas 2 --constraint node.hostname==h2 --env SLOT={{.Task.Slot}} --update-monitor 1s";
    cluster.create_service(
        "h1",
        "far",
        2,
        &format!("{flags} {} sh -c {serve}", busybox()),
    )?;
    cluster.cli("h1", "cert create -o /etc/swarm/admin --role admin ann")?;
    cluster.cli("h1", "cert create -o /etc/swarm/read --role read rob")?;
    let remote = format!(
        "swarm -H tcp://{}:2376 --cert-path /etc/swarm",
        cluster.addr("h1")?
    );
    cluster.wait_script("h1", &format!("{remote}/read version"))?;
    cluster.script_fails(
        "h1",
        &format!("timeout 60 {remote}/read port-forward far 0:80"),
        "permission denied",
    )?;
    cluster.script_fails("h1", "timeout 60 swarm port-forward none 0:80", "no such")?;

    let dir = host_dir("h1").display().to_string();
    let start = format!(
        "cd {dir}
        timeout 300 swarm port-forward far 8080:80 7000 8081:81 >all 2>&1 </dev/null & echo $!
        timeout 300 {remote}/admin port-forward far.2 0:80 >slot 2>&1 </dev/null & echo $!"
    );
    let pids = cluster.script("h1", &start)?.replace('\n', " ");
    let slot = cluster.wait_script("h1", &format!("grep -o '127.0.0.1:[0-9]*' {dir}/slot"))?;
    let both = format!("curl -sS 127.0.0.1:8080 {slot} | xargs");
    cluster.wait_script("h1", &format!("{both} | grep -x '1 2'"))?;
    cluster.script("h1", "curl -sSg 'http://[::1]:8080' | grep -x 1")?;
    cluster.script_fails(
        "h1",
        "timeout 60 swarm port-forward far 7000",
        "cannot listen",
    )?;

    for (host, parts) in [
        ("h1", ["audit", "ann", "/port-forward/80"]),
        ("h2", ["audit", "port-forward", "port 80 of task"]),
    ] {
        let log = cluster.log(host)?;
        let is_logged = log
            .lines()
            .any(|line| parts.iter().all(|part| line.contains(part)));
        ensure!(is_logged, "{parts:?}: {log}");
    }

    // kubernetes/kubectl#1169: one failed connection ended the command.
    cluster.script("h1", "! curl -s 127.0.0.1:8081")?;
    cluster.script("h1", &format!("grep 'cannot connect to port 81' {dir}/all"))?;
    // kubernetes/kubernetes#78446: abandoned connections blocked all later ones.
    cluster.script(
        "h1",
        &format!("/usr/bin/python3 -c {}", quote(ECHO_CLIENTS)),
    )?;
    // kubernetes/kubectl#686: connections kept going to a replaced task.
    cluster.cli("h1", "service update --env-add MARK=new far")?;
    cluster.wait_script("h1", &format!("{both} | grep -x '1new 2new'"))?;
    cluster.script("h1", &format!("kill {pids}"))?;
    Ok(())
}
