//! Agents' sessions over long and broken paths.

use anyhow::{Context as _, Result, ensure};
use swarm_lab::{Lab, LabConfig, Link, Nat, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, nginx};

use crate::support::Commands as _;

/// Returns the log lines of all sessions that `host` has had, oldest first.
fn sessions(cluster: &Cluster, host: &str) -> Result<Vec<String>> {
    let log = cluster.log(host)?;
    let lines = log
        .lines()
        .filter(|line| line.contains("registered with a manager"));
    Ok(lines.map(str::to_owned).collect())
}

/// Returns the manager that holds the session of `host`.
fn manager_of(cluster: &Cluster, host: &str) -> Result<String> {
    let last = sessions(cluster, host)?.pop().context("no session")?;
    let is_named = |name: &String| {
        cluster
            .addr(name)
            .is_ok_and(|addr| last.contains(&format!("{addr}:")))
    };
    cluster
        .hosts()
        .into_iter()
        .find(is_named)
        .context("an unknown manager")
}

/// Checks that `host` gets a new session after `fault`, and that the tasks of `web` stay and serve.
fn survives(cluster: &Cluster, host: &str, fault: impl FnOnce() -> Result<()>) -> Result<()> {
    let (tasks, before) = (cluster.tasks("h1", "web")?, sessions(cluster, host)?.len());
    fault()?;
    wait_until(WAIT_TIMEOUT, "the node has a new session", || {
        Ok((sessions(cluster, host)?.len() > before).then_some(()))
    })?;
    cluster.heal()?;
    cluster.wait_ready_nodes("h1", cluster.hosts().len())?;
    for name in cluster.hosts() {
        ensure!(
            !cluster.log(&name)?.contains("NODE_STATE_DOWN"),
            "{name} marked a node Down"
        );
    }
    ensure!(cluster.tasks("h1", "web")? == tasks, "a task was replaced");
    cluster.sh(host, "web.1", "wget -qO /dev/null http://127.0.0.1/")?;
    Ok(())
}

fn serve_on(cluster: &Cluster, host: &str) -> Result<()> {
    let flags = format!(
        "--constraint node.hostname=={host} --on-silence stop:5s {}",
        nginx()
    );
    cluster.create_service("h1", "web", 1, &flags)?;
    Ok(())
}

#[test]
fn a_broken_path_to_a_manager_or_from_it_to_the_leader_marks_no_node_down() -> Result<()> {
    let cluster = Cluster::up(4, 3)?;
    serve_on(&cluster, "h4")?;
    let manager = || manager_of(&cluster, "h4");
    survives(&cluster, "h4", || cluster.cut_one_way("h4", &manager()?))?;
    cluster.set_link("h4", Link::delayed(300))?;
    await_measurement(&cluster, "h4")?;
    survives(&cluster, "h4", || cluster.cut_one_way(&manager()?, "h4"))?;
    survives(&cluster, "h4", || cluster.cut("h4", &manager()?))?;
    let leader = cluster.leader("h1")?;
    if manager()? == leader {
        survives(&cluster, "h4", || cluster.cut("h4", &leader))?;
    }
    survives(&cluster, "h4", || cluster.cut(&manager()?, &leader))
}

#[test]
fn a_new_public_address_marks_no_distant_node_down() -> Result<()> {
    let mut config = LabConfig::new(2, 1)?;
    config.nat = vec![("h2".to_owned(), Nat::Symmetric)];
    let cluster = Cluster::of(Lab::up(&config)?);
    serve_on(&cluster, "h2")?;
    cluster.set_link("h2", Link::delayed(300))?;
    await_measurement(&cluster, "h2")?;
    survives(&cluster, "h2", || cluster.renumber("h2"))
}

/// Waits until `swarm status` shows the round trip of `host`.
fn await_measurement(cluster: &Cluster, host: &str) -> Result<()> {
    let script = format!("(swarm status || true) | grep -E '{host}[^,]* 3[0-9][0-9] ms'");
    cluster.wait_script("h1", &script).map(drop)
}
