//! A restore gives each slot its newest data, or fails and shows the choice.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

/// Creates a service with one task, which mounts the volume of the service's name.
pub(crate) fn create(cluster: &Cluster, name: &str, flags: &str) -> Result<()> {
    let image = busybox();
    let line = format!("{flags} --mount src={name},dst=/data --init {image} sleep 1000000");
    cluster.create_service("h1", name, 1, &line).map(drop)
}

/// Runs a script in the service's task. Returns its node and the output.
pub(crate) fn in_task(cluster: &Cluster, name: &str, script: &str) -> Result<(String, String)> {
    let task = cluster.wait_running("h1", name, 1)?.remove(0);
    let output = cluster.sh(&task.node, &task.name, script)?;
    Ok((task.node, output))
}

pub(crate) fn add_row(cluster: &Cluster, name: &str, row: &str) -> Result<()> {
    in_task(cluster, name, &format!("echo {row} >>/data/rows; sync")).map(drop)
}

pub(crate) fn ensure_rows(cluster: &Cluster, name: &str, host: &str, expected: &str) -> Result<()> {
    let (node, rows) = in_task(cluster, name, "cat /data/rows | xargs")?;
    ensure!(
        node == host && rows.trim() == expected,
        "{name} on {node}: {rows}"
    );
    Ok(())
}

#[test]
fn one_command_restores_a_cluster_whose_state_is_older_than_its_volumes() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(3, 1)?;
    cluster.cli("h1", "node update --label-add disk=ssd h2")?;
    create(
        &cluster,
        "agent",
        "--mode global --constraint node.labels.disk==ssd",
    )?;
    create(&cluster, "db", "--constraint node.hostname==h3")?;
    cluster.cli(
        "h1",
        "service update -q --constraint-rm node.hostname==h3 db",
    )?;
    add_row(&cluster, "agent", "global")?;
    add_row(&cluster, "db", "first")?;
    let backup = format!("swarm backup --volumes {dir}/all");
    cluster.script(
        "h1",
        &format!("{backup}; cp {dir}/all/cluster.backup {dir}/earlier"),
    )?;

    // The state that survives shows neither this restore nor the new service.
    let file = format!("{dir}/all/volumes/db/*.zst.age");
    cluster.script(
        "h1",
        &format!("swarm volume restore db {file} --node h2 --from h3"),
    )?;
    cluster.wait_script("h2", "swarm ps | grep db.1")?;
    add_row(&cluster, "db", "second")?;
    create(&cluster, "late", "--constraint node.hostname==h3")?;
    add_row(&cluster, "late", "new")?;
    cluster.script(
        "h1",
        &format!("{backup}; cp {dir}/earlier {dir}/all/cluster.backup"),
    )?;
    drop(cluster);

    // Without the host of the global service, the command fails. Another run completes it.
    let cluster = Cluster::unformed(3)?;
    let restore = format!("swarm restore {dir}/all");
    let alone =
        format!("{restore} --nodes 1 --dry-run; swarm restore --forget-nodes {dir}/earlier");
    let join = cluster.script("h1", &format!("({alone}) | grep 'swarm join --token'"))?;
    cluster.script("h3", &join)?;
    cluster.script_fails("h1", &format!("{restore} --nodes 2"), "uses it on h2 only")?;
    cluster.script("h2", &join)?;
    cluster.script("h1", &restore)?;
    cluster.script("h1", "! swarm status | grep -E 'node-removed|no-backup'")?;
    ensure_rows(&cluster, "agent", "h2", "global")?;
    ensure_rows(&cluster, "db", "h1", "first second")?;
    create(&cluster, "late", "")?;
    ensure_rows(&cluster, "late", "h3", "new")
}

