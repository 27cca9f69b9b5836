//! Situations with two faults at once. Neither hides the other, or is taken for its cause.

use anyhow::Result;
use swarm_tests::cluster::busybox;

use super::{DATABASE, IDLE, ONCE, cluster, create, expect};
use crate::support::Commands as _;

#[test]
fn two_faults_are_two_findings() -> Result<()> {
    let mut cluster = cluster(2, 1)?;
    create(&cluster, "db", &format!("{DATABASE} {IDLE}"))?;
    let picky = format!("--constraint node.labels.a==b {IDLE}");

    cluster.cli(
        "h1",
        "network create --driver overlay --subnet 10.77.0.0/29 tiny",
    )?;
    let flags = "--network tiny --replicas 8 --constraint node.hostname==h1";
    create(&cluster, "many", &format!("{flags} {IDLE}"))?;
    create(&cluster, "picky", &picky)?;
    expect(
        &cluster,
        "an address pool is full, and a constraint matches no node",
        &[
            "error address-pool-exhausted network tiny",
            "error no-suitable-node service picky",
        ],
        &[
            ("many", "address-pool-exhausted"),
            ("picky", "no-suitable-node"),
            ("db", ""),
        ],
    )?;
    cluster.cli("h1", "service rm many picky")?;

    create(
        &cluster,
        "api",
        &format!("--no-resolve-image {}:none", busybox()),
    )?;
    create(
        &cluster,
        "migrate",
        &format!("--mode replicated-job {ONCE} busybox false"),
    )?;
    expect(
        &cluster,
        "an image does not exist, and a job has failed",
        &[
            "error image-not-found service api",
            "error job-failed service migrate",
        ],
        &[("api", "image-not-found"), ("migrate", "job-failed")],
    )?;
    cluster.cli("h1", "service rm api migrate")?;

    // Leave an eighth of the disk free.
    cluster.script(
        "h2",
        "cd /var/lib/swarm; fallocate -l $(stat -f -c '%a %b %S' . | awk '{print int($1 - $2 / 8) * $3}') ballast",
    )?;
    create(&cluster, "crash", &format!("{ONCE} busybox false"))?;
    expect(
        &cluster,
        "a service has crashed, and a disk is nearly full",
        &[
            "error non-zero-exit service crash",
            "warning disk-full node h2",
        ],
        &[("crash", "non-zero-exit"), ("h2", "disk-full"), ("db", "")],
    )?;
    cluster.script("h2", "rm /var/lib/swarm/ballast")?;
    cluster.cli("h1", "service rm crash")?;

    cluster.skew("h2", "+90s".parse()?)?;
    cluster.cli("h1", "node drain h2")?;
    expect(
        &cluster,
        "a drained node still runs the database, and its clock is wrong",
        &["warning drained node h2", "warning clock-skew node h2"],
        &[("db", "drained"), ("h1", "")],
    )?;
    cluster.heal()?;
    cluster.cli("h1", "node update --availability active h2")?;

    create(&cluster, "picky", &picky)?;
    cluster.power_off("h2")?;
    expect(
        &cluster,
        "a node is down, and a constraint matches no node",
        &[
            "error node-down node h2",
            "error no-suitable-node service picky",
        ],
        &[("db", "node-down"), ("picky", "no-suitable-node")],
    )
    .map(drop)
}
