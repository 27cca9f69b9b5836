//! Volumes of services: a task runs where its data is.

pub mod kept;
mod lineage;
mod moves;
mod one_copy;
mod pauses;
mod records;
mod sharing;
mod spread;
mod tasks;

use anyhow::{Result, ensure};
use swarm_lab::{REGISTRY, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};
use swarm_tests::load::container_pid;
use swarm_tests::operator;

use crate::support::Commands as _;

#[test]
fn a_task_goes_back_to_its_volume_and_waits_for_its_node() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    let busybox = busybox();
    let mount = "source=data,target=/data,volume-label=a=b";
    let create =
        format!("--mount {mount} --constraint node.role==worker --init {busybox} sleep 1000000");
    let db = cluster.create_service("h1", "db", 1, &create)?;
    let (home, name) = (db[0].node.clone(), db[0].name.clone());
    cluster.sh(&home, &name, "echo kept >/data/file")?;
    let volumes = cluster.host_sh(
        &home,
        "swarm volume ls --filter label=a=b --format '{{.Name}}'",
    )?;
    ensure!(volumes == "data\n", "{volumes}");
    let (code, output) = cluster.try_cli(&home, "volume rm data")?;
    ensure!(
        code == Some(1) && output.contains("volume is in use"),
        "{output}"
    );

    // Repeat three times: random placement would pick the same node half of the time.
    for _ in 0..3 {
        cluster.cli("h1", "service update -q --force db")?;
        let now = cluster.wait_running("h1", "db", 1)?;
        ensure!(now[0].node == home, "{now:?}");
        ensure!(cluster.sh(&home, &now[0].name, "cat /data/file")? == "kept\n");
    }
    // No other node has the data, so the task stays pending and reports why.
    cluster.cli("h1", &format!("node update --availability drain {home}"))?;
    let reason = format!("its volumes are on {home}: no suitable node (1 node is drained)");
    wait_until(
        WAIT_TIMEOUT,
        "the task reports where its volumes are",
        || {
            let tasks = cluster.cli("h1", "service ps --no-trunc db")?;
            Ok(tasks.contains(&reason).then_some(()))
        },
    )?;
    cluster.cli("h1", &format!("node update --availability active {home}"))?;
    let now = cluster.wait_running("h1", "db", 1)?;
    ensure!(cluster.sh(&home, &now[0].name, "cat /data/file")? == "kept\n");
    // Only `volume forget` gives the data up.
    cluster.stop(&home)?;
    let forget = format!("volume forget data --node {home}");
    let (code, warning) = cluster.try_cli("h1", &format!("node rm --force {home}"))?;
    ensure!(code == Some(0) && warning.contains(&forget), "{warning}");
    cluster.wait_output("h1", "service ps --no-trunc db", "no longer in the cluster")?;
    cluster.cli("h1", &format!("{forget} --force"))?;
    let now = cluster.wait_running("h1", "db", 1)?.remove(0);
    ensure!(now.node != home, "{now:?}");
    assert_eq!(cluster.sh(&now.node, &now.name, "ls /data")?, "");
    Ok(())
}

#[test]
fn a_database_keeps_its_data_and_its_clients_over_a_restart_of_its_node() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    let image = format!("{REGISTRY}/postgres");
    cluster.host_sh("h1", "printf hunter2 | swarm secret create password -")?;
    cluster.cli("h1", "network create --driver overlay net")?;
    let args = format!(
        "--secret password --env POSTGRES_PASSWORD_FILE=/run/secrets/password \
         --mount source=pgdata,target=/var/lib/postgresql \
         --health-cmd 'pg_isready -q -h 127.0.0.1' --health-interval 500ms \
         --health-start-period 5m --restart-delay 100ms --network net \
         --constraint node.role==worker {image}"
    );
    let db = cluster.create_service("h1", "db", 1, &args)?;
    let home = db[0].node.clone();
    let args = format!("--network net --constraint node.hostname==h1 --init {image} sleep 1000000");
    let client = cluster
        .create_service("h1", "client", 1, &args)?
        .remove(0)
        .name;
    let query = |question: &str| {
        let script = format!(
            "PGPASSWORD=hunter2 PGCONNECT_TIMEOUT=3 psql -h db -U postgres -At -c '{question}'"
        );
        cluster.sh("h1", &client, &script)
    };
    query("create table kept (n int); insert into kept select generate_series(1, 1000)")?;
    // A wrong password is rejected.
    let refused = cluster.sh(
        "h1",
        &client,
        "PGPASSWORD=wrong psql -h db -U postgres -c 'select 1' 2>&1 || true",
    )?;
    ensure!(
        refused.contains("password authentication failed"),
        "{refused}"
    );

    let first = container_pid(&cluster, &home, &db[0].name)?;
    cluster.kill(&home)?;
    cluster.host_sh(&home, &format!("kill -9 {first}"))?;
    cluster.start(&home)?;
    let query = |question: &str| {
        let script = format!(
            "PGPASSWORD=hunter2 PGCONNECT_TIMEOUT=3 psql -h db -U postgres -At -c '{question}'"
        );
        cluster.sh("h1", &client, &script)
    };
    let count = wait_until(WAIT_TIMEOUT, "its client finds it again by name", || {
        Ok(query("select count(*) from kept").ok())
    })?;
    ensure!(count == "1000\n", "{count}");
    let now = cluster.wait_running("h1", "db", 1)?;
    // A node that is slow to reconnect restarts the container itself, in the same task.
    ensure!(
        now[0].node == home && container_pid(&cluster, &home, &now[0].name)? != first,
        "{now:?}"
    );
    Ok(())
}

/// Runs steps of `tests/fire stacks`.
fn operate(seed: u64, nodes: u8, script: &str) -> Result<()> {
    let summary = operator::stacks::run(&operator::stacks::Options::scripted(seed, nodes, script))?;
    ensure!(summary.records > 0, "{summary}");
    Ok(())
}

#[test]
fn a_random_operator_loses_no_acknowledged_record() -> Result<()> {
    operate(
        1,
        4,
        "deploy rollback scale redeploy drain rebalance move:1+300+kill prune restore-volume power-cut",
    )
}

#[test]
fn a_random_operator_loses_no_backed_up_record_with_nodes_and_managers() -> Result<()> {
    operate(
        1,
        4,
        "rejoin restore-cluster recover lose-node lose-cluster",
    )
}

#[test]
fn a_random_operator_loses_no_record_in_renames_and_a_move() -> Result<()> {
    operate(
        2,
        2,
        "rename-service:102 rename-stack:912 update:162+900+move:81",
    )
}
