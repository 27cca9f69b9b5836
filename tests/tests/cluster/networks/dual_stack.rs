//! Published ports for IPv6 clients of tasks and containers that have only IPv4.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use super::ipv6::give_ipv6;
use super::{Steps as _, signal_helper};
use crate::support::Commands as _;

/// Waits until an external client does, or does not, get an HTTP response at each address.
fn expect(cluster: &Cluster, is_open: bool, addresses: &[&str]) -> Result<()> {
    addresses.iter().try_for_each(|at| {
        wait_until(WAIT_TIMEOUT, at, || {
            let response = cluster.in_switch(&format!("curl -gsSm 2 'http://{at}'"));
            ensure!(response.is_ok() == is_open, "{response:?}");
            Ok(Some(()))
        })
    })
}

#[test]
fn new_ports_are_open_to_ipv6_clients_and_others_opt_in() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    give_ipv6(&cluster)?;
    cluster.server(
        "a",
        "h2",
        "--publish 8080:80 --publish mode=host,published=8081,target=80",
    )?;
    cluster.server(
        "b",
        "h2",
        "--publish 8082:80 --label swarm.publish.ipv6=false",
    )?;
    let ports = "-p 8083:80 -p 0.0.0.0:8084:80";
    cluster.cli(
        "h1",
        &format!("run -d --name plain {ports} {} httpd -f", busybox()),
    )?;
    let open = [
        "[fd99::1]:8080",
        "[fd99::2]:8080",
        "[fd99::2]:8081",
        "[fd99::1]:8083",
    ];
    expect(&cluster, true, &open)?;
    expect(&cluster, false, &["[fd99::1]:8082", "[fd99::1]:8084"])?;
    let shown = cluster.cli("h1", "port plain 80")?;
    ensure!(
        shown.contains("[::]:8083") && !shown.contains("[::]:8084"),
        "{shown}"
    );

    // Without the label, the port is stored like one from before an upgrade.
    let task = cluster.cli("h1", "service ps -q b")?;
    cluster.cli(
        "h1",
        "service update --label-rm swarm.publish.ipv6 --publish-add 8085:80 b",
    )?;
    expect(&cluster, true, &["[fd99::1]:8085"])?;
    expect(&cluster, false, &["[fd99::1]:8082"])?;
    ensure!(
        cluster
            .cli("h1", "service inspect --pretty b")?
            .contains("swarm.publish.ipv6=true")
    );
    cluster.cli("h1", "service update --label-add swarm.publish.ipv6=true b")?;
    expect(&cluster, true, &["[fd99::1]:8082"])?;
    ensure!(
        cluster.cli("h1", "service ps -q b")? == task,
        "the task was replaced"
    );

    signal_helper(&cluster, "h1", "proxy", "KILL")?;
    expect(&cluster, true, &open)
}
