//! The lab's fault injection: each fault affects only the named host, and `heal` undoes it.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use swarm_lab::{bin_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use crate::support::Commands as _;

/// Returns whether one ping gets a reply within a second.
fn reaches(cluster: &Cluster, from: &str, to: &str) -> Result<bool> {
    let addr = cluster.addr(to)?.to_owned();
    let output = cluster.run(from, &["ping", "-c", "1", "-W", "1", &addr])?;
    Ok(output.status.success())
}

/// Sends three pings from `from`, and returns how many arrive at `to`.
fn requests_that_arrive(cluster: &Cluster, from: &str, to: &str) -> Result<usize> {
    let count = |text: &str| -> usize {
        text.lines()
            .filter(|line| line.starts_with("Icmp:"))
            .nth(1)
            .and_then(|line| line.split_whitespace().nth(9))
            .and_then(|number| number.parse().ok())
            .unwrap_or(0)
    };
    let before = count(&cluster.host_sh(to, "cat /proc/net/snmp")?);
    let addr = cluster.addr(to)?.to_owned();
    cluster.run(from, &["ping", "-c", "3", "-i", "0.1", "-W", "1", &addr])?;
    Ok(count(&cluster.host_sh(to, "cat /proc/net/snmp")?) - before)
}

#[test]
fn cuts_and_packet_loss_affect_only_the_named_hosts_until_healed() -> Result<()> {
    let cluster = Cluster::unformed(3)?;
    // A one-way cut: h1's requests do not arrive, but h3's do.
    ensure!(requests_that_arrive(&cluster, "h1", "h3")? == 3);
    cluster.cut_one_way("h1", "h3")?;
    ensure!(
        requests_that_arrive(&cluster, "h1", "h3")? == 0,
        "h1's packets arrive"
    );
    ensure!(
        requests_that_arrive(&cluster, "h3", "h1")? == 3,
        "h3's packets do not arrive"
    );
    ensure!(reaches(&cluster, "h1", "h2")?);
    cluster.heal()?;
    ensure!(reaches(&cluster, "h1", "h3")?);

    // With 50% loss in each direction, about a quarter of 200 pings get a reply.
    cluster.lose("h1", 5000)?;
    let addr = cluster.addr("h1")?.to_owned();
    let script = format!("ping -q -c 200 -i 0.005 -W 1 {addr} || true");
    let printed = cluster.host_sh("h2", &script)?;
    let received: u32 = printed
        .split(',')
        .find_map(|part| part.trim().strip_suffix(" received")?.parse().ok())
        .unwrap_or(0);
    ensure!(
        (10..=100).contains(&received),
        "{received} of 200 answered: {printed}"
    );
    ensure!(reaches(&cluster, "h2", "h3")?, "another link loses packets");
    // A new loss rate replaces the previous one.
    cluster.lose("h1", 10_000)?;
    ensure!(!reaches(&cluster, "h2", "h1")?);
    cluster.heal()?;
    for _ in 0..20 {
        ensure!(
            reaches(&cluster, "h2", "h1")?,
            "a packet is lost after heal"
        );
    }

    for bad in [
        &["cut", "h1", "h1"][..],
        &["cut", "h1", "h9"],
        &["loss", "h1", "5"],
        &["loss", "h9", "5%"],
        &["slow-disk", "h1", "200"],
        &["slow-disk", "h1", "2h"],
        &["skew", "h1", "90s"],
        &["full-disk", "h4"],
    ] {
        let lab = swarm_lab::bin_dir()?.join("lab");
        let output = std::process::Command::new(lab).args(bad).output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.code() == Some(1) && stderr.lines().count() == 1,
            "{bad:?}: {stderr}"
        );
    }
    Ok(())
}

