//! Published ports, and updates under load.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};

use anyhow::{Context as _, Result, anyhow, ensure};
use nix::sched::{CloneFlags, setns};
use rustix::net::{AddressFamily, SocketType, sockopt};
use swarm_tests::cluster::{Cluster, PATIENCE, busybox, nginx};
use swarm_tests::lab::wait_until;
use swarm_tests::load::{Callers, Fetcher};

/// Every host's address, with the port.
fn doors(cluster: &Cluster, port: u16) -> Result<Vec<String>> {
    let hosts = cluster.hosts().into_iter();
    hosts
        .map(|host| Ok(format!("{}:{port}", cluster.addr(&host)?)))
        .collect()
}

#[test]
fn every_node_answers_at_a_published_port_and_the_task_sees_who_calls() -> Result<()> {
    let cluster = Cluster::up(5, 3)?;
    let args = ["-p", "8080:80", "--replicas", "2", &nginx()];
    cluster.service("h1", "web", 2, &args)?;
    let doors = doors(&cluster, 8080)?;
    // What the tasks have seen, for so many rounds of requests to every node.
    let seen = |script: &dyn Fn(&str) -> Result<String>, rounds: usize| -> Result<String> {
        let fetch = format!(
            "for n in $(seq {rounds}); do for door in {}; do curl -sf -m 5 http://$door/caller || echo failed; done; done | sort | uniq -c",
            doors.join(" ")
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
    cluster.service("h1", "web", 1, &[&nginx()])?;
    let ids = |cluster: &Cluster| -> Result<BTreeSet<String>> {
        let tasks = cluster.wait_running("h1", "web", 1)?.into_iter();
        Ok(tasks.map(|task| task.id).collect())
    };
    let before = ids(&cluster)?;
    let answers = |port: u16| {
        let doors = doors(&cluster, port)?.join(" ");
        let fetch = format!(
            "for door in {doors}; do curl -sf -m 2 -o /dev/null http://$door/ || exit 1; done"
        );
        Ok::<bool, anyhow::Error>(cluster.in_switch(&fetch).is_ok())
    };
    let until = |port: u16, open: bool| {
        wait_until(PATIENCE, "the port is as it should be", || {
            Ok((answers(port)? == open).then_some(()))
        })
    };
    cluster.swarm(
        "h1",
        &["service", "update", "-d", "--publish-add", "8080:80", "web"],
    )?;
    until(8080, true)?;
    cluster.swarm(
        "h1",
        &[
            "service",
            "update",
            "-d",
            "--publish-rm",
            "80",
            "--publish-add",
            "9090:80",
            "web",
        ],
    )?;
    until(9090, true)?;
    until(8080, false)?;
    let (status, said) = cluster.attempt(
        "h1",
        &[
            "swarm",
            "service",
            "create",
            "-d",
            "--name",
            "api",
            "-p",
            "9090:80",
            &busybox(),
            "sleep",
            "9",
        ],
    )?;
    ensure!(
        status == Some(1) && said.contains("in use by service 'web'"),
        "{said}"
    );
    cluster.swarm(
        "h1",
        &["service", "update", "-d", "--publish-rm", "80", "web"],
    )?;
    until(9090, false)?;
    ensure!(ids(&cluster)? == before, "its task was replaced");
    Ok(())
}

#[test]
fn no_request_fails_whatever_becomes_of_the_tasks() -> Result<()> {
    let cluster = Cluster::up(4, 1)?;
    cluster.swarm("h1", &["network", "create", "--driver", "overlay", "net"])?;
    let check = "wget -qO /dev/null http://127.0.0.1/";
    let args = [
        "-p",
        "8080:80",
        "--network",
        "net",
        "--replicas",
        "5",
        "--health-cmd",
        check,
        "--health-interval",
        "200ms",
        "--health-retries",
        "2",
        "--stop-grace-period",
        "2s",
        "--update-parallelism",
        "2",
        "--update-monitor",
        "1s",
        "--update-failure-action",
        "rollback",
        "--rollback-monitor",
        "1s",
        "--constraint",
        "node.hostname!=h4",
        &nginx(),
    ];
    cluster.service("h1", "web", 5, &args)?;
    cluster.client("h1", "client", "h4", "net")?;
    let ports = [
        format!("{}:8080", cluster.addr("h1")?),
        format!("{}:8080", cluster.addr("h4")?),
    ];
    let callers = Callers::start(&cluster, &ports)?;
    let fetcher = Fetcher::start(&cluster, "h4", "client.1", "http://web")?;
    cluster.swarm("h1", &["service", "update", "--env-add", "A=1", "web"])?;
    for replicas in ["web=1", "web=5"] {
        cluster.swarm("h1", &["service", "scale", replicas])?;
    }
    cluster.swarm("h1", &["node", "update", "--availability", "drain", "h2"])?;
    wait_until(PATIENCE, "nothing runs on h2", || {
        let tasks = cluster.wait_running("h1", "web", 5)?;
        Ok(tasks.iter().all(|task| task.node != "h2").then_some(()))
    })?;
    // It never becomes healthy, and is taken back.
    let bad = ["swarm", "service", "update", "--health-cmd", "false", "web"];
    let (status, said) = cluster.attempt("h1", &bad)?;
    ensure!(
        status == Some(1) && said.contains("service rolled back"),
        "{said}"
    );
    let shown = cluster.swarm(
        "h1",
        &[
            "service",
            "inspect",
            "--format",
            "{{.UpdateStatus.State}}",
            "web",
        ],
    )?;
    ensure!(shown.trim() == "rollback_completed", "{shown}");
    cluster.wait_running("h1", "web", 5)?;
    let (good, failed, why) = fetcher.stop(&cluster, "h4")?;
    ensure!(
        failed == 0 && good > 100,
        "{good} fetches by name were answered, {failed} failed: {why}"
    );
    let (good, failed) = callers.stop().context("the callers")?;
    ensure!(
        failed.is_empty() && good > 1000,
        "{good} requests were answered, and these failed: {failed:?}"
    );
    Ok(())
}

#[test]
fn a_keep_alive_connection_ends_with_a_response_and_not_across_a_request() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let image = nginx();
    let args = "-p 8080:80 --stop-grace-period 2s --update-order start-first --update-monitor 1s \
                --constraint node.hostname==h2 --health-interval 200ms --health-cmd";
    let mut args: Vec<&str> = args.split_whitespace().collect();
    args.extend(["wget -qO /dev/null http://127.0.0.1/", &image]);
    let old = cluster.service("h1", "web", 1, &args)?.remove(0).id;
    let doors = doors(&cluster, 8080)?;
    for door in &doors {
        let fetch = format!("curl -sf -m 5 http://{door}/host");
        wait_until(PATIENCE, "the port is open", || {
            cluster.in_switch(&fetch).map(Some)
        })?;
    }
    let callers = Callers::distant(&cluster, &doors)?;
    cluster.swarm("h1", &["service", "update", "--env-add", "A=1", "web"])?;
    wait_until(PATIENCE, "the old task is gone", || {
        Ok((!has_sandbox(&cluster, "h2", &old)?).then_some(()))
    })?;
    let (good, failed) = callers.stop()?;
    ensure!(
        failed.is_empty() && good > 20,
        "{good} requests were answered, and these failed: {failed:?}"
    );
    Ok(())
}

#[test]
fn a_half_closed_connection_gets_its_whole_response_before_the_task_stops() -> Result<()> {
    const SIZE: usize = 8000;
    let cluster = Cluster::up(1, 1)?;
    let args = ["-p", "8080:80", "--stop-grace-period", "2m", &nginx()];
    let task = cluster.service("h1", "web", 1, &args)?.remove(0).id;
    let write = format!("head -c {SIZE} /dev/zero >/var/www/html/file");
    cluster.sh("h1", "web.1", &write)?;
    let door = format!("{}:8080", cluster.addr("h1")?);
    let mut stream = wait_until(PATIENCE, "the port is open", || {
        connect_with_small_window(&cluster, door.parse()?).map(Some)
    })?;
    stream.write_all(b"GET /file HTTP/1.0\r\n\r\n")?;
    stream.shutdown(Shutdown::Write)?;
    // LAST_ACK or CLOSING: most of the response is still in the task's socket.
    wait_until(PATIENCE, "nginx has closed the connection", || {
        let closed = "grep -E ' (09|0B) ' /proc/net/tcp";
        cluster.sh("h1", "web.1", closed).map(Some)
    })?;
    cluster.swarm("h1", &["service", "scale", "--detach", "web=0"])?;
    wait_until(
        PATIENCE,
        "the task waits for the client, or is gone",
        || {
            if !has_sandbox(&cluster, "h1", &task)? {
                return Ok(Some(()));
            }
            let shown = cluster.swarm("h1", &["inspect", "--type", "task", &task])?;
            Ok(shown.contains("waiting for 1 connection").then_some(()))
        },
    )?;
    let mut response = Vec::new();
    stream.set_read_timeout(Some(PATIENCE))?;
    let read = stream.read_to_end(&mut response);
    ensure!(
        read.is_ok() && response.ends_with(&[0; SIZE]),
        "{read:?} after {} bytes",
        response.len()
    );
    wait_until(PATIENCE, "the task stops with its last connection", || {
        Ok((!has_sandbox(&cluster, "h1", &task)?).then_some(()))
    })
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
fn a_task_serves_for_as_long_as_its_name_is_remembered() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    cluster.swarm("h1", &["network", "create", "--driver", "overlay", "net"])?;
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
        fetchers.push((name, Fetcher::remembering(&cluster, "h2", &task, name)?));
    }
    for service in ["web", "each"] {
        cluster.swarm("h1", &["service", "update", "--env-add", "A=1", service])?;
        cluster.swarm("h1", &["service", "scale", &format!("{service}=1")])?;
    }
    for (name, fetcher) in fetchers {
        let (good, failed, why) = fetcher.stop(&cluster, "h2")?;
        ensure!(
            failed == 0 && good > 100,
            "{name}: {good} fetches were answered, {failed} failed: {why}"
        );
    }
    Ok(())
}

