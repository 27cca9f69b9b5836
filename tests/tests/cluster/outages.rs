//! Outages and reboots end no task needlessly, and are not taken for the program's doing.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

const ON_H2: &str = "--constraint node.hostname==h2";
/// A program that exits with 0 when it is stopped.
const POLITE: &str = "busybox sh -c 'trap \"exit 0\" TERM; sleep 9999 & wait'";

fn containers(cluster: &Cluster, host: &str) -> Result<String> {
    cluster.script(host, "docker ps --format '{{.Names}}' | sort")
}

#[test]
fn a_task_that_was_not_replaced_outlives_the_outage_of_its_node() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.cli("h1", "node update --availability pause h1")?;
    for (name, flags) in [
        ("pinned", ON_H2),
        ("global", &format!("--mode global {ON_H2}")),
        ("stored", "--mount src=data,dst=/data"),
        ("once", "--restart-condition none"),
        ("unbound", ""),
    ] {
        cluster.create_service("h1", name, 1, &format!("{flags} {POLITE}"))?;
    }
    cluster.cli("h1", "node update --availability active h1")?;
    let before = containers(&cluster, "h2")?;
    let tasks = "swarm service ps -q pinned global stored once unbound | wc -l";

    // An announced restart keeps even the task that could run elsewhere.
    cluster.stop("h2")?;
    cluster.wait_ready_nodes("h1", 1)?;
    cluster.start("h2")?;
    cluster.wait_ready_nodes("h1", 2)?;
    assert_eq!(cluster.script("h1", tasks)?, "5");

    cluster.cut("h1", "h2")?;
    cluster.wait_script("h1", "docker ps | grep unbound")?;
    cluster.wait_output("h1", "service ps -f desired-state=shutdown unbound", "h2")?;
    cluster.wait_output("h1", "service ps stored", "its node is down")?;
    cluster.heal()?;
    cluster.wait_script("h2", "[ -z \"$(docker ps -qf name=unbound)\" ]")?;
    cluster.wait_script("h1", &format!("[ $({tasks}) = 6 ]"))?;
    let after = containers(&cluster, "h2")?;
    ensure!(
        after.lines().eq(before.lines().take(4)),
        "{before}\n\n{after}"
    );
    Ok(())
}

#[test]
fn a_crashed_container_can_be_inspected_without_a_quorum() -> Result<()> {
    let mut cluster = Cluster::up(2, 2)?;
    for (name, delay) in [("waits", "1h"), ("returns", "0s")] {
        let flags = format!("{ON_H2} --restart-delay {delay} {POLITE}");
        cluster.create_service("h1", name, 1, &flags)?;
    }
    let starting =
        format!("{ON_H2} --restart-delay 1h --health-cmd false --health-start-period 1h");
    cluster.cli(
        "h1",
        &format!("service create -d --name early {starting} {POLITE}"),
    )?;
    cluster.wait_script("h2", "docker ps | grep early")?;
    let inspect =
        |name, format| format!("docker inspect -f '{format}' $(docker ps -aqf name={name})");
    let started = inspect("returns", "{{.State.StartedAt}}");
    let first_start = cluster.script("h2", &started)?;
    cluster.kill("h1")?;
    cluster.script("h2", "docker kill $(docker ps -q)")?;
    for (name, expected) in [
        ("returns", "running 0 1"),
        ("waits", "exited 137 0"),
        ("early", "exited 137 0"),
    ] {
        let state = inspect(
            name,
            "{{.State.Status}} {{.State.ExitCode}} {{.RestartCount}}",
        );
        cluster.wait_script("h2", &format!("{state} | grep -x '{expected}'"))?;
    }
    let second_start = cluster.script("h2", &started)?;
    assert_ne!(second_start, first_start);
    let events = "docker events --since 1 --until $(($(date +%s) + 1)) --format '{{.Action}}' \
        -f container=$(docker ps -q --no-trunc) | grep -vx kill | xargs";
    assert_eq!(cluster.script("h2", events)?, "create start die start");
    cluster.kill("h2")?;
    cluster.start("h2")?;
    assert_eq!(cluster.wait_script("h2", &started)?, second_start);
    // The name may be that of a service.
    cluster.script_fails("h2", "swarm inspect waits", "does not have a leader")?;
    Ok(())
}

