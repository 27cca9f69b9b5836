//! Situations without a fault: ordinary deploys and maintenance give notes at most.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{WAIT_TIMEOUT, busybox};

use super::{IDLE, cluster, create, expect};
use crate::support::Commands as _;

#[test]
fn ordinary_deploys_are_no_problem() -> Result<()> {
    let mut cluster = cluster(1, 1)?;
    expect(&cluster, "an empty cluster", &[], &[("h1", "")])?;

    let compose = format!(
        "services:
  db: {{image: {0}, command: sleep 1000, stop_signal: KILL, healthcheck: {{test: test -e /ready, interval: 300ms, start_interval: 300ms, start_period: 5m}}}}
  web: {{image: {0}, command: sleep 1000, stop_signal: KILL, depends_on: {{db: {{condition: service_healthy}}}}}}",
        busybox()
    );
    cluster.script(
        "h1",
        &format!("echo '{compose}' | swarm stack deploy -d -c - shop"),
    )?;
    expect(
        &cluster,
        "a first deploy, in which one service waits for another",
        &[
            "note starting service shop_db",
            "note waits-for-service service shop_web",
        ],
        &[("stack shop", "starting"), ("shop_db", "starting")],
    )?;
    let in_db = "swarm exec $(swarm ps -q --filter name=shop_db)";
    cluster.wait_script("h1", &format!("{in_db} touch /ready"))?;
    expect(
        &cluster,
        "a running stack",
        &[],
        &[("shop", ""), ("shop_web", "")],
    )?;
    cluster.cli_fails("h1", "why wbe", "did you mean shop_web?")?;

    cluster.cli("h1", "service update -d --force shop_db")?;
    // Wait for the new container: a task that swarmd is still creating may fail with it.
    cluster.wait_script("h1", &format!("{in_db} test ! -e /ready"))?;
    cluster.kill("h1")?;
    cluster.start("h1")?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    expect(
        &cluster,
        "an update, during which swarmd has restarted",
        &["note updating service shop_db"],
        &[("shop", "updating"), ("shop_db", "starting")],
    )?;
    cluster.cli("h1", "stack rm shop")?;

    let volume = "--mount 'source=data-{{.Task.Slot}},target=/data' --label swarm.backup=false";
    create(&cluster, "shards", &format!("--replicas 2 {volume} {IDLE}"))?;
    cluster.wait_running("h1", "shards", 2)?;
    cluster.cli("h1", "service scale -d shards=0")?;
    expect(
        &cluster,
        "a service with templated volumes is scaled to 0",
        &[],
        &[("shards", ""), ("volume data-2", "")],
    )?;

    create(&cluster, "api", &format!("--replicas 2..4 {IDLE}"))?;
    create(
        &cluster,
        "agent",
        &format!("--mode global --constraint node.role==manager {IDLE}"),
    )?;
    expect(
        &cluster,
        "an autoscaled service, and a global one with a constraint",
        &[],
        &[("api", ""), ("agent", "")],
    )?;
    let why = cluster.cli("h1", "why api")?;
    ensure!(
        why.contains("2..4 replicas") && why.contains("load per task"),
        "{why}"
    );
    Ok(())
}

#[test]
fn maintenance_of_a_node_is_no_error() -> Result<()> {
    let mut cluster = cluster(2, 1)?;
    cluster.cli("h1", "node update --availability pause h1")?;
    create(
        &cluster,
        "db",
        &format!("--mount source=data,target=/data {IDLE}"),
    )?;
    expect(
        &cluster,
        "a paused node, and a volume without a backup",
        &["note paused node h1", "note no-backup backups"],
        &[("h1", "paused"), ("db", ""), ("volume data", "")],
    )?;
    cluster.cli("h1", "service update -d --label-add swarm.backup=false db")?;
    cluster.cli("h1", "node update --availability active h1")?;

    cluster.cli("h1", "node drain h2")?;
    let status = expect(
        &cluster,
        "a drained node still runs the database",
        &["warning drained node h2"],
        &[("h2", "drained")],
    )?;
    ensure!(
        status.contains("still runs db.1") && !status.contains("forget"),
        "{status}"
    );

    cluster.cli("h1", "node drain --move-volumes h2")?;
    expect(
        &cluster,
        "a drain has moved the database with its volume",
        &["note drained node h2"],
        &[("h2", "drained"), ("db", "")],
    )?;

    cluster.power_off("h2")?;
    let status = expect(
        &cluster,
        "a drained worker is switched off",
        &["warning node-down node h2"],
        &[("h2", "node-down"), ("db", "")],
    )?;
    ensure!(status.contains("all other nodes are down"), "{status}");
    Ok(())
}
