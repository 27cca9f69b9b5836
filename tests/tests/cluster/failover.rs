//! What clients see when a node is silent, or dead.

use std::time::Duration;

use anyhow::{Result, ensure};
use swarm_lab::{cgroup, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};
use swarm_tests::steady_load::{Server, SteadyLoad};

use crate::https::{create_certificate, curl};
use crate::support::Commands as _;

/// Returns a script that starts a service on h2, from where it can move to h3.
fn on_h2(name: &str, rest: &str) -> String {
    format!(
        "swarm service create --name {name} --network net --update-monitor 1ms --constraint node.role==worker \
            --constraint node.hostname==h2 {rest}
        swarm service update --constraint-rm node.hostname==h2 {name}\n"
    )
}

fn cluster(options: &str) -> Result<Cluster> {
    let cluster = Cluster::up(3, 1)?;
    cluster.cli("h1", &format!("network create -d overlay {options} net"))?;
    Ok(cluster)
}

fn wait_tasks(cluster: &Cluster, service: &str, expected: &str) -> Result<()> {
    let format = "'{{.Node}} {{.DesiredState}} {{.CurrentState}}'";
    let script = format!("swarm service ps --format {format} {service} | grep '^{expected}'");
    cluster.wait_script("h1", &script).map(drop)
}

/// Starts a client of port 8080 for each node.
fn start_clients(cluster: &Cluster) -> Result<Vec<SteadyLoad>> {
    let start = |host: &String| {
        let addr = format!("{}:8080", cluster.addr(host)?);
        cluster.wait_script("h1", &format!("curl -sSf -m 2 {addr}/host"))?;
        let (netns, timeout) = (cluster.switch_netns()?, Duration::from_secs(10));
        Ok(SteadyLoad::every(
            netns,
            Server::Http(addr.parse()?),
            timeout,
            Duration::from_millis(100),
        ))
    };
    cluster.hosts().iter().map(start).collect()
}

fn ensure_none_failed(clients: Vec<SteadyLoad>) -> Result<()> {
    for (number, client) in (1..).zip(clients) {
        let requests = client.stop()?;
        let failed = requests.iter().filter(|it| it.backend.is_none()).count();
        let all = requests.len();
        ensure!(
            failed == 0 && all > 0,
            "{failed} of {all} requests through h{number} have failed"
        );
    }
    Ok(())
}

#[test]
fn a_silent_nodes_task_serves_until_its_successor_does() -> Result<()> {
    let cluster = cluster("")?;
    // It listens once its host has /run/gate/open.
    let web = "--init -p 8080:80 -e 'NODE={{.Node.Hostname}}' --mount type=bind,bind-create-src,src=/run/gate,dst=/gate,readonly \
        busybox sh -c 'echo $NODE >host; until [ -e /gate/open ]; do sleep 0.1; done; exec httpd -f'";
    cluster.script("h2", "mkdir /run/gate; touch /run/gate/open")?;
    cluster.script("h1", &on_h2("web", web))?;
    cluster.client("h1", "user", "h1", "net")?;
    let clients = start_clients(&cluster)?;
    let served_by = |host| {
        format!(
            "[ $(swarm exec user sh -c 'for n in 1 2 3 4; do wget -qO- web/host; done' | grep -c {host}) = 4 ]"
        )
    };

    cluster.pause("h2")?;
    wait_tasks(&cluster, "web", "h3 Running Running")?;
    cluster.script("h1", &served_by("h2"))?;
    cluster.resume("h2")?;
    wait_tasks(&cluster, "web", "h3 Shutdown Shutdown")?;
    wait_tasks(&cluster, "web", "h2 Running Running")?;

    cluster.pause("h2")?;
    wait_tasks(&cluster, "web", "h3 Running Running")?;
    cluster.script("h3", "touch /run/gate/open")?;
    wait_tasks(&cluster, "web", "h2 Shutdown Running")?;
    cluster.wait_script("h1", &served_by("h3"))?;
    cluster.resume("h2")?;
    wait_tasks(&cluster, "web", "h2 Shutdown Shutdown")?;
    ensure_none_failed(clients)
}

