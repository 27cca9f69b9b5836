//! Published ports, and updates under load.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};

use anyhow::{Context as _, Result, anyhow, ensure};
use nix::sched::{CloneFlags, setns};
use rustix::net::{AddressFamily, SocketType, sockopt};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox, nginx};
use swarm_tests::load::{ExternalClients, Fetcher};

use crate::support::{Commands as _, quote};

/// Returns `ADDRESS:port` for every host.
fn endpoints(cluster: &Cluster, port: u16) -> Result<Vec<String>> {
    let hosts = cluster.hosts().into_iter();
    hosts
        .map(|host| Ok(format!("{}:{port}", cluster.addr(&host)?)))
        .collect()
}

#[test]
fn every_node_serves_a_published_port_and_preserves_the_client_address() -> Result<()> {
    let cluster = Cluster::up(5, 3)?;
    let args = format!("-p 8080:80 --replicas 2 {}", nginx());
    cluster.create_service("h1", "web", 2, &args)?;
    let endpoints = endpoints(&cluster, 8080)?;
    // Sends `rounds` requests to every node, and counts the client addresses that the tasks saw.
    let seen = |script: &dyn Fn(&str) -> Result<String>, rounds: usize| -> Result<String> {
        let fetch = format!(
            "for door in {}; do curl -sf -m 5 -H 'Connection: close' \"http://$door/caller?[1-{rounds}]\" || echo failed; done | sort | uniq -c",
            endpoints.join(" ")
        );
        let counts = script(&fetch)?;
        Ok(counts.split_whitespace().collect::<Vec<_>>().join(" "))
    };
    // From outside of the cluster, and from each of its hosts.
    let outside = seen(&|script| cluster.in_switch(script), 40)?;
    ensure!(outside == "200 172.30.99.254", "{outside}");
    for host in cluster.hosts() {
        let own = seen(&|script| cluster.host_sh(&host, script), 4)?;
        ensure!(
            own == format!("20 {}", cluster.addr(&host)?),
            "{host}: {own}"
        );
    }
    Ok(())
}

#[test]
fn ports_are_added_and_removed_without_new_tasks_and_belong_to_one_service() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    cluster.create_service("h1", "web", 1, &nginx())?;
    let ids = |cluster: &Cluster| -> Result<BTreeSet<String>> {
        let tasks = cluster.wait_running("h1", "web", 1)?.into_iter();
        Ok(tasks.map(|task| task.id).collect())
    };
    let before = ids(&cluster)?;
    let answers = |port: u16| {
        let endpoints = endpoints(&cluster, port)?.join(" ");
        let fetch = format!(
            "for door in {endpoints}; do curl -sf -m 2 -o /dev/null http://$door/ || exit 1; done"
        );
        Ok::<bool, anyhow::Error>(cluster.in_switch(&fetch).is_ok())
    };
    let until = |port: u16, open: bool| {
        wait_until(WAIT_TIMEOUT, "the port has the expected state", || {
            Ok((answers(port)? == open).then_some(()))
        })
    };
    cluster.cli("h1", "service update -d --publish-add 8080:80 web")?;
    until(8080, true)?;
    cluster.cli(
        "h1",
        "service update -d --publish-rm 80 --publish-add 9090:80 web",
    )?;
    until(9090, true)?;
    until(8080, false)?;
    let (status, output) = cluster.try_cli(
        "h1",
        &format!(
            "service create -d --name api -p 9090:80 {} sleep 9",
            busybox()
        ),
    )?;
    ensure!(
        status == Some(1) && output.contains("in use by service 'web'"),
        "{output}"
    );
    cluster.cli("h1", "service update -d --publish-rm 80 web")?;
    until(9090, false)?;
    ensure!(ids(&cluster)? == before, "its task was replaced");
    Ok(())
}