#[test]
fn a_node_restarts_a_crashed_container_without_a_manager() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    cluster.script(
        "h1",
        "swarm network create net; echo sesame | swarm secret create key -",
    )?;
    let flags = format!("{ON_H2} --network net --restart-delay 0s");
    let server = "--secret key --mount src=data,dst=/data busybox sh -ec \
        'mkdir /lock; echo $(cat /run/secrets/key) $(hostname -i) >>/data/index.html; exec httpd -f -h /data'";
    cluster.create_service("h1", "web", 1, &format!("{flags} {server}"))?;
    cluster.script(
        "h2",
        "mkdir /run/nas; rclone --config /dev/null mount --daemon :memory: /run/nas",
    )?;
    for (name, kind) in [
        ("bound", "--mount type=bind,src=/run/nas,dst=/d"),
        (
            "shared",
            "--mount src=all,dst=/d,volume-label=swarm.scope=shared",
        ),
        ("changed", ""),
    ] {
        cluster.create_service("h1", name, 1, &format!("{flags} {kind} {POLITE}"))?;
    }
    cluster.cli(
        "h1",
        &format!("service create -d --name job --mode replicated-job {flags} {POLITE}"),
    )?;
    cluster.cli("h1", "service update -d --restart-condition none changed")?;
    cluster.cli("h1", "service update -d --restart-max-attempts 2 web")?;
    cluster.client("h1", "client", "h3", "net")?;
    cluster.wait_script("h2", "docker ps | grep job")?;
    let page = "swarm exec client timeout 2 wget -qO- web";
    let first = cluster.wait_script("h3", page)?;
    let crash = "kill -9 $(docker inspect -f '{{.State.Pid}}' $(docker ps -q))";

    // The first crash comes before the node notices that the manager is gone.
    cluster.pause("h1")?;
    for starts in [2, 3] {
        cluster.wait_script("h2", crash)?;
        cluster.wait_script(
            "h3",
            &format!("[ $({page} | grep -cx '{first}') = {starts} ]"),
        )?;
        let running = containers(&cluster, "h2")?;
        ensure!(running.lines().count() == 1, "{running}");
        cluster.kill("h2")?;
        cluster.start("h2")?;
    }
    cluster.resume("h1")?;
    cluster.wait_script("h2", "docker ps | grep shared")?;
    cluster.wait_script("h3", &format!("[ $({page} | wc -l) = 3 ]"))?;
    // The node's restarts count as attempts.
    cluster.script("h2", crash)?;
    cluster
        .wait_output("h1", "why web", "will not be restarted")
        .map(drop)
}

#[test]
fn a_task_that_its_host_ends_is_replaced_and_uses_no_attempt() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let policy = "--restart-condition on-failure --restart-max-attempts 1 --restart-delay 1h";
    let site = "--mount src=data,dst=/d --stop-signal USR1 busybox sh -c \
        'trap \"sleep 1; echo stop >>/d/log; sync /d/log; exit 0\" USR1; touch /up; sleep 9999 & wait'";
    cluster.create_service("h1", "site", 1, &format!("{policy} {site}"))?;
    cluster.cli(
        "h1",
        &format!("service create -d --name job --mode replicated-job {policy} {POLITE}"),
    )?;
    cluster.script(
        "h1",
        &format!("docker run -d --restart unless-stopped {POLITE}"),
    )?;
    let all_run = "[ $(docker ps -q | wc -l) = 3 ]; swarm exec site ls /up";
    let sweep = "pids=$(docker inspect -f '{{.State.Pid}}' $(docker ps -qf name=job[.])); echo kill $pids >/run/sweep";
    for (swarmd_runs, end) in [
        (false, "sh /run/sweep"),
        (true, "swarmd --shutdown"),
        (false, "swarmd --shutdown"),
    ] {
        cluster.wait_script("h1", &format!("{all_run}; {sweep}"))?;
        if !swarmd_runs {
            cluster.stop("h1")?;
        }
        cluster.script("h1", end)?;
        cluster.power_off("h1")?;
        cluster.power_on("h1")?;
    }
    cluster.wait_script("h1", all_run)?;
    assert_eq!(cluster.sh("h1", "site", "cat /d/log")?, "stop\nstop\n");
    let states = cluster.cli("h1", "service ps site job --format {{.CurrentState}}")?;
    ensure!(!states.contains("Complete"), "{states}");
    Ok(())
}

#[test]
fn a_shutdown_fails_no_request_with_or_without_a_manager() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    cluster.script(
        "h1",
        "swarm network create net; swarm node update --availability pause h1",
    )?;
    cluster.client("h1", "client", "h3", "net")?;
    cluster.cli("h1", "node update --availability pause h3")?;
    let web = "--replicas 2 --network net --health-cmd 'wget -qO- 127.0.0.1/host' --health-start-interval 200ms nginx";
    cluster.create_service("h1", "web", 2, web)?;
    cluster.script(
        "h1",
        "for node in h1 h3; do swarm node update --availability active $node; done",
    )?;
    let requests =
        "until [ -e /end ]; do timeout 9 wget -qO- web/host || echo failed; usleep 20000; done";
    cluster.wait_script("h3", "swarm exec client wget -qO- web/host")?;
    cluster.script(
        "h3",
        &format!(
            "docker exec -d $(docker ps -qf name=client) sh -c '{requests} >/log; mv /log /all'"
        ),
    )?;

    // Both replicas are on h2, and then one each is on h1 and h3.
    // The shutdown begins while h2 has no session.
    cluster.stop("h1")?;
    cluster.script(
        "h2",
        "(swarmd --shutdown && touch /run/down) >/dev/null 2>&1 &",
    )?;
    cluster.start("h1")?;
    cluster.wait_script("h2", "ls /run/down")?;
    cluster.wait_output("h1", "status", "shutting down")?;
    cluster.power_off("h2")?;
    cluster.power_on("h2")?;
    // The hosts share the disk of the machine that runs the test.
    let findings = "swarm status | grep 'node h2' | grep -v disk-full";
    cluster.wait_script("h1", &format!("! {findings} >&2"))?;
    cluster.cli("h1", "service scale -d web=3")?;
    ensure!(
        cluster
            .wait_running("h1", "web", 3)?
            .iter()
            .any(|task| task.node == "h2")
    );
    cluster.kill("h1")?;
    cluster.script("h2", "swarmd --shutdown")?;
    assert_eq!(containers(&cluster, "h2")?, "");
    let log = cluster.wait_script("h3", "swarm exec client sh -c 'touch /end; sort -u /all'")?;
    ensure!(log.lines().count() >= 4 && !log.contains("failed"), "{log}");
    Ok(())
}
