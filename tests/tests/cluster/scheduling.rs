//! Tasks that a node rejects, and ports that are taken.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, nginx};

use crate::support::{Commands as _, quote};

#[test]
fn rejected_task_is_retried_once_per_restart_delay() -> Result<()> {
    const DELAY: Duration = Duration::from_secs(2);
    let cluster = Cluster::up(2, 1)?;
    // The directory is removed with the lab.
    let missing = host_dir("h2").join("not-there-yet");
    let missing = missing.to_str().context("a path")?;
    let here = "node.hostname==h2";
    let create = "service create --detach --name web --restart-delay 2s --constraint";
    let begun = Instant::now();
    let mount = format!("type=bind,source={missing},target=/data");
    cluster.cli(
        "h1",
        &format!("{create} {here} --mount {} {}", quote(&mount), nginx()),
    )?;
    let rejected = || -> Result<BTreeSet<String>> {
        let format = "{{.ID}} {{.CurrentState}}";
        let tasks = cluster.cli("h1", &format!("service ps web --format '{format}'"))?;
        let tasks = tasks.lines().filter(|line| line.contains("Rejected"));
        Ok(tasks
            .filter_map(|line| Some(line.split_once(' ')?.0.to_owned()))
            .collect())
    };
    let mut refused = BTreeSet::new();
    wait_until(WAIT_TIMEOUT, "the fourth attempt was refused", || {
        refused.extend(rejected()?);
        Ok((refused.len() >= 4).then_some(()))
    })?;
    let took = begun.elapsed();
    ensure!(took > 3 * DELAY, "four attempts within {took:?}");
    let output = cluster.cli("h1", "service ps --no-trunc web")?;
    ensure!(
        output.contains(missing) && output.contains("(tried again after 2s)"),
        "{output}"
    );
    cluster.host_sh("h2", &format!("mkdir {missing}"))?;
    refused.extend(rejected()?);
    cluster.wait_running("h1", "web", 1)?;
    // One attempt may have been in flight while the directory was created.
    let later = rejected()?.difference(&refused).count();
    ensure!(later <= 1, "{later} more attempts were refused");
    Ok(())
}

#[test]
fn tasks_avoid_nodes_where_another_program_uses_their_port() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let program = "import socket, time; s = socket.create_server((\"\", 8080)); time.sleep(600)";
    let pid = cluster.host_sh(
        "h2",
        &format!("python3 -c '{program}' >/dev/null 2>&1 </dev/null & echo $!"),
    )?;
    wait_until(WAIT_TIMEOUT, "the managers know of it", || {
        let node = cluster.cli("h1", "node inspect h2")?;
        Ok(node.contains("8080").then_some(()))
    })?;
    let port = "mode=host,published=8080,target=80";
    cluster.create_service("h1", "web", 1, &format!("--publish {port} {}", nginx()))?;
    ensure!(cluster.tasks("h1", "web")?[0].node == "h1");
    let everywhere = format!("service create -d -p 8080:80 {}", nginx());
    let (status, output) = cluster.try_cli("h1", &everywhere)?;
    ensure!(
        status == Some(1) && output.contains("on node h2 by python3"),
        "{output}"
    );
    cluster.host_sh("h2", &format!("kill {}", pid.trim()))?;
    Ok(())
}