#[test]
fn no_request_fails_during_update_scaling_drain_and_rollback() -> Result<()> {
    let cluster = Cluster::up(4, 1)?;
    cluster.cli("h1", "network create --driver overlay net")?;
    let check = "wget -qO /dev/null http://127.0.0.1/";
    let args = format!(
        "-p 8080:80 --network net --replicas 5 --health-cmd {} --health-interval 200ms \
         --health-retries 2 --stop-grace-period 2s --update-parallelism 2 \
         --update-monitor 1s --update-failure-action rollback --rollback-monitor 1s \
         --constraint node.hostname!=h4 {}",
        quote(check),
        nginx()
    );
    cluster.create_service("h1", "web", 5, &args)?;
    cluster.client("h1", "client", "h4", "net")?;
    let ports = [
        format!("{}:8080", cluster.addr("h1")?),
        format!("{}:8080", cluster.addr("h4")?),
    ];
    let clients = ExternalClients::start(&cluster, &ports)?;
    let fetcher = Fetcher::start(&cluster, "h4", "client.1", "http://web")?;
    cluster.cli("h1", "service update --env-add A=1 web")?;
    for replicas in ["web=1", "web=5"] {
        cluster.cli("h1", &format!("service scale {replicas}"))?;
    }
    cluster.cli("h1", "node update --availability drain h2")?;
    wait_until(WAIT_TIMEOUT, "nothing runs on h2", || {
        let tasks = cluster.wait_running("h1", "web", 5)?;
        Ok(tasks.iter().all(|task| task.node != "h2").then_some(()))
    })?;
    // This update never becomes healthy, and is rolled back.
    let bad = "service update --health-cmd false web";
    let (status, output) = cluster.try_cli("h1", bad)?;
    ensure!(
        status == Some(1) && output.contains("service rolled back"),
        "{output}"
    );
    let shown = cluster.cli("h1", "service inspect --format {{.UpdateStatus.State}} web")?;
    ensure!(shown.trim() == "rollback_completed", "{shown}");
    cluster.wait_running("h1", "web", 5)?;
    fetcher.finish(&cluster, "h4", 100)?;
    clients.finish(1000)?;
    Ok(())
}

#[test]
fn a_keep_alive_connection_ends_with_a_response_and_not_across_a_request() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let image = nginx();
    let args = "-p 8080:80 --stop-grace-period 2s --update-order start-first --update-monitor 1s \
                --constraint node.hostname==h2 --health-interval 200ms \
                --health-start-period 1m --health-cmd";
    let mut args: Vec<&str> = args.split_whitespace().collect();
    args.extend(["wget -qO /dev/null http://127.0.0.1/", &image]);
    let old = cluster.service("h1", "web", 1, &args)?.remove(0).id;
    let endpoints = endpoints(&cluster, 8080)?;
    for endpoint in &endpoints {
        let fetch = format!("curl -sf -m 5 http://{endpoint}/host");
        wait_until(WAIT_TIMEOUT, "the port is open", || {
            cluster.in_switch(&fetch).map(Some)
        })?;
    }
    let clients = ExternalClients::distant(&cluster, &endpoints)?;
    cluster.cli("h1", "service update --env-add A=1 web")?;
    wait_until(WAIT_TIMEOUT, "the old task is gone", || {
        Ok((!has_sandbox(&cluster, "h2", &old)?).then_some(()))
    })?;
    clients.finish(20)?;
    Ok(())
}

#[test]
fn a_half_closed_connection_gets_its_whole_response_before_the_task_stops() -> Result<()> {
    const SIZE: usize = 8000;
    let cluster = Cluster::up(1, 1)?;
    let args = format!("-p 8080:80 --stop-grace-period 2m {}", nginx());
    let task = cluster.create_service("h1", "web", 1, &args)?.remove(0).id;
    let write = format!("head -c {SIZE} /dev/zero >/var/www/html/file");
    cluster.sh("h1", "web.1", &write)?;
    let endpoint = format!("{}:8080", cluster.addr("h1")?);
    let mut stream = wait_until(WAIT_TIMEOUT, "the port is open", || {
        connect_with_small_window(&cluster, endpoint.parse()?).map(Some)
    })?;
    stream.write_all(b"GET /file HTTP/1.0\r\n\r\n")?;
    stream.shutdown(Shutdown::Write)?;
    // LAST_ACK or CLOSING: most of the response is still in the task's socket.
    wait_until(WAIT_TIMEOUT, "nginx has closed the connection", || {
        let closed = "grep -E ' (09|0B) ' /proc/net/tcp";
        cluster.sh("h1", "web.1", closed).map(Some)
    })?;
    cluster.cli(
        "h1",
        "service update --detach --force --update-order start-first web",
    )?;
    wait_until(
        WAIT_TIMEOUT,
        "the task waits for the client, or is gone",
        || {
            if !has_sandbox(&cluster, "h1", &task)? {
                return Ok(Some(()));
            }
            let shown = cluster.cli("h1", &format!("inspect --type task {task}"))?;
            Ok(shown.contains("waiting for 1 connection").then_some(()))
        },
    )?;
    let mut response = Vec::new();
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let read = stream.read_to_end(&mut response);
    ensure!(
        read.is_ok() && response.ends_with(&[0; SIZE]),
        "{read:?} after {} bytes",
        response.len()
    );
    wait_until(
        WAIT_TIMEOUT,
        "the task stops with its last connection",
        || Ok((!has_sandbox(&cluster, "h1", &task)?).then_some(())),
    )
}

fn has_sandbox(cluster: &Cluster, host: &str, task: &str) -> Result<bool> {
    Ok(cluster.host_sh(host, "ls /run/swarm/netns")?.contains(task))
}

