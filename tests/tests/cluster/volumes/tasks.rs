//! How a node provides volumes to tasks: an image's `VOLUME`, and mounts that hang.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use super::kept::import_store;
use crate::support::Commands as _;

#[test]
fn the_volume_of_an_image_is_writable_and_kept_while_its_task_is_in_the_history() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    import_store(&cluster, "1")?;
    let create = "service create -d --name cache --read-only --no-resolve-image store:1";
    let (code, warning) = cluster.try_cli("h1", create)?;
    ensure!(code == Some(0) && !warning.contains("VOLUME"), "{warning}");
    cluster.wait_running("h1", "cache", 1)?;
    cluster.script("h1", "! swarm status | grep volume-not-kept")?;
    cluster.sh("h1", "cache.1", "echo first >/log/file")?;
    cluster.wait_output("h1", "status", "the VOLUME /log without a mount")?;
    cluster.cli("h1", "service update -q --force --update-monitor 0s cache")?;
    assert_eq!(cluster.sh("h1", "cache.1", "ls /log")?, "");
    assert_eq!(
        cluster.script("h1", "cat /var/lib/swarm/volumes/*/_data/file")?,
        "first"
    );
    cluster.cli("h1", "service rm cache")?;
    cluster
        .wait_script("h1", "[ -z \"$(swarm volume ls -q)\" ]")
        .map(drop)
}

#[test]
fn a_mount_that_hangs_holds_up_only_the_task_that_needs_it() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    // A FUSE mount whose server never responds.
    let script = "mkdir /run/swarm/away; exec 9<>/dev/fuse
        mount -i -t fuse -o fd=9,rootmode=40000,user_id=0,group_id=0 away /run/swarm/away
        sleep 1000000 >/dev/null 2>&1 &";
    cluster.script("h1", script)?;
    let bind = "volume-opt=type=none,volume-opt=o=bind,volume-opt=device=/run/swarm/away/dir";
    let idle = "--init busybox sleep 1000000";
    let create =
        format!("service create -d --name stuck --mount source=away,target=/d,{bind} {idle}");
    cluster.cli("h1", &create)?;
    cluster.wait_output("h1", "service ps --no-trunc stuck", "away")?;
    cluster.wait_output("h1", "why stuck", "away")?;
    cluster.create_service(
        "h1",
        "other",
        1,
        &format!("--mount source=other,target=/d {idle}"),
    )?;
    cluster.script(
        "h1",
        "timeout 30 sh -ec 'swarm run --rm -v own:/d busybox true; swarm volume rm own; docker system df'",
    )?;
    cluster.cli("h1", "service rm stuck")?;
    cluster
        .wait_script("h1", "! swarm node ps | grep stuck")
        .map(drop)
}
