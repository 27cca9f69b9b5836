//! Nodes skip backends that they cannot reach or that have failed, with no manager's help.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, nginx};

use super::firewall;
use crate::support::Commands as _;

/// Starts "web" on the workers h2 to h4 and a client on h2, then kills the only manager. Each
/// backend's hostname is that of its node, and it is healthy until `/sick` exists.
fn without_manager(network_flags: &str) -> Result<Cluster> {
    let mut cluster = Cluster::unencrypted(4, 1)?;
    cluster.cli("h1", &format!("network create {network_flags} net"))?;
    let web = format!(
        "--mode global --constraint node.role==worker --network net -p 8080:80 \
         --hostname on-{{{{.Node.Hostname}}}} --health-cmd '[ ! -e /sick ]' \
         --health-interval 200ms --health-timeout 20s --health-retries 1 --restart-delay 1h {}",
        nginx()
    );
    cluster.create_service("h1", "web", 3, &web)?;
    cluster.client("h1", "client", "h2", "net")?;
    expect_backends(&cluster, &["h2", "h3", "h4"])?;
    cluster.kill("h1")?;
    Ok(cluster)
}

/// Waits until the virtual IP, the published port and DNS on h2 lead to exactly these nodes, and
/// no request fails.
fn expect_backends(cluster: &Cluster, nodes: &[&str]) -> Result<()> {
    let expected: String = nodes.iter().map(|node| format!("on-{node}\n")).collect();
    let resolved = "$(nslookup -type=a tasks.web. | awk '/^Address/ && !/127.0.0.11/ {print $2}')";
    let published = format!("{}:8080 ", cluster.addr("h2")?).repeat(6);
    wait_until(WAIT_TIMEOUT, &format!("only {nodes:?} serve"), || {
        for targets in [&"web ".repeat(6), &published, resolved] {
            let fetch = "timeout 2 wget -qO- $at/host || { echo failed; break; }";
            let script = format!("for at in {targets}; do {fetch}; done | sort -u");
            let found = cluster.sh("h2", "client.1", &script)?;
            ensure!(found == expected, "{targets}: {found}");
        }
        Ok(Some(()))
    })
}

#[test]
fn nodes_skip_unreachable_backends_without_a_manager_and_take_them_back() -> Result<()> {
    for flags in ["", "--opt encrypted"] {
        let mut cluster = without_manager(flags)?;
        // A node whose swarmd is down still serves.
        cluster.kill("h4")?;
        cluster.cut_one_way("h3", "h2")?;
        expect_backends(&cluster, &["h2", "h4"])?;
        cluster.heal()?;
        expect_backends(&cluster, &["h2", "h3", "h4"])?;
        cluster.power_off("h3")?;
        expect_backends(&cluster, &["h2", "h4"])?;
        // A restarted swarmd finds out again.
        cluster.kill("h2")?;
        cluster.start("h2")?;
        expect_backends(&cluster, &["h2", "h4"])?;
        // After the reboot the node answers probes, but its task is gone.
        cluster.power_on("h3")?;
        cluster.cut("h2", "h4")?;
        expect_backends(&cluster, &["h2"])?;
    }
    Ok(())
}

#[test]
fn nodes_skip_dead_and_unhealthy_tasks_without_a_manager() -> Result<()> {
    let mut cluster = without_manager("")?;
    let task = "$(swarm ps -q --filter name=web[.])";
    cluster.script("h3", &format!("swarm exec {task} touch /sick"))?;
    expect_backends(&cluster, &["h2", "h4"])?;
    cluster.script("h4", &format!("swarm exec {task} kill 1 || true"))?;
    expect_backends(&cluster, &["h2"])?;
    cluster.start("h1")?;
    cluster.wait_script(
        "h1",
        "swarm service update -d --force --restart-delay 0s --update-parallelism 0 web",
    )?;
    expect_backends(&cluster, &["h2", "h3", "h4"])
}

#[test]
fn all_backends_are_tried_if_none_answers_probes() -> Result<()> {
    let cluster = Cluster::unencrypted(3, 1)?;
    cluster.cli("h1", "network create net")?;
    let web = format!(
        "--mode global --constraint node.hostname!=h2 --network net -p 8080:80 \
         --hostname on-{{{{.Node.Hostname}}}} {}",
        nginx()
    );
    cluster.create_service("h1", "web", 2, &web)?;
    cluster.client("h1", "client", "h2", "net")?;
    // Probes use the highest VXLAN network identifier.
    let probes = "udp dport 4789 @th,96,24 0xffffff";
    firewall(&cluster, "h3", probes)?;
    expect_backends(&cluster, &["h1"])?;
    firewall(&cluster, "h1", probes)?;
    expect_backends(&cluster, &["h1", "h3"])
}
