//! Whom a node follows: servers, epochs, roots, and what workers claim.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, PATIENCE};
use swarm_tests::lab::wait_until;

use crate::operations::{ready, refused, sh, soon};

const KEPT: &str = "/var/lib/swarm/kept-logs";
const NO_LOG: &str = "[ ! -e /var/lib/swarm/raft ]";
/// What a node says of a server that began an epoch without being a current manager.
const UNAPPROVED: &str = "has recovered or restored the cluster, but is not a current manager";

fn restart(cluster: &mut Cluster, host: &str) -> Result<()> {
    cluster.stop(host)?;
    cluster.start(host)
}

/// Waits until the log of `host` has more refusals of a later epoch than `before`, and returns their number.
fn wait_refusal(cluster: &Cluster, host: &str, before: usize) -> Result<usize> {
    wait_until(PATIENCE, &format!("{host} refuses the epoch"), || {
        let count = cluster.log(host)?.matches(UNAPPROVED).count();
        Ok((count > before).then_some(count))
    })
}

#[test]
fn a_removed_manager_takes_over_neither_managers_nor_workers() -> Result<()> {
    // All have joined through h1. h5 is offline during the removal, and still lists h1 as a manager.
    let mut cluster = Cluster::up(5, 3)?;
    sh(&cluster, "h1", "swarm backup /etc/swarm/file")?;
    cluster.stop("h5")?;
    for host in ["h2", "h3", "h4"] {
        cluster.cut("h1", host)?;
    }
    soon(&cluster, "h2", "swarm node demote h1")?;
    soon(&cluster, "h2", "swarm node rm --force h1")?;
    sh(&cluster, "h2", "echo x | swarm secret create later -")?;
    soon(
        &cluster,
        "h4",
        "swarm info | grep 99.2:2377; ! swarm info | grep 99.1:2377",
    )?;
    soon(&cluster, "h1", "swarm recover --yes")?;
    cluster.heal()?;

    // h5 picks a manager at random: it starts with its old list until it has picked h1.
    sh(
        &cluster,
        "h5",
        "cp -a /var/lib/swarm/agent /etc/swarm/agent",
    )?;
    for attempt in 0.. {
        let before = cluster.log("h5")?.len();
        cluster.start("h5")?;
        let log = wait_until(PATIENCE, "h5 has a session", || {
            let log = cluster.log("h5")?.split_off(before);
            Ok(log.contains("registered").then_some(log))
        })?;
        if log.contains(UNAPPROVED) {
            break;
        }
        ensure!(!log.contains("99.1:2377") && attempt < 50, "{log}");
        cluster.stop("h5")?;
        sh(
            &cluster,
            "h5",
            "rm -r /var/lib/swarm/agent; cp -a /etc/swarm/agent /var/lib/swarm",
        )?;
    }
    ready(&cluster, "h2", 4)?;

    // Without a quorum, the only manager that responds to them is h1.
    cluster.stop("h2")?;
    cluster.stop("h3")?;
    restart(&mut cluster, "h4")?;
    wait_refusal(&cluster, "h4", 0)?;
    cluster.start("h3")?;
    wait_refusal(&cluster, "h3", 0)?;

    // The same after a drill with an old backup, which gives h1 a new node ID.
    sh(
        &cluster,
        "h1",
        "swarm leave --force; swarm restore --force /etc/swarm/file",
    )?;
    for host in ["h3", "h4"] {
        cluster.stop(host)?;
    }
    for host in ["h4", "h3"] {
        let before = cluster.log(host)?.matches(UNAPPROVED).count();
        cluster.start(host)?;
        wait_refusal(&cluster, host, before)?;
    }
    cluster.start("h2")?;
    ready(&cluster, "h3", 4)?;
    for host in ["h2", "h3"] {
        soon(
            &cluster,
            host,
            &format!("swarm secret inspect later; [ ! -e {KEPT} ]"),
        )?;
    }
    ready(&cluster, "h1", 1)
}

#[test]
fn a_worker_finds_a_manager_that_was_replaced_while_it_was_offline() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    cluster.stop("h3")?;
    sh(&cluster, "h1", "swarm node promote h2")?;
    soon(&cluster, "h2", "swarm node demote h1")?;
    // A committed demotion deletes the log.
    soon(
        &cluster,
        "h1",
        &format!("{NO_LOG}; [ ! -e {KEPT} ]; swarm leave"),
    )?;
    let join = soon(&cluster, "h2", "swarm join-token manager | grep SWMTKN")?;
    // The only address that h3 knows has a manager with another node ID.
    sh(&cluster, "h1", &join)?;
    cluster.start("h3")?;
    ready(&cluster, "h2", 3)
}

