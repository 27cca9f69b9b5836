//! Backups of volumes: consistency, bad input, the schedule, and the loss of all hosts.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

/// Starts the service "db" on h2, with one row in its volume "data". Returns the task's name.
fn start_db(cluster: &Cluster) -> Result<String> {
    let busybox = busybox();
    let create = format!(
        "--mount source=data,target=/data --constraint node.role==worker --init {busybox} sleep 1000000"
    );
    let task = cluster.create_service("h1", "db", 1, &create)?.remove(0);
    cluster.sh(
        "h2",
        &task.name,
        "echo row >/data/file; chown 7:8 /data/file",
    )?;
    Ok(task.name)
}

fn ensure_row(cluster: &Cluster) -> Result<()> {
    let task = cluster.wait_running("h1", "db", 1)?.remove(0);
    let read = "cat /data/file; stat -c %u:%g /data/file";
    let found = cluster.sh(&task.node, &task.name, read)?;
    ensure!(found == "row\n7:8\n", "{found}");
    Ok(())
}

#[test]
fn a_workers_volume_is_backed_up_and_replaced_from_a_manager() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(2, 1)?;
    let task = start_db(&cluster)?;
    cluster.script("h1", &format!("swarm volume backup data -o {dir}/file"))?;
    // The command after the backup runs even if the one before it fails.
    let hooks = "--before 'echo no; exit 3' --after 'echo newer >/data/file'";
    let failing = format!("swarm volume backup data {hooks} -o {dir}/failed");
    cluster.script_fails("h1", &failing, "exit status 3: no")?;
    ensure!(cluster.sh("h2", &task, "cat /data/file")? == "newer\n");
    let files = cluster.script("h1", &format!("ls -A {dir}; stat -c %a {dir}/file"))?;
    ensure!(files == "file\n600", "{files}");

    // Scripts rely on the names: TIME_ID_HOSTNAME.
    let named = "grep -cE '^[0-9TZ]+_[0-9a-z]+_h[0-9].tar.zst.age$'";
    let all = format!("swarm backup --volumes {dir}/all >&2; ls {dir}/all/volumes/data | {named}");
    ensure!(cluster.script("h1", &all)? == "1");

    cluster.script("h1", &format!("head -c -1 {dir}/file >{dir}/cut"))?;
    for (line, expected) in [
        ("swarm volume restore data file", "already exists"),
        ("swarm volume restore data file --replace", "in use"),
        ("swarm volume restore new file --node h9", "not found"),
        ("swarm volume restore new cut", "truncated"),
        (
            "SWARM_PASSPHRASE=wrong swarm volume restore new file",
            "passphrase is wrong",
        ),
    ] {
        cluster.script_fails("h1", &format!("cd {dir}; {line}"), expected)?;
    }
    ensure!(cluster.script("h1", "swarm volume ls -q")?.is_empty());

    cluster.cli("h1", "service scale db=0")?;
    cluster.wait_script(
        "h1",
        &format!("swarm volume restore data {dir}/file --replace"),
    )?;
    cluster.cli("h1", "service scale db=1")?;
    ensure_row(&cluster)?;
    let volumes = cluster.script("h2", "swarm volume ls -q")?;
    ensure!(volumes == "data\ndata.superseded-0", "{volumes}");
    let listed = "swarm volume ls --node h2 | grep -E '^data.superseded-0 +h2 .* superseded'
        swarm volume inspect --all-nodes data.superseded-0 | grep CopyOf
        swarm why volume data | grep 'kept as data.superseded-0'
        (swarm why volume data.superseded-0 2>&1 || true) | grep 'volume adopt'";
    cluster.wait_script("h1", listed).map(drop)
}

