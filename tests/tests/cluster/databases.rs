//! Debian's MariaDB and RabbitMQ, in a Compose file that takes no precautions.

use std::collections::HashSet;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use swarm_lab::{IMAGE_DIR, wait_until};
use swarm_tests::cluster::Cluster;

use crate::support::Commands as _;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/cases/databases/compose.yaml");
/// RabbitMQ starts slowly on a busy machine, and its client's restarts back off meanwhile.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// Longer than the managers wait for a node.
const OUTAGE: Duration = Duration::from_secs(10);
/// Each client's ledger, and the command that prints what its server has.
const STORES: [(&str, &str); 2] = [
    (
        "rows",
        "swarm exec app_writer mariadb -h db -Ne 'select id from test.log'",
    ),
    (
        "messages",
        r#"swarm exec app_publisher python3 -c 'import pika
channel = pika.BlockingConnection(pika.ConnectionParameters("broker")).channel()
while body := channel.basic_get("log")[2]: print(body.decode())'"#,
    ),
];

/// Waits for a new write to each server, and checks that it has all that it has acknowledged.
fn expect_all_writes(cluster: &Cluster, after: &str) -> Result<()> {
    for (name, read) in STORES {
        let ledger = format!("/run/ledger/{name}");
        let count = cluster.wait_script("h1", &format!("wc -l <{ledger}"))?;
        let has_grown = format!(
            "[ $(wc -l <{ledger}) -gt {count} ] || {{ swarm stack ps --no-trunc app >&2; false; }}; cat {ledger}"
        );
        let acknowledged = wait_until(START_TIMEOUT, "the client writes", || {
            cluster.script("h1", &has_grown).map(Some)
        })?;
        let stored = cluster.wait_script("h1", read)?;
        let stored = HashSet::<&str>::from_iter(stored.lines());
        let lost = acknowledged.lines().filter(|it| !stored.contains(it));
        let (lost, all) = (lost.count(), acknowledged.lines().count());
        ensure!(lost == 0, "{after} has lost {lost} of {all} {name}");
        eprintln!("{all} {name} after {after}");
    }
    Ok(())
}

#[test]
fn mariadb_and_rabbitmq_lose_nothing_in_a_drain_a_reboot_and_an_outage() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    for host in ["h2", "h3"] {
        cluster.script(host, "mkdir /var/lib/swarm/mysql")?;
    }
    cluster.script(
        "h1",
        &format!(
            "for image in mariadb rabbitmq; do swarm image push --tag $image:1 {IMAGE_DIR}/databases/$image.tar; done
            mkdir /run/ledger; swarm node update --availability pause h3
            swarm stack deploy --detach=false --rollback-on-failure --timeout 8m -c {FILE} app
            swarm node update --availability active h3"
        ),
    )?;
    expect_all_writes(&cluster, "the deployment")?;

    cluster.cli_fails(
        "h1",
        "node drain --move-volumes h2",
        "A bind mount does not move",
    )?;
    cluster.wait_script(
        "h1",
        "swarm service ps app_broker | grep 'h3 *Running *Running'",
    )?;
    cluster.cli("h1", "node update --availability active h2")?;
    expect_all_writes(&cluster, "the drain")?;

    for host in ["h2", "h3"] {
        cluster.reboot(host)?;
        cluster.wait_ready_nodes("h1", 3)?;
        expect_all_writes(&cluster, &format!("the reboot of {host}"))?;
        cluster.cut(host, "h1")?;
        sleep(OUTAGE);
        cluster.heal()?;
        cluster.wait_ready_nodes("h1", 3)?;
        expect_all_writes(&cluster, &format!("the outage of {host}"))?;
    }
    Ok(())
}
