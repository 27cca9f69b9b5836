//! Which servers, epochs and root CAs a node trusts, and which claims of workers are accepted.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use crate::support::Commands as _;

const KEPT: &str = "/var/lib/swarm/kept-logs";
const NO_LOG: &str = "[ ! -e /var/lib/swarm/raft ]";
/// The log message for a server that began an epoch without being a current manager.
const UNAPPROVED: &str = "has recovered or restored the cluster, but is not a current manager";

fn restart(cluster: &mut Cluster, host: &str) -> Result<()> {
    cluster.stop(host)?;
    cluster.start(host)
}

/// Waits until `host` has logged more than `before` rejected epochs, and returns their number.
fn wait_refusal(cluster: &Cluster, host: &str, before: usize) -> Result<usize> {
    wait_until(WAIT_TIMEOUT, &format!("{host} refuses the epoch"), || {
        let count = cluster.log(host)?.matches(UNAPPROVED).count();
        Ok((count > before).then_some(count))
    })
}

#[test]
fn a_removed_manager_takes_over_neither_managers_nor_workers() -> Result<()> {
    // All have joined through h1. h5 is offline during the removal, and still lists h1 as a manager.
    let mut cluster = Cluster::up(5, 3)?;
    cluster.script("h1", "swarm backup /etc/swarm/file")?;
    cluster.stop("h5")?;
    for host in ["h2", "h3", "h4"] {
        cluster.cut("h1", host)?;
    }
    cluster.wait_script("h2", "swarm node demote h1")?;
    cluster.wait_script("h2", "swarm node rm --force h1")?;
    cluster.script("h2", "echo x | swarm secret create later -")?;
    cluster.wait_script(
        "h4",
        "swarm info | grep 99.2:2377; ! swarm info | grep 99.1:2377",
    )?;
    cluster.wait_script("h1", "swarm recover --yes")?;
    cluster.heal()?;

    // h5 picks a manager at random: it starts with its old list until it has picked h1.
    cluster.script("h5", "cp -a /var/lib/swarm/agent /etc/swarm/agent")?;
    for attempt in 0.. {
        let before = cluster.log("h5")?.len();
        cluster.start("h5")?;
        let log = wait_until(WAIT_TIMEOUT, "h5 has a session", || {
            let log = cluster.log("h5")?.split_off(before);
            Ok(log.contains("registered").then_some(log))
        })?;
        if log.contains(UNAPPROVED) {
            break;
        }
        ensure!(!log.contains("99.1:2377") && attempt < 50, "{log}");
        cluster.stop("h5")?;
        cluster.script(
            "h5",
            "rm -r /var/lib/swarm/agent; cp -a /etc/swarm/agent /var/lib/swarm",
        )?;
    }
    cluster.wait_ready_nodes("h2", 4)?;

    // Without a quorum, the only manager that responds to them is h1.
    cluster.stop("h2")?;
    cluster.stop("h3")?;
    restart(&mut cluster, "h4")?;
    wait_refusal(&cluster, "h4", 0)?;
    cluster.start("h3")?;
    wait_refusal(&cluster, "h3", 0)?;

    // The same after a drill with an old backup, which gives h1 a new node ID.
    cluster.script(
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
    cluster.wait_ready_nodes("h3", 4)?;
    for host in ["h2", "h3"] {
        cluster.wait_script(
            host,
            &format!("swarm secret inspect later; [ ! -e {KEPT} ]"),
        )?;
    }
    cluster.wait_ready_nodes("h1", 1)
}

#[test]
fn a_worker_finds_a_manager_that_was_replaced_while_it_was_offline() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    cluster.stop("h3")?;
    cluster.script("h1", "swarm node promote h2")?;
    cluster.wait_script("h2", "swarm node demote h1")?;
    // A committed demotion deletes the log.
    cluster.wait_script("h1", &format!("{NO_LOG}; [ ! -e {KEPT} ]; swarm leave"))?;
    let join = cluster.wait_script("h2", "swarm join-token manager | grep SWMTKN")?;
    // The only address that h3 knows has a manager with another node ID.
    cluster.script("h1", &join)?;
    cluster.start("h3")?;
    cluster.wait_ready_nodes("h2", 3)
}

