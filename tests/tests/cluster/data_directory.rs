//! Data directories that are mounted late, or copied back while swarmd runs.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

const ADVICE: &str = "restart swarmd";

#[test]
fn no_command_destroys_a_data_directory_that_arrives_late() -> Result<()> {
    let mut cluster = Cluster::unformed(2)?;
    let token = cluster.script("h2", "swarm init >&2; swarm join-token -q worker")?;
    cluster.script(
        "h1",
        "swarm init; echo 1 | swarm config create kept -; swarm backup /run/backup",
    )?;
    cluster.stop("h1")?;
    cluster.script(
        "h1",
        "mkdir /run/disk; mount --make-private /var/lib/swarm
        mount --bind /var/lib/swarm /run/disk; mount -t tmpfs root /var/lib/swarm",
    )?;
    cluster.start("h1")?;

    // A copy may be incomplete, so the node waits for a restart.
    let copy = "cp -a /run/disk/. /var/lib/swarm";
    cluster.script("h1", copy)?;
    for command in [
        "swarm init",
        "swarm init --autolock",
        &format!("swarm join --token {token} 172.30.99.2"),
        "swarm restore /run/backup",
        "swarm recover --from-agents",
        "swarm leave --force",
        "docker swarm init",
        "docker swarm init --force-new-cluster",
        "swarm recover",
        "swarm status",
    ] {
        cluster.script_fails("h1", command, ADVICE)?;
    }
    cluster.script("h1", "for it in raft agent certificates node.json; do diff -r /run/disk/$it /var/lib/swarm/$it; done")?;
    ensure!(cluster.cli("h2", "node ls -q")?.lines().count() == 1);

    // A member acknowledges no write once its files are overwritten or deleted.
    for change in [copy, "rm -r /var/lib/swarm/agent /var/lib/swarm/raft"] {
        cluster.stop("h1")?;
        cluster.script("h1", &format!("rm -r /var/lib/swarm/*; {copy}"))?;
        cluster.start("h1")?;
        cluster.wait_output("h1", "config ls", "kept")?;
        cluster.script("h1", change)?;
        cluster.wait_output("h1", "status", ADVICE)?;
    }

    cluster.stop("h1")?;
    cluster.script("h1", "rm -r /var/lib/swarm/*")?;
    cluster.start("h1")?;
    cluster.script("h1", "mount --bind /run/disk /var/lib/swarm; ! swarm init")?;
    cluster.wait_output("h1", "config ls", "kept").map(drop)
}
