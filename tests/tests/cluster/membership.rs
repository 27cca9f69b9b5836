//! Nodes join, change their role and leave.

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::support::Commands as _;

#[test]
fn promotion_and_demotion_keep_the_cluster_and_its_tasks_running() -> Result<()> {
    let cluster = Cluster::up(3, 1)?;
    cluster.create_service(
        "h1",
        "stay",
        3,
        &format!("--mode global {} sleep 1000000", busybox()),
    )?;
    for host in ["h2", "h3"] {
        let printed = cluster.cli("h1", &format!("node promote {host}"))?;
        ensure!(
            printed.contains(&format!("Node {host} promoted to a manager in the swarm.")),
            "{printed}"
        );
        wait_manager(&cluster, "h1", host, true)?;
    }
    // A node is a Raft member before its own API is up.
    for host in ["h2", "h3"] {
        wait_until(WAIT_TIMEOUT, "the promoted node answers", || {
            Ok(cluster.cli(host, "node ls").ok())
        })?;
    }
    // Every manager accepts writes and reads the writes of the others.
    cluster.cli("h3", "network create --driver overlay by-h3")?;
    ensure!(cluster.cli("h2", "network ls")?.contains("by-h3"));
    // The other managers continue without the first.
    cluster.cli("h2", "node demote h1")?;
    wait_manager(&cluster, "h2", "h1", false)?;
    cluster.cli("h2", "network create --driver overlay without-h1")?;
    wait_until(
        WAIT_TIMEOUT,
        "the demoted node rejects manager requests",
        || {
            let output = cluster.cli_output("h1", "node ls")?;
            Ok(String::from_utf8_lossy(&output.stderr)
                .contains("Worker nodes can't be used")
                .then_some(()))
        },
    )?;
    // No container was affected.
    let tasks = cluster.wait_running("h2", "stay", 3)?;
    ensure!(tasks.len() == 3, "{tasks:?}");
    // Promoted again, it gets a new Raft ID and catches up.
    cluster.cli("h2", "node promote h1")?;
    wait_manager(&cluster, "h2", "h1", true)?;
    wait_until(WAIT_TIMEOUT, "the new manager has caught up", || {
        Ok(cluster
            .cli("h1", "network ls")
            .is_ok_and(|listed| listed.contains("without-h1"))
            .then_some(()))
    })
}

#[test]
fn former_manager_restored_from_a_backup_causes_no_election() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    cluster.kill("h3")?;
    cluster.host_sh("h3", "cp -a /var/lib/swarm /run/backup")?;
    cluster.start("h3")?;
    wait_manager(&cluster, "h1", "h3", true)?;
    cluster.cli("h1", "node demote h3")?;
    wait_manager(&cluster, "h1", "h3", false)?;
    let leader = cluster.leader("h1")?;
    cluster.kill("h3")?;
    let elections = |cluster: &Cluster| -> Result<usize> {
        Ok(cluster.log(&leader)?.matches("raft leadership").count())
    };
    let before = elections(&cluster)?;

    // Restore h3's disk from when it was a manager, with its clock a year ahead.
    let back =
        "rm -rf /var/lib/swarm/* && cp -a /run/backup/. /var/lib/swarm/ && rm -rf /run/backup";
    cluster.host_sh("h3", back)?;
    cluster.skew("h3", "+8760h".parse()?)?;
    cluster.start("h3")?;
    wait_until(
        WAIT_TIMEOUT,
        "h3 logs that certificates have expired",
        || {
            let log = cluster.log("h3")?;
            Ok(log.contains("certificate expired").then_some(()))
        },
    )?;
    cluster.cli("h1", "network create --driver overlay during")?;
    // With the right time it connects, is rejected as a manager, and continues as a worker.
    cluster.heal()?;
    wait_until(WAIT_TIMEOUT, "h3 is a worker", || {
        let output = cluster.cli_output("h3", "node ls")?;
        Ok(String::from_utf8_lossy(&output.stderr)
            .contains("Worker nodes can't be used")
            .then_some(()))
    })?;
    wait_manager(&cluster, "h1", "h3", false)?;
    wait_until(WAIT_TIMEOUT, "h3 is ready", || {
        let nodes = cluster.cli("h1", "node ls --format '{{.Hostname}} {{.Status}}'")?;
        Ok(nodes.contains("h3 Ready").then_some(()))
    })?;
    cluster.cli("h1", "network create --driver overlay after")?;
    ensure!(
        elections(&cluster)? == before,
        "the former manager caused an election"
    );
    Ok(())
}