/// Follows "Going back to a retained log" in docs/reference/recovery.md.
#[test]
fn an_expelled_manager_keeps_its_log_and_can_go_back_to_it() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    let key_file = "/var/lib/swarm/certificates/swarm-node.pem";
    let key = cluster.script(
        "h1",
        "swarm cluster update --autolock >&2; swarm unlock-key -q",
    )?;
    cluster.wait_script("h2", &format!("grep LOCKED {key_file}"))?;
    cluster.cut("h1", "h2")?;
    cluster.cut("h1", "h3")?;
    cluster.wait_script("h2", "printf hunter2 | swarm secret create later -")?;
    cluster.wait_script("h1", "swarm recover --yes")?;
    cluster.heal()?;
    cluster.wait_script("h2", &format!("{NO_LOG}; grep PRIVATE {key_file}"))?;
    cluster.wait_ready_nodes("h1", 3)?;
    cluster.script_fails("h1", "swarm secret inspect later", "later")?;
    let name = cluster.script(
        "h2",
        "swarm recover --dry-run | sed -n 's/^Retained log: //p'",
    )?;
    cluster.script(
        "h2",
        &format!("cd {KEPT}/{name}; [ -d raft/journal ]; ! grep -r -e hunter2 -e PRIVATE ."),
    )?;

    // A promotion, a committed demotion and a restart leave it alone, and keep no other log.
    cluster.script("h1", "swarm node promote h2")?;
    cluster.wait_script("h2", "swarm node demote h2")?;
    cluster.wait_script("h2", &format!("{NO_LOG}; grep PRIVATE {key_file}"))?;
    restart(&mut cluster, "h2")?;
    ensure!(cluster.script("h2", &format!("ls {KEPT}"))? == name);

    let go_back = format!("swarm recover --yes --from-log {name}");
    cluster.script_fails("h2", &format!("echo wrong | {go_back}"), "unlock key")?;
    let join = cluster.script("h2", &format!("echo {key} | {go_back} | grep SWMTKN"))?;
    for host in ["h3", "h1"] {
        let output = cluster.script(host, &join)?;
        ensure!(output.contains("as a worker"), "{host}: {output}");
    }
    cluster.wait_ready_nodes("h2", 3)?;
    cluster.script(
        "h2",
        &format!("swarm secret inspect later; grep LOCKED {key_file}"),
    )?;
    // Now h1 retains its log.
    cluster.wait_script("h1", &format!("{NO_LOG}; ls {KEPT}/*/raft/member"))?;

    // A retained log outlives the membership, until root removes it.
    cluster.script(
        "h3",
        &format!("swarm leave; echo {key} | swarm recover --yes --from-log $(ls {KEPT})"),
    )?;
    cluster.wait_script("h3", "swarm node ls")?;
    cluster.script("h1", &format!("rm -r {KEPT}/*"))?;
    cluster.script_fails("h1", &go_back, "no retained log")
}

#[test]
fn a_member_cannot_take_the_hostname_of_another() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    let id = cluster.script("h1", "swarm node inspect -f '{{.ID}}' h2")?;
    let hostname = format!("swarm node inspect -f '{{{{.Description.Hostname}}}}' {id}");
    cluster.script("h1",
        "swarm service create -q --name vault --mode global --constraint node.hostname==h3 busybox sleep 1000",
    )?;
    cluster.script("h2", "hostname H3")?;
    restart(&mut cluster, "h2")?;
    cluster.wait_script("h1", "swarm status | grep 'hostname \"H3\" is refused'")?;
    cluster.wait_ready_nodes("h1", 3)?;
    ensure!(cluster.script("h1", &hostname)? == "h2");
    ensure!(cluster.wait_running("h1", "vault", 1)?[0].node == "h3");

    // The name is granted once it is free.
    cluster.script("h3", "swarm leave")?;
    cluster.script("h1", "swarm node rm --force h3")?;
    cluster.wait_script("h1", &format!("{hostname} | grep H3"))?;

    // A node that joins with a name in use works, and is reported.
    let join = cluster.script("h1", "swarm join-token worker | grep SWMTKN")?;
    cluster.script("h3", &join)?;
    cluster.wait_running("h1", "vault", 2)?;
    cluster
        .wait_script("h1", "swarm status | grep '2 nodes have the same hostname'")
        .map(drop)
}

#[test]
fn privileged_services_are_shown_before_they_are_adopted() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    cluster.script(
        "h1",
        "swarm cluster update --allow privileged; swarm node update --label-add vault=yes h3
        create='swarm service create -q --mode global --constraint node.hostname==h3'
        $create --name root --privileged busybox sleep 1000
        $create --name files --mount type=bind,source=/etc,target=/host busybox sleep 1000",
    )?;
    cluster.kill("h1")?;
    let accept = cluster.wait_script("h2", "swarm recover --from-agents | grep -- --accept")?;
    // The preview that root saw before h3 joined does not cover h3's services.
    cluster.script("h2", "swarm recover")?;
    cluster.wait_script("h3", &accept)?;
    cluster.script_fails(
        "h2",
        "swarm recover --finish --force",
        "\nPrivileged: global service root from h3",
    )?;
    let output = cluster.script("h2", "swarm recover")?;
    for expected in [
        "service files from h3",
        "a bind mount",
        "Labels: h3 claims vault=yes",
    ] {
        ensure!(output.contains(expected), "{output}");
    }
    cluster.script("h2", "swarm recover --finish --exclude-service root")?;
    cluster.wait_ready_nodes("h2", 2)?;
    ensure!(cluster.script("h2", "swarm service ls --format '{{.Name}}'")? == "files");
    Ok(())
}
