//! Full and slow disks, and damaged files.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use crate::support::Commands as _;

#[test]
fn manager_exits_on_a_full_disk_and_restarts_once_there_is_space() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    let full = ["h1", "h2", "h3"]
        .into_iter()
        .find(|host| cluster.leader("h1").is_ok_and(|leader| leader != *host))
        .context("no follower")?;
    let other = if full == "h1" { "h2" } else { "h1" };
    cluster.use_own_disk(full, "24m")?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    let _ = cluster.host_sh(
        full,
        "dd if=/dev/zero of=/var/lib/swarm/fill bs=4k 2>/dev/null",
    );
    let mut written = 0;
    wait_until(WAIT_TIMEOUT, "the manager exits on the full disk", || {
        let name = format!("n{written}");
        cluster.cli(other, &format!("network create --driver overlay {name}"))?;
        // Networks alone would take a minute to fill the log's last block.
        let fill = "head -c 50000 /dev/urandom | base64 -w0 | swarm config create";
        cluster.host_sh(other, &format!("{fill} {name} -"))?;
        written += 1;
        Ok(cluster.swarmd(full).is_err().then_some(()))
    })?;
    let log = cluster.log(full)?;
    let last = log.lines().last().unwrap_or_default();
    ensure!(
        last.contains("/var/lib/swarm/raft/log/db") && last.contains("No space left on device"),
        "the last log line lacks the cause: {last}"
    );
    // The other managers continue. This one fails to start, with the cause, until there is space.
    cluster.cli(other, "network create --driver overlay without")?;
    // A remainder of the spare space that was too small for the log could suffice for a start.
    cluster.host_sh(
        full,
        "rm -f /var/lib/swarm/spare/*; cat /dev/zero >>/var/lib/swarm/fill || true",
    )?;
    let error = cluster
        .start(full)
        .err()
        .context("it started on a full disk")?;
    ensure!(
        format!("{error:#}").contains("No space left on device"),
        "{error:#}"
    );
    cluster.host_sh(full, "rm /var/lib/swarm/fill")?;
    cluster.start(full)?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    let listed = cluster.cli(full, "network ls --format {{.Name}} --filter scope=swarm")?;
    ensure!(
        listed.lines().count() == written + 1 && listed.lines().any(|name| name == "without"),
        "{written} networks were made: {listed}"
    );
    Ok(())
}

#[test]
fn damaged_file_fails_the_start_with_its_path() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    cluster.set_snapshot_intervals("h1", [20])?;
    for number in 0..30 {
        let name = format!("n{number}");
        cluster.cli("h1", &format!("network create --driver overlay {name}"))?;
    }
    let files = "find /var/lib/swarm/raft/snapshots -name '*.snapshot' -type f";
    wait_until(WAIT_TIMEOUT, "there is a snapshot", || {
        Ok((!cluster.host_sh("h1", files)?.trim().is_empty()).then_some(()))
    })?;
    cluster.stop("h1")?;
    let snapshot = cluster.host_sh("h1", files)?.trim().to_owned();
    let flipped = |bytes: &[u8]| -> Vec<u8> {
        let middle = bytes.len() / 2..bytes.len() / 2 + 8;
        let flip = |(at, byte): (usize, &u8)| byte ^ if middle.contains(&at) { 0x55 } else { 0 };
        bytes.iter().enumerate().map(flip).collect()
    };
    let cut = |bytes: &[u8]| bytes[..bytes.len() / 2].to_vec();
    let emptied = |_: &[u8]| Vec::new();
    for (file, damages) in [
        (
            snapshot.as_str(),
            &[&flipped as &dyn Fn(&[u8]) -> Vec<u8>][..],
        ),
        ("/var/lib/swarm/raft/member", &[&flipped]),
        ("/var/lib/swarm/raft/log.mark", &[&flipped]),
        (
            "/var/lib/swarm/certificates/swarm-node.pem",
            &[&flipped, &cut, &emptied],
        ),
        ("/var/lib/swarm/node.json", &[&flipped, &cut, &emptied]),
    ] {
        let path = host_dir("h1").join("lib").join(
            file.strip_prefix("/var/lib/swarm/")
                .context("a file of swarmd")?,
        );
        let whole = std::fs::read(&path).with_context(|| format!("reading {file}"))?;
        for damage in damages {
            std::fs::write(&path, damage(&whole))?;
            let error = cluster
                .start("h1")
                .err()
                .with_context(|| format!("swarmd started with a damaged {file}"))?;
            let last = format!("{error:#}");
            let last = last.lines().last().unwrap_or_default();
            ensure!(last.contains(file), "{file} is not named: {last}");
        }
        std::fs::write(&path, whole)?;
    }
    // The failed starts have changed nothing.
    cluster.start("h1")?;
    ensure!(
        cluster
            .cli("h1", "network ls -q --filter scope=swarm")?
            .lines()
            .count()
            == 30
    );
    Ok(())
}