#[test]
fn demotion_that_would_lose_the_quorum_is_refused() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    cluster.kill("h3")?;
    wait_until(WAIT_TIMEOUT, "h3 is seen as unreachable", || {
        Ok(cluster
            .cli("h1", "node ls --format '{{.Hostname}} {{.ManagerStatus}}'")?
            .contains("h3 Unreachable")
            .then_some(()))
    })?;
    // Two of three managers are up: demoting one of them would lose the quorum.
    let output = cluster.cli_output("h1", "node demote h2")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.code() == Some(1) && stderr.contains("loss of quorum"),
        "{stderr}"
    );
    // The dead manager can be demoted.
    cluster.cli("h1", "node demote h3")?;
    wait_manager(&cluster, "h1", "h3", false)?;
    cluster.cli("h1", "node rm --force h3")?;
    ensure!(cluster.cli("h1", "node ls -q")?.lines().count() == 2);
    Ok(())
}

#[test]
fn a_node_that_left_can_be_removed_and_join_again() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    cluster.cli("h1", "network create --driver overlay net")?;
    cluster.create_service(
        "h1",
        "web",
        2,
        &format!(
            "--network net --replicas 2 --stop-grace-period 1s {} sleep 1000000",
            busybox()
        ),
    )?;
    let output = cluster.cli("h2", "leave")?;
    ensure!(output.contains("Node left the swarm."), "{output}");
    // No cluster state is left on the node.
    ensure!(
        cluster.host_sh("h2", "ls /run/swarm/netns 2>/dev/null | wc -l; ip -o link | grep -c swarm || true; nft list tables | wc -l")?
            == "0\n0\n0\n",
        "{}",
        cluster.host_sh("h2", "ls /run/swarm/netns; ip -o link; nft list ruleset")?
    );
    let tasks = cluster.wait_running("h1", "web", 2)?;
    ensure!(tasks.iter().all(|task| task.node == "h1"), "{tasks:?}");
    wait_until(WAIT_TIMEOUT, "the node that left is Down", || {
        Ok((cluster.status_of("h1", "h2")? == "Down").then_some(()))
    })?;
    cluster.cli("h1", "node rm h2")?;
    let token = cluster.cli("h1", "join-token -q worker")?;
    let join = format!("join --token {} 172.30.99.1:2377", token.trim());
    cluster.cli("h2", &join)?;
    cluster.wait_ready(WAIT_TIMEOUT)?;

    // A node is removed while it runs a task: the task is rescheduled and stops on that node.
    cluster.cli("h1", "service scale --detach web=4")?;
    let tasks = cluster.wait_running("h1", "web", 4)?;
    ensure!(tasks.iter().any(|task| task.node == "h2"), "{tasks:?}");
    let refused = cluster.try_cli("h1", "node rm h2")?;
    ensure!(
        refused.0 == Some(1) && refused.1.contains("is not down"),
        "{refused:?}"
    );
    cluster.cli("h1", "node rm --force h2")?;
    cluster.wait_running("h1", "web", 4)?;
    wait_until(WAIT_TIMEOUT, "the removed node has no task left", || {
        let left = cluster.host_sh("h2", "ls /run/swarm/netns 2>/dev/null | wc -l")?;
        Ok((left.trim() == "0").then_some(()))
    })?;
    cluster.cli("h2", "leave")?;
    cluster.cli("h2", &join)?;
    cluster.wait_ready(WAIT_TIMEOUT)
}