#[test]
fn a_successor_gets_no_request_while_its_database_is_on_the_silent_node() -> Result<()> {
    let mut cluster = cluster("")?;
    let web = "--init -p 8080:80 busybox nc -ll -p 80 -e nc db 80";
    cluster.script("h1", &format!(
        "swarm service create --name db --network net --update-monitor 1ms --constraint node.hostname==h2 nginx\n{}",
        on_h2("web", web)
    ))?;
    let clients = start_clients(&cluster)?;
    cluster.kill("h2")?;
    wait_tasks(&cluster, "web", "h3 Running Running")?;
    let addr = cluster.addr("h3")?;
    cluster.script(
        "h1",
        &format!("for n in $(seq 20); do curl -sSf -m 5 {addr}:8080/host; done"),
    )?;
    cluster.start("h2")?;
    wait_tasks(&cluster, "web", "h2 Shutdown Shutdown")?;
    ensure_none_failed(clients)
}

/// A web server whose `/cgi-bin/hang` responds only on h3, and `/cgi-bin/stream` never ends.
const HANGS: &str = r##"--init -e 'NODE={{.Node.Hostname}}' busybox sh -c '
    mkdir -p /w/cgi-bin; cd /w; echo ok >index.html
    printf "#!/bin/sh\necho >>/asked; [ $NODE = h3 ] || sleep 9999; echo; echo again" >cgi-bin/hang
    printf "#!/bin/sh\necho >>/asked; echo; echo begun; sleep 9999" >cgi-bin/stream
    chmod +x cgi-bin/*; exec httpd -f'"##;

#[test]
fn clients_that_wait_for_a_lost_task_are_reset_however_they_have_connected() -> Result<()> {
    let mut cluster = cluster("--ipv6")?;
    let root = create_certificate(&cluster, "create")?;
    let flags = "-p 8080:80 --route host=shop.example,port=80,tls-secret=pem";
    cluster.script("h1", &on_h2("web", &format!("{flags} {HANGS}")))?;
    cluster.script("h1", &format!(
        "swarm service create --name pinned --network net --update-monitor 1ms --constraint node.hostname==h2 {HANGS}"
    ))?;
    cluster.client("h1", "user", "h1", "net")?;
    let (curl, addr) = (curl(&cluster, "h1", &root)?, cluster.addr("h1")?.to_owned());
    cluster.wait_script("h1", &format!("{curl} -f https://shop.example"))?;
    let own = |kind| {
        format!(
            "$(swarm exec user nslookup -type={kind} tasks.web | awk '/^Address/ {{ it = $2 }} END {{ print it }}')"
        )
    };
    let (direct, inside) = (own("a"), "swarm exec user wget -qO-");
    let direct = cluster.script("h1", &format!("echo {direct}"))?;
    let ways = [
        ("h1", format!("{inside} web/cgi-bin/hang"), "reset"),
        ("h1", format!("{inside} {direct}/cgi-bin/hang"), "reset"),
        (
            "h1",
            format!("{inside} \"http://[{}]/cgi-bin/hang\"", own("aaaa")),
            "reset",
        ),
        ("h1", format!("curl -sS {addr}:8080/cgi-bin/hang"), "reset"),
        (
            "h1",
            "curl -sS 127.0.0.1:8080/cgi-bin/hang".to_owned(),
            "reset",
        ),
        ("h3", format!("curl -sS {addr}:8080/cgi-bin/hang"), "reset"),
        (
            "h1",
            format!("{curl} -m 600 -fd x https://shop.example/cgi-bin/hang"),
            "502",
        ),
        (
            "h1",
            format!("{curl} -m 600 https://shop.example/cgi-bin/hang"),
            "again",
        ),
        (
            "h1",
            format!("{curl} -m 600 https://shop.example/cgi-bin/stream"),
            "curl: (",
        ),
    ];
    for (number, (host, command, _)) in ways.iter().enumerate() {
        cluster.script(
            host,
            &format!("{command} >/run/way{number} 2>&1 </dev/null &"),
        )?;
    }
    cluster.script(
        "h1",
        &format!("({inside} pinned/cgi-bin/hang; echo ended) >/run/pinned 2>&1 </dev/null &"),
    )?;
    let asked = format!(
        "[ $(swarm exec web cat /asked | wc -l) = {} ]; swarm exec pinned cat /asked",
        ways.len()
    );
    cluster.wait_script("h2", &asked)?;

    cluster.power_off("h2")?;
    for (number, (host, command, expected)) in ways.iter().enumerate() {
        // The proxy's own timeout is a minute.
        wait_until(WAIT_TIMEOUT / 2, command, || {
            let output = cluster.script(host, &format!("cat /run/way{number}"))?;
            ensure!(output.contains(expected), "it has printed {output:?}");
            Ok(Some(()))
        })?;
    }
    cluster.script_fails("h1", &format!("timeout 20 {inside} {direct}"), "refused")?;
    cluster.wait_script("h1", &format!("{inside} web"))?;
    cluster.script("h1", "[ ! -s /run/pinned ]")?;
    cluster.cli("h1", "node rm --force h2")?;
    cluster
        .wait_script("h1", "grep reset /run/pinned")
        .map(drop)
}

#[test]
fn a_server_learns_that_its_client_is_lost() -> Result<()> {
    let mut cluster = cluster("")?;
    cluster.script("h1", &format!(
        "swarm service create --name db --network net --update-monitor 1ms --constraint node.hostname==h1 redis redis-server --protected-mode no\n{}",
        on_h2("app", "--init -e 'NODE={{.Node.Hostname}}' busybox sh -c 'while :; do { echo CLIENT SETNAME $NODE; sleep 9999; } | nc db 6379; done'")
    ))?;
    let clients = "swarm exec db redis-cli client list";
    cluster.wait_script("h1", &format!("{clients} | grep name=h2"))?;
    cluster.power_off("h2")?;
    cluster
        .wait_script(
            "h1",
            &format!(
                "all=$({clients}); echo \"$all\" | grep name=h3; ! echo \"$all\" | grep name=h2"
            ),
        )
        .map(drop)
}

#[test]
fn a_starved_manager_marks_no_node_down() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    // The first stall begins a grace period for all nodes, and the others end just after one. The
    // leader then gets to its overdue timer before it has read the heartbeats that wait for it.
    for millis in [4500, 3500, 3500] {
        cluster.pause("h1")?;
        std::thread::sleep(Duration::from_millis(millis));
        cluster.resume("h1")?;
        std::thread::sleep(Duration::from_millis(100));
    }
    cluster.wait_ready_nodes("h1", 3)?;
    let log = cluster.log("h1")?;
    ensure!(!log.contains("NODE_STATE_DOWN"), "{log}");
    Ok(())
}

#[test]
fn tasks_have_a_common_limit_and_status_names_the_one_that_fills_it() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let file = |name: &str| {
        let (controller, group) = (name.split('.').next().unwrap_or_default(), cgroup("h1"));
        format!(
            "$(ls /sys/fs/cgroup{group}/{name} /sys/fs/cgroup/{controller}{group}/{name} 2>/dev/null || true)"
        )
    };
    let (pids, memory) = (
        file("pids.max"),
        [file("memory.max"), file("memory.limit_in_bytes")].concat(),
    );
    cluster.script("h1", &format!(
        "swarm service create --name quiet --update-monitor 1ms busybox sleep 9999
        [ $(cat {pids}) -lt $(cat /proc/sys/kernel/pid_max) ]
        [ $(($(cat {memory}) / 1024)) -lt $(awk '/MemTotal/ {{ print $2 }}' /proc/meminfo) ]
        echo 100 >{pids}
        swarm service create --name forks --update-monitor 1ms busybox sh -c 'for n in $(seq 88); do sleep 9999 & done; wait'"
    ))?;
    // An earlier report can be from a moment at which the task was still forking.
    let status = cluster.wait_output("h1", "status", "forks.1 uses 89 [pressure]")?;
    ensure!(status.contains("of the 100 processes"), "{status}");
    Ok(())
}
