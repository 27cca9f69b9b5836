//! Machines that boot with a copy of another node's data directory.

use anyhow::{Result, ensure};
use swarm_lab::host_dir;
use swarm_tests::cluster::{Cluster, nginx};

use crate::support::Commands as _;

const COPY: &str = "is a copy of a node";
/// Has a line for each start of the service's task on this copy of the volume.
const STARTS: &str = "cat /var/lib/swarm/volumes/data/_data/starts";

/// Forms a cluster of h1 and hosts with these roles. One more host stays outside.
fn with_spare_host(roles: &[&str]) -> Result<Cluster> {
    let cluster = Cluster::unformed(roles.len() + 2)?;
    cluster.cli("h1", "init")?;
    for (host, role) in cluster.hosts()[1..].iter().zip(roles) {
        let token = cluster.cli("h1", &format!("join-token -q {role}"))?;
        cluster.cli(host, &format!("join --token {token} 172.30.99.1"))?;
    }
    Ok(cluster)
}

/// Stops swarmd on `to`, and gives it a snapshot of the data directory of the running host `from`.
fn snapshot(cluster: &mut Cluster, from: &str, to: &str) -> Result<()> {
    cluster.stop(to)?;
    let source = host_dir(from).join("lib");
    let copy = |what: &str| format!("cd {}; cp -a {what} /var/lib/swarm", source.display());
    cluster.script(to, "rm -rf /var/lib/swarm/*")?;
    cluster.wait_script(to, &copy("."))?;
    // The databases must not change while they are copied.
    cluster.pause(from)?;
    let copied = cluster.script(to, &copy("$(ls -d agent raft)"));
    cluster.resume(from)?;
    copied.map(drop)
}

/// Waits until `status` on `via` has a line with `text` and the addresses of both hosts.
fn wait_finding(cluster: &Cluster, via: &str, text: &str, hosts: [&str; 2]) -> Result<()> {
    let [a, b] = [cluster.addr(hosts[0])?, cluster.addr(hosts[1])?];
    let script =
        format!("swarm status | tee /dev/stderr | grep '{text}' | grep -F {a} | grep -F {b}");
    cluster.wait_script(via, &script).map(drop)
}

fn wait_starts(cluster: &Cluster, host: &str, count: usize) -> Result<()> {
    cluster
        .wait_script(host, &format!("[ $({STARTS} | wc -l) -ge {count} ]"))
        .map(drop)
}

#[test]
fn a_cloned_worker_runs_nothing_until_it_is_chosen_and_both_copies_are_kept() -> Result<()> {
    let mut cluster = with_spare_host(&["worker"])?;
    let line = "--constraint node.role==worker --mount src=data,dst=/data --init --restart-delay 0s \
                busybox sh -c 'hostname >>/data/starts; exec sleep 9999'";
    let tasks = cluster.create_service("h1", "db", 1, line)?;
    wait_starts(&cluster, "h2", 1)?;
    snapshot(&mut cluster, "h2", "h3")?;
    let before = cluster.script("h3", STARTS)?;
    // The copy boots while the original's swarmd restarts.
    cluster.stop("h2")?;
    cluster.wait_ready_nodes("h1", 1)?;
    cluster.start("h3")?;
    cluster.wait_output("h3", "info", "whether that machine returns")?;
    cluster.start("h2")?;
    wait_finding(&cluster, "h1", "runs nothing", ["h2", "h3"])?;
    cluster.cli_fails("h3", "node set-address eth0", COPY)?;
    cluster.cli_fails("h3", "init", COPY)?;
    ensure!(cluster.tasks("h1", "db")? == tasks);

    // Not even a restarted copy takes over during an outage of the original.
    cluster.pause("h2")?;
    wait_finding(&cluster, "h1", "is down", ["h2", "h3"])?;
    cluster.stop("h3")?;
    cluster.start("h3")?;
    cluster.cli_fails("h3", "status", COPY)?;
    ensure!(cluster.script("h3", STARTS)? == before);

    // The operator chooses the copy, and then the original returns.
    cluster.cli("h3", "node set-address 172.30.99.3")?;
    wait_starts(&cluster, "h3", 2)?;
    let [task] = &tasks[..] else {
        anyhow::bail!("{tasks:?}")
    };
    let is_running = format!("[ -e /run/swarm/netns/{} ]", task.id);
    cluster.script("h2", &is_running)?;
    cluster.resume("h2")?;
    wait_finding(&cluster, "h1", "both have run", ["h2", "h3"])?;
    cluster.script("h2", &format!("! {is_running}"))?;
    ensure!(cluster.script("h2", STARTS)? == before);

    // Going back leaves a finding until the operator has dealt with the other machine's data.
    cluster.power_off("h3")?;
    cluster.cli("h2", "node set-address 172.30.99.2")?;
    wait_starts(&cluster, "h2", 2)?;
    wait_finding(&cluster, "h1", "lacks what was written", ["h2", "h3"])?;
    cluster.power_on("h3")?;
    cluster.wait_output("h3", "info", COPY)?;
    let token = cluster.cli("h1", "join-token -q worker")?;
    // As a new node, the copy does not get the slot, even if the original is down.
    cluster.pause("h2")?;
    cluster.wait_ready_nodes("h1", 1)?;
    cluster.cli("h3", "leave --force")?;
    cluster.cli("h3", &format!("join --token {token} 172.30.99.1"))?;
    let volumes = cluster.wait_script("h1", "swarm volume ls --all-nodes | grep 'data .*h3'")?;
    ensure!(!volumes.contains("db.1"), "{volumes}");
    cluster.resume("h2")?;
    wait_starts(&cluster, "h3", 2)?;
    cluster.script(
        "h1",
        "$(swarm status | grep -o 'swarm node update --label-add[^`]*')",
    )?;
    cluster.wait_ready_nodes("h1", 3)?;
    cluster.wait_script("h1", "! swarm status | grep -e identity -e 'both run' >&2")?;
    ensure!(cluster.wait_running("h1", "db", 1)?[0].node == "h2");
    Ok(())
}

