//! `--on-silence stop` without a working `swarmd`.

use anyhow::{Result, ensure};
use swarm_lab::{alive, host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use crate::support::Commands as _;

/// Starts a writer on h2 that ignores its stop signal, and appends its node's name to a file that all
/// hosts share. Returns its PID.
fn start_writer(cluster: &Cluster) -> Result<i32> {
    let dir = host_dir("h1").join("shared");
    std::fs::create_dir(&dir)?;
    cluster.script("h1", &format!(
        "swarm service create --name db --on-silence stop:5s --stop-grace-period 1s --update-monitor 1ms --restart-condition on-failure \
            --constraint node.hostname==h2 -e 'NODE={{{{.Node.Hostname}}}}' --mount type=bind,src={},dst=/data,consistency=shared \
            busybox sh -c 'while echo $NODE >>/data/rows; do sleep 0.1; done'
        swarm service update --constraint-rm node.hostname==h2 db",
        dir.display()
    ))?;
    let task = cluster.wait_running("h1", "db", 1)?.remove(0).id;
    let format = "'{{.Status.ContainerStatus.PID}}'";
    Ok(cluster
        .cli("h1", &format!("inspect -f {format} {task}"))?
        .trim()
        .parse()?)
}

fn ensure_one_writer_after_another(cluster: &Cluster, original: i32) -> Result<()> {
    let rows = host_dir("h1").join("shared/rows");
    let rows = rows.display();
    wait_until(WAIT_TIMEOUT * 2, "the successor has written", || {
        cluster
            .script("h1", &format!("[ $(grep -c h1 {rows}) -gt 5 ]"))
            .map(Some)
    })?;
    let writers = cluster.script("h1", &format!("uniq {rows} | head"))?;
    ensure!(
        writers == "h2\nh1" && !alive(original),
        "the writers were {writers:?}"
    );
    Ok(())
}

#[test]
fn the_fence_holds_while_swarmd_hangs() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let writer = start_writer(&cluster)?;
    ensure!(
        !cluster
            .try_cli_merged("h1", "status")?
            .1
            .contains("not-fenced")
    );
    cluster.pause("h2")?;
    ensure_one_writer_after_another(&cluster, writer)
}

#[test]
fn status_names_a_task_whose_shim_was_killed() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let writer = start_writer(&cluster)?;
    cluster.stop("h2")?;
    cluster.script(
        "h2",
        &format!("kill -9 $(awk '/^PPid/ {{ print $2 }}' /proc/{writer}/status)"),
    )?;
    cluster.start("h2")?;
    cluster
        .wait_output("h1", "status", "[not-fenced]")
        .map(drop)
}

#[test]
fn restarts_without_a_manager_do_not_disarm_the_fence() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let writer = start_writer(&cluster)?;
    cluster.cut("h1", "h2")?;
    // Each of these restarts is announced, but no quorum records that.
    let mut restarts = 0;
    wait_until(WAIT_TIMEOUT, "the task has stopped", || {
        match restarts % 2 {
            0 => cluster.kill("h2")?,
            _ => cluster.stop("h2")?,
        }
        cluster.start("h2")?;
        restarts += 1;
        Ok((!alive(writer)).then_some(()))
    })?;
    ensure_one_writer_after_another(&cluster, writer)?;
    cluster.heal()?;
    let ended = "swarm service ps --format '{{.Node}} {{.CurrentState}}' db | grep 'h2 Shutdown'";
    cluster.wait_script("h1", ended).map(drop)
}

#[test]
fn an_announced_restart_extends_the_deadline_by_a_bounded_time() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let writer = start_writer(&cluster)?;
    cluster.stop("h2")?;
    // At ten rows a second, this outlasts the lease, the delay and the grace period.
    let rows = host_dir("h1").join("shared/rows");
    let count = || anyhow::Ok(std::fs::read_to_string(&rows)?.lines().count());
    let before = count()?;
    wait_until(
        WAIT_TIMEOUT,
        "the task has outlived its usual deadline",
        || Ok((count()? > before + 190 || !alive(writer)).then_some(())),
    )?;
    ensure!(alive(writer), "the restart has stopped the task");
    ensure_one_writer_after_another(&cluster, writer)
}
