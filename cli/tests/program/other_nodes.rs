//! Commands for one node: their notice that there are others, and `--node` and `--all-nodes`.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;

use crate::cluster::{Cluster, WAIT_TIMEOUT};

#[test]
fn a_list_of_one_node_names_the_command_that_shows_all() -> Result<()> {
    let (single, cluster) = (Cluster::up(1)?, Cluster::up(2)?);
    for command in ["ps", "images", "volume ls", "stats --no-stream"] {
        let script = format!("swarm {command}");
        assert_eq!(single.attempt("h1", &script)?, (Some(0), String::new()));
        let all = format!("swarm {} --all-nodes", command.replace(" --no-stream", ""));
        for host in ["h1", "h2"] {
            let (_, errors) = cluster.attempt(host, &script)?;
            ensure!(errors.contains(host) && errors.contains(&all), "{errors}");
        }
        assert_eq!(cluster.script("h1", &script)?.lines().count(), 1);
        let script = format!("{script} --all-nodes");
        assert_eq!(cluster.attempt("h1", &script)?, (Some(0), String::new()));
    }
    Ok(())
}

#[test]
fn a_manager_removes_the_volumes_of_another_node() -> Result<()> {
    let cluster = Cluster::up(2)?;
    for host in ["h1", "h2"] {
        cluster.script(
            host,
            "for name in one two three; do swarm volume create $name; done",
        )?;
    }
    cluster.cli("h1", "volume assign --deployers one --node h2")?;
    cluster.cli("h1", "volume rm one --node h2")?;
    // A worker accepts its own name.
    cluster.cli("h2", "volume rm two --node h2")?;
    assert_eq!(cluster.cli("h2", "volume ls -q")?, "three\n");
    cluster.cli("h1", "volume prune --all --force --node h2")?;
    assert_eq!(cluster.cli("h2", "volume ls -q")?, "");
    for (host, node) in [("h1", "absent"), ("h2", "h1")] {
        let (code, errors) =
            cluster.attempt(host, &format!("swarm volume rm one --node {node}"))?;
        ensure!(code == Some(1) && errors.contains(node), "{errors}");
    }
    assert_eq!(cluster.cli("h1", "volume ls -q")?, "one\nthree\ntwo\n");
    Ok(())
}

#[test]
fn a_hostname_that_the_manager_shares_is_refused() -> Result<()> {
    let mut cluster = Cluster::up(1)?;
    cluster.start_node("twin", "h1");
    let join = cluster.cli("h1", "join-token worker | grep -o 'join --token.*'")?;
    cluster.cli(
        "twin",
        &format!("{} --advertise-addr 127.0.0.1", join.trim()),
    )?;
    wait_until(WAIT_TIMEOUT, "both nodes are Ready", || {
        Ok((cluster.cli("h1", "node ls")?.matches("Ready").count() == 2).then_some(()))
    })?;
    cluster.cli("h1", "volume create data")?;
    let (code, errors) = cluster.attempt("h1", "swarm volume rm data --node h1")?;
    ensure!(
        code == Some(1) && errors.contains("is ambiguous"),
        "{errors}"
    );
    assert_eq!(cluster.cli("h1", "volume rm data --node self")?, "data\n");
    Ok(())
}

#[test]
fn the_statistics_of_all_nodes_have_a_column_for_the_node() -> Result<()> {
    let cluster = Cluster::up(1)?;
    for (flags, first) in [("", "CONTAINER ID "), ("--all-nodes", "NODE ")] {
        let table = cluster.cli("h1", &format!("stats --no-stream {flags}"))?;
        ensure!(table.starts_with(first), "{table}");
    }
    Ok(())
}