#[test]
fn damaged_raft_log_fails_the_start_with_its_path() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    cluster.cli("h1", "network create --driver overlay n")?;
    cluster.stop("h1")?;
    // Flip a byte in the middle of the log's file.
    cluster.host_sh(
        "h1",
        "f=$(find /var/lib/swarm/raft -name db -type f | head -n 1); s=$(stat -c %s $f); \
         python3 - $f <<'END'\nimport sys\np = sys.argv[1]\nb = bytearray(open(p, 'rb').read())\n\
         used = [i for i, x in enumerate(b) if x]\nfor i in used[len(used)//4 : len(used)//4 + 2000]: b[i] ^= 0x55\nopen(p, 'wb').write(b)\nEND",
    )?;
    let error = cluster
        .start("h1")
        .err()
        .context("swarmd started on a damaged log")?;
    let text = format!("{error:#}");
    ensure!(
        text.contains("/var/lib/swarm/raft"),
        "the error does not name the file: {text}"
    );
    Ok(())
}

/// Counts the Raft terms that the hosts have logged.
fn terms(cluster: &Cluster) -> Result<usize> {
    let mut terms = BTreeSet::new();
    for host in cluster.hosts() {
        let log = cluster.log(&host)?;
        let lines = log.split("raft leadership term=").skip(1);
        terms.extend(lines.filter_map(|rest| Some(rest.split_once(' ')?.0.to_owned())));
    }
    Ok(terms.len())
}

#[test]
fn managers_with_slow_disks_keep_their_leader_and_elect_a_new_one() -> Result<()> {
    /// Split votes can take a few terms. Elections that overtake each other take dozens.
    const TERMS_PER_ELECTION_MAX: usize = 4;
    let mut cluster = Cluster::up(3, 3)?;
    let hosts = cluster.hosts();
    for host in &hosts {
        cluster.slow_disk(host, Duration::from_millis(100))?;
    }
    let write = "swarm node update --label-add n=$(date +%N) $(hostname)";
    let before = terms(&cluster)?;
    for host in hosts.iter().cycle().take(12) {
        cluster.script(host, write)?;
    }
    ensure!(terms(&cluster)? == before, "writes caused an election");

    let leader = cluster.leader("h1")?;
    cluster.kill(&leader)?;
    cluster.wait_script(if leader == "h1" { "h2" } else { "h1" }, write)?;
    let after_failover = terms(&cluster)?;
    ensure!(
        after_failover <= before + TERMS_PER_ELECTION_MAX,
        "{after_failover} terms"
    );

    // After a power cut, all three compete.
    for host in hosts.iter().filter(|host| **host != leader) {
        cluster.kill(host)?;
    }
    for host in &hosts {
        cluster.start(host)?;
    }
    cluster.wait_script("h1", write)?;
    let after_restart = terms(&cluster)?;
    ensure!(
        after_restart <= after_failover + TERMS_PER_ELECTION_MAX,
        "{after_restart} terms"
    );
    Ok(())
}
