//! Disks that containers have filled, and disks that bulk writers must not fill.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

/// A shell expression for the free KiB of the data disk.
const FREE: &str = "$(df -k --output=avail /var/lib/swarm | tail -n 1)";
/// A command that fills the disk through `/d`, and then takes any space that is freed.
const HOG: &str = "sh -c 'mkdir -p /d; while :; do cat /dev/zero >>/d/f; done 2>/dev/null'";

fn wait_full(cluster: &Cluster, host: &str) -> Result<()> {
    cluster
        .wait_script(host, &format!("[ {FREE} -lt 16 ]"))
        .map(drop)
}

fn wait_freed(cluster: &Cluster, host: &str) -> Result<()> {
    cluster
        .wait_script(host, &format!("[ {FREE} -gt 100000 ]"))
        .map(drop)
}

/// Starts a manager and a worker, each with a small disk.
fn cluster() -> Result<Cluster> {
    let mut cluster = Cluster::up(2, 1)?;
    for host in ["h1", "h2"] {
        cluster.add_disk(host, 200)?;
    }
    cluster.wait_ready_nodes("h1", 2)?;
    Ok(cluster)
}

#[test]
fn on_a_full_disk_a_node_restarts_and_names_and_removes_the_cause() -> Result<()> {
    let (mut cluster, image) = (cluster()?, busybox());
    let create = "service create -d --init --name hog";
    cluster.cli("h1", &format!("{create} --mode global {image} {HOG}"))?;
    for host in ["h1", "h2"] {
        wait_full(&cluster, host)?;
        cluster.kill(host)?;
        cluster.start(host)?;
        cluster.wait_output(host, "ps", "hog")?;
        cluster.script(host, "docker system prune -af")?;
    }
    cluster.wait_output("h1", "service ls", "hog")?;
    let status = cluster.wait_output("h1", "status", "MiB: the writable layer of container hog")?;
    ensure!(status.contains("swarm service rm hog"), "{status}");
    let add = "for n in $(seq 40); do head -c 450000 /dev/urandom | swarm config create c$n - || exit; done";
    cluster.script_fails("h1", add, "disk is full")?;
    cluster.cli("h1", "service rm hog")?;
    wait_freed(&cluster, "h1")?;
    wait_freed(&cluster, "h2")?;

    // A container's exit status is also recorded on a full disk.
    let waits = "sh -c 'trap \"exit 7\" TERM; echo ready; sleep 1000 & wait'";
    cluster.cli("h1", &format!("run -d --name waits {image} {waits}"))?;
    cluster.wait_output("h1", "logs waits", "ready")?;
    cluster.cli("h1", &format!("run -d --name hog -v big:/d {image} {HOG}"))?;
    wait_full(&cluster, "h1")?;
    cluster.wait_output("h1", "status", "MiB: volume big")?;
    cluster.cli("h1", "stop waits")?;
    assert_eq!(cluster.script("h1", "swarm wait waits")?, "7");
    let remove = format!("swarm rm -f waits hog; swarm rmi {image}; swarm volume rm big");
    cluster.script("h1", &remove)?;
    wait_freed(&cluster, "h1")?;

    let on_h2 = "--constraint node.hostname==h2 --restart-condition none";
    let logs = "sh -c 'yes $(seq 1000)'";
    let flags = "--log-driver json-file --log-opt max-size=1g";
    cluster.cli("h1", &format!("{create} {on_h2} {flags} {image} {logs}"))?;
    wait_full(&cluster, "h2")?;
    cluster.wait_output("h1", "status", "MiB: the log of container hog")?;
    cluster.script("h2", "swarm rm -f $(swarm ps -q)")?;
    wait_freed(&cluster, "h2")
}