#[test]
fn a_scheduled_backup_restores_the_cluster_and_its_volumes_on_new_hosts() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(2, 1)?;
    start_db(&cluster)?;
    cluster.script(
        "h1",
        &format!("swarm backup --every 1s --keep 1 --volumes {dir}"),
    )?;
    let first = cluster.wait_script(
        "h1",
        &format!("ls {dir}/volumes/data/*.zst.age | grep -m 1 ."),
    )?;
    cluster.wait_script("h1", &format!("[ ! -e {first} ]"))?;
    drop(cluster);

    let cluster = Cluster::unformed(2)?;
    let restore = format!("swarm restore --forget-nodes $(ls {dir}/swarm-* | tail -n 1)");
    let join = cluster.script("h1", &format!("{restore} | grep 'swarm join --token'"))?;
    cluster.script("h2", &join)?;
    cluster.wait_ready_nodes("h1", 2)?;
    ensure!(cluster.script("h2", "swarm volume ls -q")?.is_empty());
    let all = format!("swarm volume restore --all {dir}");
    cluster.script(
        "h1",
        &format!("swarm backup --off; {all} | grep 'used by db.1'"),
    )?;
    ensure_row(&cluster)?;
    cluster.script("h1", &format!("{all} | grep Skipped"))?;
    Ok(())
}

#[test]
fn a_command_that_hangs_holds_up_no_other_volume() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let (cluster, image) = (Cluster::up(1, 1)?, busybox());
    // The second container is paused for the backups of both volumes.
    let start = format!(
        "swarm run -d --name hangs -v aa:/a --init -l 'swarm.backup.before=touch /a/lock; sleep 9999' \
            -l 'swarm.backup.after=rm /a/lock' {image} sleep 9999
        swarm run -d --init -v aa:/a -v bb:/b {image} sleep 9999"
    );
    cluster.script("h1", &start)?;
    cluster.wait_script("h1", "swarm volume ls --all-nodes | grep -w bb")?;
    let all = format!("swarm backup --volumes {dir}/once >/dev/null 2>&1 &");
    cluster.script("h1", &all)?;
    cluster.wait_script("h1", "swarm exec hangs ls /a/lock")?;
    cluster.wait_script("h1", &format!("ls {dir}/once/volumes/bb/*.zst.age"))?;
    cluster.script("h1", &format!("swarm backup --every 1s --volumes {dir}"))?;
    let repeated = format!("[ $(ls {dir}/volumes/bb/*.zst.age | wc -l) -ge 2 ]");
    cluster.wait_script("h1", &repeated)?;
    cluster.script("h1", &format!("! ls {dir}/volumes/aa/*.zst.age"))?;
    // A shutdown of the host runs the `after` command first.
    cluster.script(
        "h1",
        "swarmd --shutdown; ! ls /var/lib/swarm/volumes/aa/_data/lock",
    )?;
    Ok(())
}

#[test]
fn backups_on_another_manager_are_named_and_a_restore_promotes_it_first() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(2, 2)?;
    let flags = "--replicas 2 --replicas-max-per-node 1 --constraint node.role==manager --mount src=kv{{.Task.Slot}},dst=/data --init";
    cluster.create_service("h1", "kv", 2, &format!("{flags} {} sleep 9999", busybox()))?;

    // Each manager keeps the other's volume, in a directory of its own.
    cluster.script("h1", "swarm backup --every 1h --volumes /var/lib/swarm/own")?;
    let elsewhere = "of volume kv. on h1, from .* is elsewhere: h2:/var/lib/swarm/own/volumes/";
    cluster.wait_script(
        "h1",
        &format!("swarm backup ls 2>&1 | grep '{elsewhere}'; swarm backup ls -q | grep ^volumes/"),
    )?;
    cluster.script_fails(
        "h1",
        "swarm backup verify",
        "not checked: the last backup of volume kv",
    )?;
    cluster.script(
        "h1",
        &format!(
            "(swarm backup verify {dir} 2>&1 || true) | grep '{elsewhere}'
            swarm backup --off; swarm backup --volumes {dir}"
        ),
    )?;
    drop(cluster);

    let cluster = Cluster::unformed(2)?;
    let state = format!("swarm restore --forget-nodes {dir}/cluster.backup");
    let join = cluster.script("h1", &format!("{state} | grep 'swarm join --token'"))?;
    cluster.script("h2", &join)?;
    let log = cluster.script("h1", &format!("swarm restore --timeout 30s {dir}"))?;
    let (promoted, restored) = (log.find("h2 promoted"), log.find("Volume kv"));
    ensure!(promoted.is_some() && promoted < restored, "{log}");
    Ok(())
}
