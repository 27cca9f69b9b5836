//! Past cluster events in `docker events`, which come partly from memory and partly from the journal.

use anyhow::Result;
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

/// Waits until the past events of configs on h2 are exactly `expected`.
fn expect_events(cluster: &Cluster, expected: &str) -> Result<()> {
    let script = format!(
        "seen=$(docker -H unix:///run/swarm/docker.sock events --since 1h --until 0s \
         --filter type=config --format '{{{{.Action}}}} {{{{.Actor.Attributes.name}}}}' | xargs); \
         echo $seen; [ \"$seen\" = '{expected}' ]"
    );
    cluster.wait_script("h2", &script).map(drop)
}

#[test]
fn past_events_are_complete_and_unique_after_a_restart_and_a_demotion() -> Result<()> {
    let mut cluster = Cluster::up(3, 3)?;
    cluster.script("h1", "echo x | swarm config create a -")?;
    expect_events(&cluster, "create a")?;
    cluster.stop("h2")?;
    cluster.start("h2")?;
    cluster.wait_ready_nodes("h2", 3)?;
    cluster.cli("h2", "config rm a")?;
    expect_events(&cluster, "create a remove a")?;

    cluster.cli("h1", "node demote h2")?;
    cluster.wait_script("h2", "swarm node ls 2>&1 | grep 'Worker nodes'")?;
    cluster.script("h1", "echo x | swarm config create b -")?;
    cluster.cli("h1", "node promote h2")?;
    cluster.wait_script("h2", "swarm node ls")?;
    cluster.script("h2", "echo x | swarm config create c -")?;
    expect_events(&cluster, "create a remove a create b create c")
}