#[test]
fn a_cloned_manager_takes_no_seat_while_the_original_answers() -> Result<()> {
    let mut cluster = with_spare_host(&["manager", "manager"])?;
    let seats = "swarm node inspect -f '{{.ManagerStatus.Addr}} {{.ManagerStatus.Reachability}}' $(swarm node ls -q)";
    let wait_seats = |cluster: &Cluster, hosts: &str| {
        let script =
            format!("[ $({seats} | tee /dev/stderr | grep -c '99.[{hosts}]:2377 reachable') = 3 ]");
        cluster.wait_script("h1", &script)
    };
    let leader = cluster.leader("h1")?;
    snapshot(&mut cluster, &leader, "h4")?;
    cluster.start("h4")?;
    cluster.stop(&leader)?;
    cluster.start(&leader)?;
    wait_finding(&cluster, "h2", "runs nothing", [&leader, "h4"])?;
    cluster.cli("h4", "leave --force")?;
    wait_seats(&cluster, "123")?;

    // This copy reaches no manager when it starts.
    snapshot(&mut cluster, "h3", "h4")?;
    cluster.script("h4", "ip route add unreachable 172.30.99.0/30")?;
    cluster.start("h4")?;
    cluster.script("h4", "ip route del unreachable 172.30.99.0/30")?;
    cluster.wait_output("h4", "info", COPY)?;
    wait_seats(&cluster, "123")?;

    // It replaces the original as a new member, because its log is shorter.
    cluster.script("h3", "echo 1 | swarm config create later -")?;
    cluster.pause("h3")?;
    cluster.cli("h4", "node set-address eth0")?;
    cluster.wait_output("h4", "config ls", "later")?;
    cluster.script("h4", "ls /var/lib/swarm/kept-logs/*/raft/member")?;
    wait_seats(&cluster, "124")?;
    cluster.resume("h3")?;
    wait_finding(&cluster, "h1", "both have run", ["h3", "h4"])?;
    cluster.wait_output("h3", "info", COPY)?;
    wait_seats(&cluster, "124").map(drop)
}

#[test]
fn a_sole_manager_starts_on_another_machine_only_while_its_original_is_off() -> Result<()> {
    let mut cluster = with_spare_host(&[])?;
    snapshot(&mut cluster, "h1", "h2")?;
    cluster.start("h2")?;
    cluster.cli_fails("h2", "node ls", COPY)?;
    wait_finding(&cluster, "h1", "runs nothing", ["h1", "h2"])?;

    snapshot(&mut cluster, "h1", "h2")?;
    cluster.stop("h1")?;
    cluster.start("h2")?;
    cluster.create_service("h2", "web", 1, "busybox sleep 9999")?;
    cluster.start("h1")?;
    for host in ["h1", "h2"] {
        wait_finding(&cluster, host, "both have run", ["h1", "h2"])?;
    }
    cluster.cli("h2", "leave --force")?;
    cluster.script("h2", "ls /var/lib/swarm/kept-logs/*/raft/member")?;
    Ok(())
}

#[test]
fn a_copy_that_starts_without_a_manager_takes_no_traffic_from_the_original() -> Result<()> {
    let mut cluster = with_spare_host(&["worker", "worker"])?;
    let flags = format!("--constraint node.hostname==h2 -p 8080:80 {}", nginx());
    cluster.create_service("h1", "web", 1, &flags)?;
    let request = format!("curl -sSm 10 {}:8080", cluster.addr("h3")?);
    cluster.wait_script("h1", &request)?;
    cluster.stop("h1")?;
    snapshot(&mut cluster, "h2", "h4")?;
    cluster.start("h4")?;
    cluster.wait_script("h4", "ss -uln | grep :4790")?;
    let requests = format!("for _ in $(seq 30); do {request} || exit; sleep 0.1; done");
    cluster.script("h1", &requests)?;
    let key = "cat /var/lib/swarm/tunnel-key.json";
    ensure!(cluster.script("h4", key)? != cluster.script("h2", key)?);
    Ok(())
}