/// Follows "Going back to a kept log" in docs/recovery.md.
#[test]
fn an_expelled_manager_keeps_its_log_and_can_go_back_to_it() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    let key_file = "/var/lib/swarm/certificates/swarm-node.pem";
    let key = sh(
        &cluster,
        "h1",
        "swarm cluster update --autolock >&2; swarm unlock-key -q",
    )?;
    soon(&cluster, "h2", &format!("grep LOCKED {key_file}"))?;
    cluster.cut("h1", "h2")?;
    cluster.cut("h1", "h3")?;
    soon(
        &cluster,
        "h2",
        "printf hunter2 | swarm secret create later -",
    )?;
    soon(&cluster, "h1", "swarm recover --yes")?;
    cluster.heal()?;
    soon(
        &cluster,
        "h2",
        &format!("{NO_LOG}; grep PRIVATE {key_file}"),
    )?;
    ready(&cluster, "h1", 3)?;
    refused(&cluster, "h1", "swarm secret inspect later", "later")?;
    let name = sh(
        &cluster,
        "h2",
        "swarm recover --dry-run | sed -n 's/^Retained log: //p'",
    )?;
    sh(
        &cluster,
        "h2",
        &format!("cd {KEPT}/{name}; [ -d raft/journal ]; ! grep -r -e hunter2 -e PRIVATE ."),
    )?;

    // A promotion, a committed demotion and a restart leave it alone, and keep no other log.
    sh(&cluster, "h1", "swarm node promote h2")?;
    soon(&cluster, "h2", "swarm node demote h2")?;
    soon(
        &cluster,
        "h2",
        &format!("{NO_LOG}; grep PRIVATE {key_file}"),
    )?;
    restart(&mut cluster, "h2")?;
    ensure!(sh(&cluster, "h2", &format!("ls {KEPT}"))? == name);

    let go_back = format!("swarm recover --yes --from-log {name}");
    refused(
        &cluster,
        "h2",
        &format!("echo wrong | {go_back}"),
        "unlock key",
    )?;
    let join = sh(
        &cluster,
        "h2",
        &format!("echo {key} | {go_back} | grep SWMTKN"),
    )?;
    for host in ["h3", "h1"] {
        let said = sh(&cluster, host, &join)?;
        ensure!(said.contains("as a worker"), "{host}: {said}");
    }
    ready(&cluster, "h2", 3)?;
    sh(
        &cluster,
        "h2",
        &format!("swarm secret inspect later; grep LOCKED {key_file}"),
    )?;
    // It is h1's turn to keep its log.
    soon(
        &cluster,
        "h1",
        &format!("{NO_LOG}; ls {KEPT}/*/raft/member"),
    )?;

    // A kept log outlives the membership, until root removes it.
    sh(
        &cluster,
        "h3",
        &format!("swarm leave; echo {key} | swarm recover --yes --from-log $(ls {KEPT})"),
    )?;
    soon(&cluster, "h3", "swarm node ls")?;
    sh(&cluster, "h1", &format!("rm -r {KEPT}/*"))?;
    refused(&cluster, "h1", &go_back, "no kept log")
}

#[test]
fn a_member_cannot_take_the_hostname_of_another() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    let id = sh(&cluster, "h1", "swarm node inspect -f '{{.ID}}' h2")?;
    let hostname = format!("swarm node inspect -f '{{{{.Description.Hostname}}}}' {id}");
    sh(
        &cluster,
        "h1",
        "swarm service create -q --name vault --mode global --constraint node.hostname==h3 busybox sleep 1000",
    )?;
    sh(&cluster, "h2", "hostname H3")?;
    restart(&mut cluster, "h2")?;
    soon(
        &cluster,
        "h1",
        "swarm status | grep 'hostname \"H3\" is refused'",
    )?;
    ready(&cluster, "h1", 3)?;
    ensure!(sh(&cluster, "h1", &hostname)? == "h2");
    ensure!(cluster.wait_running("h1", "vault", 1)?[0].node == "h3");

    // The name is granted once it is free.
    sh(&cluster, "h3", "swarm leave")?;
    sh(&cluster, "h1", "swarm node rm --force h3")?;
    soon(&cluster, "h1", &format!("{hostname} | grep H3"))?;

    // A node that joins with a name in use works, and is reported.
    let join = sh(&cluster, "h1", "swarm join-token worker | grep SWMTKN")?;
    sh(&cluster, "h3", &join)?;
    cluster.wait_running("h1", "vault", 2)?;
    soon(
        &cluster,
        "h1",
        "swarm status | grep '2 nodes have the same hostname'",
    )
    .map(drop)
}

#[test]
fn privileged_services_are_shown_before_they_are_adopted() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    sh(
        &cluster,
        "h1",
        "swarm cluster update --allow privileged; swarm node update --label-add vault=yes h3
        create='swarm service create -q --mode global --constraint node.hostname==h3'
        $create --name root --privileged busybox sleep 1000
        $create --name files --mount type=bind,source=/etc,target=/host busybox sleep 1000",
    )?;
    cluster.kill("h1")?;
    let accept = soon(
        &cluster,
        "h2",
        "swarm recover --from-agents | grep -- --accept",
    )?;
    // What root has seen before h3 came does not count for what h3 brings.
    sh(&cluster, "h2", "swarm recover")?;
    soon(&cluster, "h3", &accept)?;
    refused(
        &cluster,
        "h2",
        "swarm recover --finish --force",
        "\nPrivileged: global service root from h3",
    )?;
    let said = sh(&cluster, "h2", "swarm recover")?;
    for expected in [
        "service files from h3",
        "a bind mount",
        "Labels: h3 claims vault=yes",
    ] {
        ensure!(said.contains(expected), "{said}");
    }
    sh(
        &cluster,
        "h2",
        "swarm recover --finish --exclude-service root",
    )?;
    ready(&cluster, "h2", 2)?;
    ensure!(sh(&cluster, "h2", "swarm service ls --format '{{.Name}}'")? == "files");
    Ok(())
}