#[test]
fn init_flags_set_addresses_ports_and_pools() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    cluster.host_sh("h1", "ip addr add 172.30.99.101/24 dev eth0")?;
    let cases: &[(&str, &str)] = &[
        (
            "--advertise-addr nonsense",
            "\"nonsense\" is neither an IP address",
        ),
        ("--advertise-addr 0.0.0.0", "expected a specific IP address"),
        (
            "--advertise-addr 172.30.99.1 --listen-addr 172.30.99.77:2377",
            "cannot listen on 172.30.99.77:2377",
        ),
        (
            "--advertise-addr 172.30.99.1 --data-path-addr 8.8.8.8",
            "must be a local address",
        ),
        (
            "--advertise-addr 172.30.99.1 --default-addr-pool foo",
            "invalid default address pool foo: invalid CIDR block notation",
        ),
        (
            "--advertise-addr 172.30.99.1 --default-addr-pool 10.0.0.5/8",
            "it should be 10.0.0.0/8",
        ),
        (
            "--advertise-addr 172.30.99.1 --default-addr-pool-mask-length 4",
            "must be between 8 and 29, not 4",
        ),
        (
            "--advertise-addr 172.30.99.1 --cert-expiry 1m",
            "must be at least 3600s",
        ),
        (
            "--advertise-addr 172.30.99.1 --availability sleepy",
            "sleepy",
        ),
    ];
    for (flags, expected) in cases {
        let (code, output) = cluster.try_cli("h1", &format!("init {flags}"))?;
        ensure!(
            code == Some(1) && output.contains(expected) && output.lines().count() == 1,
            "init {flags} prints {output:?} and exits with {code:?}"
        );
        ensure!(cluster.cli("h1", "info")?.contains("Swarm: inactive"));
    }
    ensure!(cluster.host_sh("h1", "ls /var/lib/swarm")? == "certificates\nruntime\nspare\n");
    cluster.cli(
        "h1",
        "init --advertise-addr 172.30.99.1:2400 --listen-addr 172.30.99.1:2400 \
         --data-path-addr 172.30.99.101 --default-addr-pool 10.200.0.0/16 \
         --default-addr-pool-mask-length 26",
    )?;
    let listening = cluster.host_sh("h1", "ss -Hltn | awk '{print $4}'")?;
    ensure!(
        listening == "172.30.99.1:2400\n",
        "h1 listens on {listening}"
    );
    let output = cluster.cli("h1", "join-token worker")?;
    let line = output
        .lines()
        .find(|line| line.contains("swarm join"))
        .context("no line to join with")?;
    ensure!(line.ends_with(" 172.30.99.1:2400"), "{line}");
    // Copy the printed command to the other host, as users do.
    cluster.host_sh("h2", line)?;
    for (name, subnet) in [("n1", "10.200.0.0/26"), ("n2", "10.200.0.64/26")] {
        cluster.cli("h1", &format!("network create --driver overlay {name}"))?;
        let ipam = cluster.cli(
            "h1",
            &format!("network inspect --format '{{{{json .IPAM.Config}}}}' {name}"),
        )?;
        ensure!(ipam.contains(subnet), "{name} has {ipam}");
    }
    // Packets of the overlay go to the data path address.
    cluster.client("h1", "a", "h1", "n1")?;
    cluster.client("h1", "b", "h2", "n1")?;
    cluster.sh("h2", "b.1", "ping -c 1 -W 2 tasks.a")?;
    cluster.cli("h1", "cluster update --encrypt-overlays=false")?;
    cluster.sh("h2", "b.1", "ping -c 1 -W 2 tasks.a")?;
    let peers = cluster.host_sh(
        "h2",
        "for f in /run/swarm/netns/net-*; do nsenter --net=$f bridge fdb show | grep -o 'dst [0-9.]*'; done",
    )?;
    ensure!(peers == "dst 172.30.99.101\n", "h2 sends to {peers}");
    Ok(())
}

fn wait_manager(cluster: &Cluster, via: &str, host: &str, manager: bool) -> Result<()> {
    wait_until(
        WAIT_TIMEOUT,
        &format!("{host} is a manager: {manager}"),
        || {
            let listing =
                cluster.cli(via, "node ls --format '{{.Hostname}} {{.ManagerStatus}}'")?;
            let line = listing
                .lines()
                .find(|line| line.starts_with(&format!("{host} ")))
                .context("no such node")?;
            let is = line.ends_with("Reachable") || line.ends_with("Leader");
            let not = line.trim() == host;
            Ok(if manager { is } else { not }.then_some(()))
        },
    )
}
