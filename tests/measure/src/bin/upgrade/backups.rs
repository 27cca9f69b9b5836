//! Checks that the new build restores the backups of the old one.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

/// On h1: the backups that a command has written, and those of a schedule, which have another key.
const DIRS: [&str; 2] = ["/var/lib/swarm/manual", "/var/lib/swarm/scheduled"];

fn script(cluster: &Cluster, script: &str) -> Result<String> {
    let script = format!("set -e; export SWARM_PASSPHRASE=sesame; {script}");
    cluster.host_sh("h1", &script)
}

fn wait(cluster: &Cluster, condition: &str) -> Result<()> {
    wait_until(WAIT_TIMEOUT, condition, || {
        script(cluster, condition).map(|_| Some(()))
    })
}

/// Backs up the state and the volume of "db". Returns false if the build cannot.
pub fn write(cluster: &Cluster) -> Result<bool> {
    // A release without `create` takes it for the path.
    if !script(cluster, "swarm backup create --help || true")?.contains("--volumes") {
        return Ok(false);
    }
    let [manual, scheduled] = DIRS;
    script(cluster, &format!("swarm backup --volumes {manual}"))?;
    let schedule = format!("swarm backup --volumes --every 1h {scheduled}");
    script(cluster, &schedule)?;
    let files = format!("ls {scheduled}/volumes/data/*.zst.age {scheduled}/*.backup");
    wait(cluster, &files)?;
    script(cluster, "swarm backup --off").map(|_| true)
}

/// Verifies each backup, and replaces the volume's data with it.
pub fn restore(cluster: &Cluster) -> Result<()> {
    let in_task = |script: &str| {
        let task = cluster.wait_running("h1", "db", 1)?.remove(0);
        cluster.sh(&task.node, &task.name, script)
    };
    for dir in DIRS {
        let read = format!("swarm backup verify {dir}; swarm restore --dry-run {dir}");
        script(cluster, &read)?;
        in_task("echo changed >/data/file")?;
        script(cluster, "swarm service scale db=0")?;
        // The volume is in use until the container is removed.
        let restore = format!("swarm volume restore --all {dir} --replace");
        wait(cluster, &restore)?;
        script(cluster, "swarm service scale db=1")?;
        let found = in_task("cat /data/file")?;
        ensure!(found == "kept\n", "the volume from {dir} has {found:?}");
    }
    println!("the backups of the old build were restored");
    Ok(())
}
