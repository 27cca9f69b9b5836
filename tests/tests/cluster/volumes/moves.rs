//! Moves of volumes between nodes. The random operator covers faults during a move.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

const DATA: &str = "/var/lib/swarm/volumes/data/_data";

/// Creates one file of each kind in the current directory.
const FILL: &str = r#"mkdir -p a/b; head -c 3M /dev/urandom >a/b/big; ln a/b/big hard; ln -s /etc/passwd link
truncate -s 5G sparse; echo end >>sparse; mkfifo fifo; mknod null c 1 3; touch "$(printf 'odd\377\nname')"
chown 1234:5678 hard; chmod 6751 hard; chmod 1770 a; touch -d '2001-02-03 04:05:06.789' a/b a/b/big
python3 -c 'import os; os.setxattr("hard", "user.note", b"\0\1"); os.setxattr("a", "system.posix_acl_default",
    bytes.fromhex("02000000 01000700ffffffff 02000500e8030000 04000500ffffffff 10000500ffffffff 20000000ffffffff"))'"#;

/// Prints what a move must keep about the files in the current directory.
const DESCRIBE: &str = r#"find . -printf '%p %y %U:%G %m %T@ %n %l\n' | sort | cat -v; stat -c '%s %t:%T' sparse null
[ $(du -k sparse | cut -f 1) -lt 1024 ]; tail -c 4 sparse; sha256sum hard
python3 -c 'import os; print([(f, x, os.getxattr(f, x)) for f in ("hard", "a", "a/b") for x in os.listxattr(f)])'"#;

#[test]
fn a_move_keeps_every_kind_of_file_and_the_old_copy() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    cluster.add_disk("h1", 200)?;
    cluster.script(
        "h2",
        &format!("swarm volume create data; cd {DATA}; {FILL}"),
    )?;
    let described = cluster.script("h2", &format!("cd {DATA}; {DESCRIBE}"))?;
    cluster.wait_output("h1", "volume ls --all-nodes", "data")?;
    let mounts = "--mount source=data,target=/d --mount source=wal,target=/w";
    let line = format!("{mounts} --init busybox sleep 1000000");
    assert_eq!(cluster.create_service("h1", "db", 1, &line)?[0].node, "h2");

    // Refused moves do not disturb the task.
    let task = cluster.wait_running("h1", "db", 1)?;
    cluster.cli_fails("h1", "volume move data nowhere", "nowhere")?;
    cluster.cli_fails("h1", "volume move nothing h3", "nothing")?;
    cluster.script(
        "h2",
        "cd /var/lib/swarm/volumes/wal/_data; yes | head -c 300M >big",
    )?;
    cluster.cli_fails("h1", "volume move data h1", "space")?;
    cluster.script("h2", "rm /var/lib/swarm/volumes/wal/_data/big")?;
    cluster.cli("h3", "volume create data")?;
    cluster.wait_output("h1", "volume ls --node h3", "data")?;
    cluster.cli_fails("h1", "volume move data h3", "--from")?;
    cluster.cli_fails("h1", "volume move --from h2 data h3", "already has")?;
    cluster.cli("h3", "volume rm data")?;
    assert_eq!(cluster.wait_running("h1", "db", 1)?, task);

    // The task's other volume moves too.
    cluster.wait_script("h1", "swarm volume move data h3")?;
    assert_eq!(cluster.wait_running("h1", "db", 1)?[0].node, "h3");
    for host in ["h3", "h2"] {
        assert_eq!(
            cluster.script(host, &format!("cd {DATA}; {DESCRIBE}"))?,
            described
        );
    }
    cluster.wait_output("h1", "volume ls --node h2", "superseded")?;
    cluster.cli_fails("h2", "run --rm -v data:/d busybox true", "h3")?;

    // Back to the first node, through the manager: the nodes cannot reach each other.
    cluster.sh("h3", "db.1", "echo new >/w/file")?;
    cluster.cut("h2", "h3")?;
    cluster.cli("h1", "node update --availability pause h1")?;
    cluster.cli("h1", "node drain --move-volumes --wait h3")?;
    cluster.wait_running("h1", "db", 1)?;
    assert_eq!(cluster.sh("h2", "db.1", "cat /w/file")?, "new\n");
    let pruned = cluster.cli("h2", "volume prune --force")?;
    ensure!(pruned.contains("data.superseded"), "{pruned}");
    assert_eq!(cluster.cli("h2", "volume ls -q")?, "data\nwal\n");
    Ok(())
}

#[test]
fn a_client_that_keeps_its_connection_does_not_hold_up_a_move() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    cluster.cli("h1", "network create -d overlay net")?;
    // With this grace period, a full drain would outlast the test.
    let line = "--network net --stop-grace-period 1h --mount source=data,target=/d --init \
                busybox sh -c 'sleep 9999 | nc -l -p 80 >/d/received'";
    let host = cluster.create_service("h1", "db", 1, line)?.remove(0).node;
    let line = "--network net --init busybox sh -c 'while echo; do sleep 0.1; done | nc db 80'";
    cluster.create_service("h1", "client", 1, &format!("--restart-delay 100ms {line}"))?;
    cluster.wait_script(&host, &format!("[ -s {DATA}/received ]"))?;
    let target = if host == "h1" { "h2" } else { "h1" };
    cluster.script("h1", &format!("timeout 60 swarm volume move data {target}"))?;
    assert_eq!(cluster.wait_running("h1", "db", 1)?[0].node, target);
    Ok(())
}

#[test]
fn the_old_copy_can_stand_in_for_a_lost_target() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.script(
        "h1",
        &format!("swarm volume create data; echo kept >{DATA}/file"),
    )?;
    cluster.wait_output("h1", "volume ls --all-nodes", "data")?;
    let line = "--mount source=data,target=/d --init busybox sleep 1000000";
    cluster.create_service("h1", "db", 1, line)?;
    cluster.cli("h1", "volume move data h2")?;
    cluster.power_off("h2")?;
    cluster.wait_output("h1", "why db", "volume revive data")?;
    cluster.wait_script("h1", "swarm volume inspect data | grep -i superseded")?;
    cluster.script("h1", "swarm volume revive data; swarm volume adopt data h1")?;
    assert_eq!(cluster.wait_running("h1", "db", 1)?[0].node, "h1");
    assert_eq!(cluster.sh("h1", "db.1", "cat /d/file")?, "kept\n");
    Ok(())
}
