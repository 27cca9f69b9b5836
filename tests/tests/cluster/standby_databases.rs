//! Standby volumes under real databases, and under a volume that is too slow to copy.

use std::collections::HashSet;

use anyhow::{Result, ensure};
use swarm_lab::IMAGE_DIR;
use swarm_tests::cluster::{Cluster, busybox};

use crate::standbys::{await_round, promote_from};
use crate::support::Commands as _;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/cases/databases/standby.yaml");
const PROMOTIONS: usize = 20;
/// For each database, a script that prints its rows if its own integrity check passes.
const CHECKS: [&str; 2] = [
    r#"swarm exec app_mariadb mariadb -S /tmp/socket -Ne 'check table test.log extended' | grep -q 'status.OK'
    swarm exec app_mariadb mariadb -S /tmp/socket -Ne 'select id from test.log'"#,
    r#"swarm exec app_sqlite python3 -c 'import sqlite3
db = sqlite3.connect("/data/db", timeout=30)
assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
for (id,) in db.execute("select id from log"): print(id)'"#,
];

#[test]
fn mariadb_and_sqlite_pass_their_checks_after_each_promotion() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    ["h2", "h3"]
        .iter()
        .try_for_each(|host| cluster.add_xfs_disk(host, 4096))?;
    cluster.wait_ready_nodes("h1", 3)?;
    cluster.script(
        "h1",
        &format!(
            "for image in mariadb rabbitmq; do swarm image push --tag $image:1 {IMAGE_DIR}/databases/$image.tar; done
            swarm node update --availability pause h3
            swarm stack deploy --detach=false --timeout 5m -c {FILE} app
            swarm node update --availability active h3"
        ),
    )?;
    for &[lost, heir] in [["h2", "h3"], ["h3", "h2"]].iter().cycle().take(PROMOTIONS) {
        let before = CHECKS.map(|check| cluster.wait_script("h1", &format!("({check}) | grep .")));
        // The two services have their own rounds.
        await_round(&cluster, heir)?;
        cluster.wait_script(
            "h1",
            &format!("swarm volume ls --node {heir} | grep '^sqlite .* standby'"),
        )?;
        await_round(&cluster, heir)?;
        await_round(&cluster, heir)?;
        promote_from(&mut cluster, lost)?;
        for (before, check) in before.into_iter().zip(CHECKS) {
            let (before, after) = (before?, cluster.wait_script("h1", check)?);
            let after = HashSet::<&str>::from_iter(after.lines());
            let missing = before.lines().filter(|it| !after.contains(it)).count();
            ensure!(
                missing == 0,
                "{missing} rows from before the last round are lost"
            );
        }
        cluster.power_on(lost)?;
        cluster.wait_ready_nodes("h1", 3)?;
        cluster.wait_script(lost, "swarm volume rm -f data sqlite")?;
    }
    Ok(())
}

#[test]
fn a_round_that_pauses_for_too_long_is_abandoned_with_the_remedy() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.add_xfs_disk("h2", 2048)?;
    cluster.wait_ready_nodes("h1", 2)?;
    let create = format!(
        "service create -q --name db --init --constraint node.hostname==h2 \
            --mount src=data,dst=/a,volume-label=swarm.standby=2s {} sleep 9999",
        busybox()
    );
    cluster.cli("h1", &create)?;
    await_round(&cluster, "h1")?;
    let fill = "cd /var/lib/swarm; mkdir many; (cd many; seq 300000 | xargs touch); mv many volumes/data/_data";
    cluster.script("h2", fill)?;
    cluster.wait_output("h1", "status", "the pause grows with the number of files")?;
    cluster.script(
        "h2",
        "mv /var/lib/swarm/volumes/data/_data/many /var/lib/swarm",
    )?;
    cluster.wait_script("h1", "swarm exec db.1 true")?;
    await_round(&cluster, "h1")
}