#[test]
fn a_large_log_grows_on_a_full_xfs_disk() -> Result<()> {
    let (disk, mut cluster) = (tempfile::NamedTempFile::new()?, Cluster::unformed(1)?);
    let (disk, image) = (disk.path().display(), busybox());
    cluster.stop("h1")?;
    let format =
        format!("truncate -s 300M {disk}; mkfs.xfs -q {disk}; mount -o loop {disk} /var/lib/swarm");
    cluster.script("h1", &format)?;
    cluster.start("h1")?;
    cluster.cli("h1", "init")?;
    let add = |numbers| {
        format!(
            "for n in $(seq {numbers}); do head -c 50000 /dev/urandom | swarm config create c$n -; done"
        )
    };
    // The log becomes larger than the spare space.
    cluster.script("h1", &add("1 250"))?;
    cluster.cli(
        "h1",
        &format!("service create -d --init --name hog {image} {HOG}"),
    )?;
    cluster.wait_script("h1", &format!("[ {FREE} -lt 256 ]"))?;
    cluster.script("h1", &format!("({}) || true", add("251 280")))?;
    cluster.kill("h1")?;
    cluster.start("h1")?;
    cluster.wait_output("h1", "config ls", "c251")?;
    cluster.cli("h1", "service rm hog")?;
    wait_freed(&cluster, "h1")
}

#[test]
fn without_free_inodes_a_manager_restarts_and_removes_the_cause() -> Result<()> {
    let (mut cluster, image) = (cluster()?, busybox());
    let hog = "sh -c 'n=0; while :; do true >/tmp/$n && n=$((n + 1)); done 2>/dev/null'";
    let create = "service create -d --init --name hog --constraint node.hostname==h1";
    cluster.cli("h1", &format!("{create} {image} {hog}"))?;
    let inodes = "$(df --output=iavail /var/lib/swarm | tail -n 1)";
    cluster.wait_script("h1", &format!("[ {inodes} = 0 ]"))?;
    cluster.kill("h1")?;
    cluster.start("h1")?;
    cluster.wait_output("h1", "service ls", "hog")?;
    cluster.wait_output("h1", "status", "inodes")?;
    cluster.cli("h1", "service rm hog")?;
    cluster.wait_script("h1", &format!("[ {inodes} -gt 10000 ]"))?;
    Ok(())
}

#[test]
fn bulk_writers_leave_the_reserve() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path().display();
    let (cluster, image) = (cluster()?, busybox());
    // The size of the compressed layer does not show that the image is too large.
    let prepare = format!(
        r#"cd {dir}; yes | head -c 8M >big; tar -cf layer big
        swarm volume create data; cp big /var/lib/swarm/volumes/data/_data
        swarm volume backup data -o backup
        echo '{{"os":"linux","architecture":"'$(dpkg --print-architecture)'","config":{{}},"rootfs":{{"type":"layers","diff_ids":["sha256:'$(sha256sum <layer | cut -c-64)'"]}}}}' >config.json
        echo '[{{"Config":"config.json","RepoTags":["big:1"],"Layers":["layer.gz"]}}]' >manifest.json
        gzip layer; tar -cf image.tar manifest.json config.json layer.gz"#
    );
    cluster.script("h1", &prepare)?;
    cluster.wait_output("h1", "volume ls --all-nodes", "data")?;
    cluster.cli("h2", &format!("create --name box {image} true"))?;
    // 8 MiB fit, but not above the reserve of about 9 MiB.
    let fill = format!("fallocate -l $(({FREE} - 13000))KiB /var/lib/swarm/fill");
    cluster.script("h2", &fill)?;
    for (host, line) in [
        ("h1", "volume move data h2"),
        ("h2", "volume restore copy backup"),
        ("h2", "load -i image.tar"),
        ("h2", "cp big box:/"),
    ] {
        cluster.script_fails(host, &format!("cd {dir}; swarm {line}"), "reserve")?;
        cluster.wait_script("h2", &format!("[ {FREE} -gt 11000 ]"))?;
    }

    cluster.cli("h1", &format!("image push {dir}/image.tar"))?;
    cluster.wait_output(
        "h1",
        "status",
        "h2: cannot store the image: not enough space",
    )?;
    // A further attempt is refused before it writes.
    cluster.cli(
        "h1",
        "service create -d --name s --constraint node.hostname==h2 big:1 /none",
    )?;
    cluster.wait_output("h1", "service ps --no-trunc s", "did not fit")?;
    cluster.cli("h1", "service rm s")?;
    cluster.script("h2", "rm /var/lib/swarm/fill")?;
    cluster.wait_output("h1", "image ls --format {{.Nodes}}", "h2")?;
    Ok(())
}
