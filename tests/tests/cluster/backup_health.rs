//! `swarm status` judges backups by what a restore would deliver.

use anyhow::Result;
use swarm_tests::cluster::Cluster;

use crate::disasters::{create, in_task};
use crate::support::Commands as _;

#[test]
fn a_new_passphrase_makes_the_volumes_due_and_an_unreachable_one_is_reported() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let mut cluster = Cluster::up(2, 1)?;
    create(&cluster, "near", "--constraint node.hostname==h1")?;
    create(&cluster, "far", "--constraint node.hostname==h2")?;
    let schedule = format!("swarm backup --every 6h --volumes {dir}");
    cluster.script("h1", &schedule)?;
    cluster.wait_script(
        "h1",
        "swarm status | grep 'oldest volume'; ! swarm status | grep no-backup",
    )?;
    cluster.stop("h2")?;
    cluster.script("h1", &format!("SWARM_PASSPHRASE=new {schedule}"))?;
    // Deriving a key is slow, so it is not part of a wait.
    let second_opens = |cluster: &Cluster, name| {
        let second = format!("ls {dir}/volumes/{name}/*.zst.age | sed 1d | tail -n 1 | grep .");
        cluster.wait_script("h1", &second)?;
        cluster.script(
            "h1",
            &format!("(SWARM_PASSPHRASE=new swarm backup verify {dir} || true) | grep 'volumes/{name}/.*OK'"),
        )
    };
    second_opens(&cluster, "near")?;
    cluster.wait_script(
        "h1",
        "swarm status | grep -A2 'former passphrase, so' | grep 'far on h2'",
    )?;
    cluster.start("h2")?;
    second_opens(&cluster, "far")?;
    cluster
        .wait_script("h1", "! swarm status | grep backup-")
        .map(drop)
}

#[test]
fn no_backup_is_written_into_the_mount_point_of_an_absent_disk() -> Result<()> {
    let root = tempfile::tempdir()?;
    let dir = root.path().join("backups");
    let dir = dir.display();
    let mut cluster = Cluster::up(1, 1)?;
    cluster.script("h1", &format!("swarm backup schedule --every 1s {dir}"))?;
    cluster.wait_script("h1", &format!("[ $(ls {dir}/*.backup | wc -l) -ge 3 ]"))?;
    cluster.stop("h1")?;
    cluster.script("h1", &format!("mv {dir} {dir}.unmounted"))?;
    cluster.start("h1")?;
    cluster.wait_output("h1", "status", "have disappeared")?;
    // This backup replaces the cluster's record of the last one.
    cluster.script(
        "h1",
        &format!("sleep 10; swarm backup create {dir}.elsewhere"),
    )?;
    cluster.stop("h1")?;
    cluster.script("h1", &format!("mkdir {dir}; touch {dir}/NOT-MOUNTED"))?;
    cluster.start("h1")?;
    cluster.wait_output("h1", "status", "have disappeared")?;
    cluster.script(
        "h1",
        &format!("rm {dir}/NOT-MOUNTED; rmdir {dir}; mv {dir}.unmounted {dir}"),
    )?;
    let is_gone = "! swarm status | grep 'have disappeared'";
    cluster.wait_script("h1", is_gone).map(drop)
}

#[test]
fn a_volume_that_suddenly_shrinks_is_reported_and_its_last_large_backup_is_kept() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(1, 1)?;
    create(&cluster, "db", "")?;
    in_task(&cluster, "db", "head -c 2000000 /dev/urandom >/data/rows")?;
    let schedule = format!("swarm backup --every 2s --keep 1 --volumes {dir}");
    cluster.script("h1", &schedule)?;
    cluster.wait_output("h1", "status", "(oldest volume: ")?;
    in_task(&cluster, "db", "rm /data/rows")?;
    cluster.wait_output("h1", "status", "[volume-shrunk]")?;
    let files = |size| format!("find {dir} -name '*.zst.age' -size {size}");
    let small = cluster.script(
        "h1",
        &format!("{} | sort | tail -n 1 | grep .", files("-100k")),
    )?;
    cluster.wait_script("h1", &format!("! test -e {small}"))?;
    cluster.script(
        "h1",
        &format!(
            "{} | grep .; swarm status | grep volume-shrunk",
            files("+1M")
        ),
    )?;
    cluster.script(
        "h1",
        &format!("{schedule}; ! swarm status | grep volume-shrunk"),
    )?;
    cluster
        .wait_script("h1", &format!("! {} | grep .", files("+1M")))
        .map(drop)
}

#[test]
fn a_passphrase_is_read_from_any_ordinary_file() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(1, 1)?;
    cluster.script("h1", &format!(
        r#"cd {dir}; printf '\357\273\277ses\303\244me\r\n' >bom; printf 'ses\303\244me\r\n' | iconv -f UTF-8 -t UTF-16 >wide
        for file in bom wide; do
            swarm backup --passphrase-file $file a; (unset SWARM_PASSPHRASE; swarm backup b <$file)
            for backup in a b; do SWARM_PASSPHRASE=sesäme swarm restore --dry-run $backup; done
        done
        SWARM_PASSPHRASE=$(cat bom) swarm backup verify a
        SWARM_PASSPHRASE='spaced ' swarm backup a 2>&1 | grep 'white space'"#
    )).map(drop)
}

#[test]
fn a_resumed_schedule_must_say_how_many_backups_it_keeps() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let cluster = Cluster::up(1, 1)?;
    let schedule = format!("swarm backup schedule --every 1h {dir}");
    cluster.script("h1", &format!("{schedule} --keep 30"))?;
    cluster.wait_script("h1", "swarm status | grep 'Last backup.* ago'")?;
    cluster.cli("h1", "backup schedule --off")?;
    cluster.script_fails("h1", &schedule, "an earlier schedule")?;
    let partial = format!("{schedule} --keep 30");
    cluster.script_fails("h1", &partial, "an earlier schedule")?;
    // This backup replaces the cluster's record of the last one.
    cluster.script("h1", &format!("swarm backup create {dir}/file"))?;
    cluster.script_fails("h1", &partial, "an earlier schedule")?;
    let elsewhere = format!("{schedule}/other; swarm backup schedule --off");
    let complete = format!("{partial} --keep-daily 0 --keep-weekly 0");
    cluster
        .script("h1", &format!("{elsewhere}; {complete}"))
        .map(drop)
}
