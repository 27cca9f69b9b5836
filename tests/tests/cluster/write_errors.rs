//! Tasks on a disk that has had a write error, or that has much unsynced data.

use anyhow::Result;
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

/// Creates a job that gets one attempt, and waits for it.
const ONCE: &str =
    "timeout 60 swarm service create -q --mode replicated-job --restart-condition none";

fn with_own_disk() -> Result<Cluster> {
    let mut cluster = Cluster::up(1, 1)?;
    cluster.add_disk("h1", 1024)?;
    cluster.wait_ready_nodes("h1", 1)?;
    Ok(cluster)
}

#[test]
fn the_labs_write_error_is_reported_by_one_sync() -> Result<()> {
    let cluster = with_own_disk()?;
    cluster.fail_writeback("h1")?;
    cluster.script_fails("h1", "sync -f /var/lib/swarm", "Input/output error")?;
    cluster.script("h1", "sync -f /var/lib/swarm").map(drop)
}

#[test]
fn containers_start_and_sync_after_a_write_error() -> Result<()> {
    let cluster = with_own_disk()?;
    cluster.create_service("h1", "old", 1, "--init busybox sleep 9999")?;
    let write = "dd if=/dev/zero of=/file count=1 conv=fsync";
    for script in [
        format!("swarm exec old {write}"),
        format!("{ONCE} --name plain busybox {write}"),
        format!("{ONCE} --name filled --mount src=new,dst=/bin busybox {write}"),
        format!("swarm run --rm busybox {write}"),
    ] {
        cluster.fail_writeback("h1")?;
        cluster.script("h1", &script)?;
    }
    Ok(())
}

#[test]
fn a_task_is_replaced_and_its_space_freed_without_a_sync_of_its_neighbours_writes() -> Result<()> {
    let cluster = with_own_disk()?;
    let task = "--update-monitor 1ms --init --mount src=data,dst=/data busybox sh -c 'fallocate -l 300M /big; exec sleep 9999'";
    cluster.create_service("h1", "web", 1, task)?;
    cluster.wait_script("h1", "swarm exec web test -s /big")?;
    // The kernel gives a file its blocks when it writes it back, which it does by itself after 30 s.
    // A machine that is too busy for that limit proves nothing, so the attempt is repeated.
    let replace = format!(
        "cd /var/lib/swarm; rm -f neighbour; swarm service rm broken >/dev/null 2>&1 || true
        head -c 64M /dev/zero >neighbour
        swarm service update -q --force --update-order stop-first web >/dev/null
        ! {ONCE} --name broken busybox /missing >&2
        filefrag -v neighbour | grep delalloc"
    );
    cluster.wait_script("h1", &replace)?;

    let used = "df -BM --output=used /var/lib/swarm | tail -n 1 | tr -d ' M'";
    cluster.script("h1", "swarm service rm web")?;
    cluster.wait_script("h1", &format!("[ $({used}) -lt 300 ]"))?;
    let holders = "pgrep --ns $$ --nslist uts -r D,R,S -x swarm-unmount";
    cluster.wait_script("h1", &format!("! {holders}")).map(drop)
}