#[test]
fn a_lost_node_is_restored_and_its_return_changes_nothing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let mut cluster = Cluster::up(3, 1)?;
    cluster.script("h1", "swarm node update --availability pause h2")?;
    create(&cluster, "db", "--constraint node.role==worker")?;
    cluster.script("h1", "swarm node update --availability active h2")?;
    add_row(&cluster, "db", "saved")?;
    cluster.script(
        "h1",
        &format!("swarm backup --volumes {dir}; mkdir {dir}/empty"),
    )?;
    add_row(&cluster, "db", "unsaved")?;
    let restore = format!("swarm node restore h3 {dir}");
    cluster.script_fails("h1", &restore, "node h3 is Ready")?;
    cluster.power_off("h3")?;
    cluster.wait_script("h1", "swarm node ls | grep h3 | grep Down")?;
    cluster.script_fails(
        "h1",
        &format!("{restore}/empty -y"),
        "last backup of volume db on h3",
    )?;
    cluster.script_fails("h1", &format!("echo n | {restore}"), "nothing was restored")?;
    cluster.script("h1", "swarm node update --availability pause h2")?;
    for flag in ["--dry-run", "--yes"] {
        cluster.script_fails("h1", &format!("{restore} {flag}"), "no node can run db.1")?;
    }
    cluster.script("h1", "swarm node update --availability active h2")?;
    cluster.script(
        "h1",
        &format!("echo y | {restore} | grep 'db of h3 from .* ago'"),
    )?;
    add_row(&cluster, "db", "later")?;
    cluster.power_on("h3")?;
    cluster.wait_output("h1", "status", "h3 has a diverged copy")?;
    ensure_rows(&cluster, "db", "h2", "saved later")?;
    cluster.script("h3", "grep unsaved /var/lib/swarm/volumes/db/_data/rows")?;

    // The restored state binds the slot to h3's copy. It may run there until h2 has reported.
    let state = format!("swarm leave --force; swarm restore {dir}/cluster.backup");
    cluster.stop("h3")?;
    cluster.script("h1", &state)?;
    cluster.wait_script("h1", "swarm service ps db | grep 'h2 *Running *Running'")?;
    cluster.start("h3")?;
    cluster.wait_output("h1", "status", "h3 has a diverged copy")?;
    ensure_rows(&cluster, "db", "h2", "saved later")
}

#[test]
fn a_service_that_has_started_empty_fails_the_restore_until_the_admin_chooses() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(1, 1)?;
    cluster.script("h1", &format!("swarm backup {dir}/earlier"))?;
    create(&cluster, "db", "")?;
    add_row(&cluster, "db", "row")?;
    cluster.script("h1", &format!("swarm backup --volumes {dir}"))?;
    drop(cluster);

    let cluster = Cluster::unformed(1)?;
    cluster.script("h1", &format!("swarm restore --forget-nodes {dir}/earlier"))?;
    create(&cluster, "db", "")?;
    let all = format!("swarm volume restore --all {dir}");
    cluster.script_fails("h1", &all, "db.1 has data that has diverged")?;
    cluster.script("h1", "swarm service scale db=0")?;
    cluster.wait_script("h1", "! swarm ps | grep db.1")?;
    cluster.script(
        "h1",
        &format!("{all} --replace; swarm service scale db=1; {all} | grep Skipped"),
    )?;
    ensure_rows(&cluster, "db", "h1", "row")
}

#[test]
fn a_surviving_host_that_joins_last_keeps_its_newer_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(2, 1)?;
    create(&cluster, "db", "--constraint node.role==worker")?;
    add_row(&cluster, "db", "saved")?;
    cluster.script("h1", &format!("swarm backup --volumes {dir}/all"))?;
    add_row(&cluster, "db", "newer")?;
    cluster.script("h1", "swarm leave --force")?;
    cluster.script("h2", "swarm leave --force")?;

    let restore = format!("swarm restore {dir}/all && echo exit 0 || echo exit $?");
    cluster.script("h1", &format!("({restore}) >{dir}/log 2>&1 &"))?;
    cluster.wait_script("h1", &format!("grep 'Waiting for nodes' {dir}/log"))?;
    let join = cluster.wait_script("h1", &format!("grep 'swarm join --token' {dir}/log"))?;
    cluster.script("h2", &join)?;
    let log = cluster.wait_script("h1", &format!("grep -q ^exit {dir}/log; cat {dir}/log"))?;
    ensure!(
        log.ends_with("exit 0") && !log.contains("Restoring db"),
        "{log}"
    );
    ensure_rows(&cluster, "db", "h2", "saved newer")
}

#[test]
fn the_replica_with_the_oldest_backup_starts_after_the_others() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(1, 1)?;
    let flags = "--replicas 3 --mount src=kv{{.Task.Slot}},dst=/data --init";
    cluster.create_service(
        "h1",
        "kv",
        3,
        &format!("{flags} {} sleep 1000000", busybox()),
    )?;
    for slot in 1..=3 {
        cluster.script("h1", &format!("swarm backup --volume kv{slot} {dir}"))?;
    }
    drop(cluster);

    let cluster = Cluster::unformed(1)?;
    let log = cluster.script("h1", &format!("swarm restore {dir} 2>&1"))?;
    let started = "swarm inspect --format '{{.State.StartedAt}} {{.Name}}' $(swarm ps -q)";
    let last = cluster.script("h1", &format!("{started} | LC_ALL=C sort | tail -n 1"))?;
    let [first, second, third] =
        [1, 2, 3].map(|slot| log.find(&format!("Volume kv{slot} restored")));
    ensure!(
        first > second.max(third) && last.contains("kv.1."),
        "{last}: {log}"
    );
    Ok(())
}
