//! The pause of a backup: it covers only a copy of the volume, if there is room for one.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

const DATA: &str = "/var/lib/swarm/volumes/data/_data";
const COPIES: &str = "/var/lib/swarm/volumes/.removed-*";
const FILLER: &str = "/var/lib/swarm/filler";
const WARNING: &str = "paused while all of it was read, because the node has no room";

/// Starts a container that appends to eight logs in turn. Its volume has 40 MiB of other files
/// between them, whose archive is larger than the buffers on the way to a client.
fn start_writer(kind: &str) -> Result<Cluster> {
    let (cluster, image) = (Cluster::on_file_system(kind, 450)?, busybox());
    let script = format!(
        "swarm volume create data
        for n in $(seq 8); do mkdir {DATA}/$n; {{ head -c 2M /dev/urandom; head -c 3M /dev/zero; }} >{DATA}/$n/noise; done
        swarm run -d --init --name writer -v data:/d {image} sh -c \
            'while :; do for n in 1 2 3 4 5 6 7 8; do echo >>/d/$n/log; done; usleep 2000; done'"
    );
    cluster.script("h1", &script)?;
    cluster.wait_script("h1", &format!("[ -s {DATA}/8/log ]"))?;
    Ok(cluster)
}

/// Fills the disk until `megabytes` MiB are free.
fn leave_free(cluster: &Cluster, megabytes: u64) -> Result<()> {
    let free = "$(df -m --output=avail /var/lib/swarm | tail -n 1)";
    let script =
        format!("rm -f {FILLER}; sync -f {DATA}; fallocate -l $(({free} - {megabytes}))M {FILLER}");
    cluster.script("h1", &script).map(drop)
}

/// Starts a backup into `dir` whose client stops reading after 1 MiB, until `dir/go` is written to.
/// Checks that the writer goes on meanwhile.
fn stall_backup(cluster: &Cluster, dir: &str) -> Result<()> {
    let script = format!(
        "cd {dir}; rm -f go status file; mkfifo go
        ({{ swarm volume backup data 2>errors && echo 0 >status || echo 1 >status; }} |
            {{ dd bs=1M count=1 iflag=fullblock; cat go; cat; touch ended; }} >file) >/dev/null 2>&1 &"
    );
    cluster.script("h1", &script)?;
    cluster.wait_script(
        "h1",
        &format!("cat {dir}/errors >&2; [ $(stat -c %s {dir}/file) = 1048576 ]"),
    )?;
    let lines = format!("wc -l <{DATA}/8/log");
    let before = cluster.script("h1", &lines)?;
    cluster.wait_script("h1", &format!("[ $({lines}) -gt $(({before} + 100)) ]"))?;
    cluster
        .script("h1", &format!("[ ! -e {dir}/status ]; ls -d {COPIES}/data"))
        .map(drop)
}

/// Lets the stalled client go on. Returns the backup's exit status and messages.
fn finish_backup(cluster: &Cluster, dir: &str) -> Result<String> {
    cluster.script("h1", &format!("cd {dir}; rm -f ended; : >go"))?;
    cluster.wait_script("h1", &format!("cd {dir}; [ -e ended ]; cat status errors"))
}

fn wait_no_copy(cluster: &Cluster) -> Result<()> {
    cluster
        .wait_script("h1", &format!("! ls -d {COPIES}"))
        .map(drop)
}

/// Checks that `dir/file` has the noise, and all logs as they were at one instant.
fn ensure_one_instant(cluster: &Cluster, dir: &str) -> Result<()> {
    let script = format!(
        "rm {FILLER}; swarm volume restore copy {dir}/file >&2; cd /var/lib/swarm/volumes/copy/_data
        for n in $(seq 8); do cmp $n/noise {DATA}/$n/noise >&2; wc -l <$n/log; done"
    );
    let output = cluster.script("h1", &script)?;
    let lines: Vec<u64> = output.lines().map(str::parse).collect::<Result<_, _>>()?;
    let is_in_turn = lines.is_sorted_by(|a, b| a >= b) && lines[0] - lines[7] <= 1;
    ensure!(is_in_turn && lines[7] > 0, "{lines:?}");
    Ok(())
}

/// Runs a backup with `free` MiB on the disk, of which about 20 are its reserve.
fn writes_go_on(kind: &str, free: u64) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (dir, cluster) = (&dir.path().display().to_string(), start_writer(kind)?);
    leave_free(&cluster, free)?;
    stall_backup(&cluster, dir)?;
    let ended = finish_backup(&cluster, dir)?;
    ensure!(
        ended.starts_with('0') && !ended.contains("paused"),
        "{ended}"
    );
    wait_no_copy(&cluster)?;
    ensure_one_instant(&cluster, dir)
}

#[test]
fn writes_go_on_while_a_slow_client_reads_a_clone_on_xfs() -> Result<()> {
    writes_go_on("xfs", 45)
}

#[test]
fn writes_go_on_while_a_slow_client_reads_a_copy_on_ext4() -> Result<()> {
    writes_go_on("ext4", 85)
}

#[test]
fn without_room_for_a_copy_the_volume_is_read_during_the_pause() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (dir, cluster) = (&dir.path().display().to_string(), start_writer("ext4")?);
    leave_free(&cluster, 50)?;
    let output = cluster.script(
        "h1",
        &format!("swarm volume backup data -o {dir}/file 2>&1"),
    )?;
    ensure!(
        output.contains(WARNING) && output.contains("free some space"),
        "{output}"
    );
    wait_no_copy(&cluster)?;
    ensure_one_instant(&cluster, dir)
}

#[test]
fn a_temporary_copy_outlasts_neither_a_full_disk_nor_a_crash() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (dir, mut cluster) = (&dir.path().display().to_string(), start_writer("ext4")?);
    stall_backup(&cluster, dir)?;
    leave_free(&cluster, 10)?;
    wait_no_copy(&cluster)?;
    let ended = finish_backup(&cluster, dir)?;
    ensure!(
        ended.starts_with('1') && ended.contains("nearly full"),
        "{ended}"
    );

    let again = format!("rm {FILLER}; swarm volume backup data -o {dir}/again 2>&1");
    let output = cluster.script("h1", &again)?;
    ensure!(output.contains("during the previous backup"), "{output}");

    stall_backup(&cluster, dir)?;
    cluster.kill("h1")?;
    let ended = finish_backup(&cluster, dir)?;
    ensure!(ended.starts_with('1'), "{ended}");
    cluster.start("h1")?;
    wait_no_copy(&cluster)
}