#[test]
fn a_lost_node_fails_no_request_once_it_is_down() -> Result<()> {
    let cluster = Cluster::up(4, 1)?;
    cluster.swarm("h1", &["network", "create", "--driver", "overlay", "net"])?;
    let image = nginx();
    let args = ["-p", "8080:80", "--network", "net", "--replicas", "3"];
    let args = [&args[..], &["--constraint", "node.hostname!=h1", &image]].concat();
    cluster.service("h1", "web", 3, &args)?;
    cluster.client("h1", "client", "h1", "net")?;
    let lost = cluster.wait_running("h1", "web", 3)?;
    let lost = lost.iter().find(|task| task.node == "h3");
    let lost = &lost.context("no task runs on h3")?.name;
    // Those of the cluster's networks: others are also used on other hosts.
    let addresses = "ip -4 -o addr | awk '{print $4}' | cut -d/ -f1 | grep ^10[.]";
    let addresses = cluster.sh("h3", lost, addresses)?;
    // Nothing comes from it any more, as when its power fails.
    cluster.host_sh("h3", "ip link set eth0 down")?;
    wait_until(PATIENCE, "h3 is Down", || {
        Ok((cluster.status_of("h1", "h3")? == "Down").then_some(()))
    })?;
    // The others hear of it a moment later.
    let rules = "nft list ruleset; \
                 for ns in /run/swarm/netns/*; do nsenter --net=$ns nft list ruleset; done";
    for host in ["h1", "h2"] {
        wait_until(PATIENCE, "no rule leads to the lost task", || {
            let rules = cluster.host_sh(host, rules)?;
            let words: Vec<_> = rules.split([' ', ',', '\n']).collect();
            let named = addresses
                .split_whitespace()
                .any(|addr| words.contains(&addr));
            Ok((!named).then_some(()))
        })?;
    }
    let doors = [
        format!("{}:8080", cluster.addr("h1")?),
        format!("{}:8080", cluster.addr("h2")?),
    ];
    let callers = Callers::start(&cluster, &doors)?;
    let fetcher = Fetcher::start(&cluster, "h1", "client.1", "http://web")?;
    wait_until(PATIENCE, "its task runs elsewhere", || {
        let tasks = cluster.wait_running("h1", "web", 3)?;
        Ok(tasks.iter().all(|task| task.node != "h3").then_some(()))
    })?;
    // It comes back, with a container that was replaced.
    cluster.host_sh("h3", "ip link set eth0 up")?;
    wait_until(PATIENCE, "h3 is Ready and has nothing left", || {
        let left = cluster.host_sh("h3", "ls /run/swarm/netns | grep -vc ^net- || true")?;
        Ok((cluster.status_of("h1", "h3")? == "Ready" && left.trim() == "0").then_some(()))
    })?;
    let (good, failed, why) = fetcher.stop(&cluster, "h1")?;
    ensure!(
        failed == 0 && good > 10,
        "{good} fetches by name were answered, {failed} failed: {why}"
    );
    let (good, failed) = callers.stop().context("the callers")?;
    ensure!(
        failed.is_empty() && good > 100,
        "{good} requests were answered, and these failed: {failed:?}"
    );
    Ok(())
}