/// Connects from outside the cluster, with the smallest receive buffer.
fn connect_with_small_window(cluster: &Cluster, to: SocketAddr) -> Result<TcpStream> {
    let switch = cluster.switch_netns()?;
    let connect = move || -> Result<TcpStream> {
        setns(switch, CloneFlags::CLONE_NEWNET)?;
        let socket = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None)?;
        sockopt::set_socket_recv_buffer_size(&socket, 1)?;
        rustix::net::connect(&socket, &to)?;
        Ok(socket.into())
    };
    let connected = std::thread::spawn(connect).join();
    connected.map_err(|_| anyhow!("the client panicked"))?
}

#[test]
fn task_serves_until_cached_dns_records_expire() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    cluster.cli("h1", "network create --driver overlay net")?;
    let args = ["--network", "net", "--replicas", "3", &nginx()];
    cluster.service("h1", "web", 3, &args)?;
    cluster.service(
        "h1",
        "each",
        3,
        &[&["--endpoint-mode", "dnsrr"], &args[..]].concat(),
    )?;
    let mut fetchers = Vec::new();
    for (client, name) in [("a", "tasks.web"), ("b", "each")] {
        cluster.client("h1", client, "h2", "net")?;
        let task = format!("{client}.1");
        fetchers.push((name, Fetcher::with_cached_dns(&cluster, "h2", &task, name)?));
    }
    for service in ["web", "each"] {
        cluster.cli("h1", &format!("service update --env-add A=1 {service}"))?;
        cluster.cli("h1", &format!("service scale {service}=1"))?;
    }
    for (name, fetcher) in fetchers {
        fetcher.finish(&cluster, "h2", 100).context(name)?;
    }
    Ok(())
}

#[test]
fn a_lost_node_fails_no_request_once_it_is_down() -> Result<()> {
    let cluster = Cluster::up(4, 1)?;
    cluster.cli("h1", "network create --driver overlay net")?;
    let image = nginx();
    let args = ["-p", "8080:80", "--network", "net", "--replicas", "3"];
    let args = [&args[..], &["--constraint", "node.hostname!=h1", &image]].concat();
    cluster.service("h1", "web", 3, &args)?;
    cluster.client("h1", "client", "h1", "net")?;
    let lost = cluster.wait_running("h1", "web", 3)?;
    let lost = lost.iter().find(|task| task.node == "h3");
    let lost = &lost.context("no task runs on h3")?.name;
    // Only addresses on the cluster's networks are unique across hosts.
    let addresses = "ip -4 -o addr | awk '{print $4}' | cut -d/ -f1 | grep ^10[.]";
    let addresses = cluster.sh("h3", lost, addresses)?;
    let wait_for_balancers = |leads_there: bool| {
        let balancers = "{ nft list ruleset; for ns in /run/swarm/netns/*; do nsenter --net=$ns nft list ruleset; done; } \
                         | sed -n '/chain \\(port\\|svc\\)-/,/^\\t}/p'";
        ["h1", "h2"].into_iter().try_for_each(|host| {
            let what = format!("a balancer on {host} leads to the task: {leads_there}");
            wait_until(WAIT_TIMEOUT, &what, || {
                let rules = cluster.host_sh(host, balancers)?;
                let words: Vec<_> = rules.split([' ', ',', '\n']).collect();
                let named = addresses
                    .split_whitespace()
                    .any(|addr| words.contains(&addr));
                Ok((named == leads_there).then_some(()))
            })
        })
    };
    wait_for_balancers(true)?;
    // The host stops sending, as in a power failure.
    cluster.host_sh("h3", "ip link set eth0 down")?;
    wait_until(WAIT_TIMEOUT, "h3 is Down", || {
        Ok((cluster.status_of("h1", "h3")? == "Down").then_some(()))
    })?;
    wait_for_balancers(false)?;
    let endpoints = [
        format!("{}:8080", cluster.addr("h1")?),
        format!("{}:8080", cluster.addr("h2")?),
    ];
    let clients = ExternalClients::start(&cluster, &endpoints)?;
    let fetcher = Fetcher::start(&cluster, "h1", "client.1", "http://web")?;
    wait_until(WAIT_TIMEOUT, "its task runs elsewhere", || {
        let tasks = cluster.wait_running("h1", "web", 3)?;
        Ok(tasks.iter().all(|task| task.node != "h3").then_some(()))
    })?;
    // The node returns with a container that has been replaced.
    cluster.host_sh("h3", "ip link set eth0 up")?;
    wait_until(WAIT_TIMEOUT, "h3 is Ready and has nothing left", || {
        let left = cluster.host_sh("h3", "ls /run/swarm/netns | grep -vc ^net- || true")?;
        Ok((cluster.status_of("h1", "h3")? == "Ready" && left.trim() == "0").then_some(()))
    })?;
    fetcher.finish(&cluster, "h1", 10)?;
    clients.finish(100)?;
    Ok(())
}