#[test]
fn disk_and_clock_faults_affect_a_running_swarmd_until_healed() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let pid = cluster.swarmd("h1")?;
    let mut number = 0;
    let mut write = |cluster: &Cluster| -> Result<Duration> {
        number += 1;
        let name = format!("n{number}");
        let began = Instant::now();
        cluster.cli("h1", &format!("network create --driver overlay {name}"))?;
        Ok(began.elapsed())
    };
    write(&cluster)?;
    cluster.slow_disk("h1", Duration::from_secs(2))?;
    let slow = write(&cluster)?;
    ensure!(slow >= Duration::from_secs(2), "a write took {slow:?}");
    cluster.heal()?;
    // One sync may still be under way.
    write(&cluster)?;
    let quick = write(&cluster)?;
    ensure!(
        quick < Duration::from_secs(2),
        "a write took {quick:?} after heal"
    );

    // Check the clock that timestamps objects.
    let year = |cluster: &Cluster, name: &str| -> Result<String> {
        let format = "{{.Created}}";
        let created = cluster.cli("h1", &format!("network inspect --format '{format}' {name}"))?;
        Ok(created.trim().chars().take(4).collect())
    };
    let now = year(&cluster, "n1")?;
    cluster.skew("h1", "+87600h".parse()?)?;
    cluster.cli("h1", "network create --driver overlay later")?;
    let later = year(&cluster, "later")?;
    ensure!(
        later.parse::<u32>()? >= now.parse::<u32>()? + 9,
        "made in {later}, ten years after {now}"
    );
    cluster.heal()?;
    cluster.cli("h1", "network create --driver overlay again")?;
    ensure!(year(&cluster, "again")? == now);
    // Child processes of swarmd do not inherit the faults.
    let own = swarm_lab::host_dir("h1");
    let inherited = cluster.host_sh(
        "h1",
        &format!(
            "for p in /proc/[0-9]*; do tr '\\0' '\\n' <$p/environ 2>/dev/null; done | grep -c SWARM_FAULTS_CONTROL={}/ || true",
            own.display()
        ),
    )?;
    // Only swarmd itself has the variable.
    ensure!(
        inherited.trim() == "1",
        "{inherited} processes have the variable"
    );
    ensure!(cluster.swarmd("h1")? == pid, "swarmd was restarted");

    // On a full disk a manager exits and logs why. It starts again once there is space.
    cluster.full_disk("h1")?;
    // It may exit before it responds.
    let _ = write(&cluster);
    wait_until(WAIT_TIMEOUT, "the manager exits on the full disk", || {
        Ok(cluster.swarmd("h1").is_err().then_some(()))
    })?;
    let log = std::fs::read_to_string(swarm_lab::host_dir("h1").join("swarmd.log"))?;
    ensure!(
        log.lines()
            .any(|line| line.contains("swarmd is exiting") && line.contains("No space left")),
        "the log does not say why it has ended"
    );
    cluster.heal()?;
    cluster.start("h1")?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    let listed = cluster.cli("h1", "network ls --format {{.Name}}")?;
    ensure!(listed.lines().any(|line| line == "again"), "{listed}");
    Ok(())
}

#[test]
fn commands_for_different_hosts_do_not_disturb_each_other() -> Result<()> {
    let _cluster = Cluster::up(2, 1)?;
    let script = r#"eval "$("$0" env h1)"
        "$0" exec h2 -- swarm info --format '{{.Name}}' | grep -x h2 || exit
        for verb in stop start; do "$0" $verb h1 & "$0" $verb h2; wait; done
        ! "$0" status | grep 'no swarmd'"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).arg(bin_dir()?.join("lab"));
    ensure!(shell.status()?.success());
    Ok(())
}

#[test]
fn a_power_cut_ends_a_paused_container() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    cluster.script(
        "h1",
        "docker run -d --name idle busybox sleep 9999; docker pause idle",
    )?;
    cluster.power_off("h1")?;
    cluster.power_on("h1")?;
    let state = cluster.script("h1", "docker inspect -f '{{.State.Status}}' idle")?;
    assert_eq!(state, "exited");
    Ok(())
}
