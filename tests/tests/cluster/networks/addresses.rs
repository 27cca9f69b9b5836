//! Adding subnets, static addresses, and macvlan and bridge networks.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use super::{Steps as _, form};
use crate::support::Commands as _;

#[test]
fn full_network_gains_a_subnet_without_replacing_containers() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    cluster.host_sh("h2", "ip route add 10.9.0.8/29 via 172.30.99.254")?;
    form(
        &cluster,
        "--default-addr-pool 10.9.0.0/16 --default-addr-pool-mask-length 29",
        "172.30.99.1",
    )?;
    cluster.cli("h1", "network create free")?;
    cluster.cli(
        "h1",
        "network create --subnet 10.77.0.0/29 --aux-address printer=10.77.0.3 chosen",
    )?;
    cluster.server("first", "h1", "--network chosen --network free")?;
    ensure!(cluster.addrs("first")? == ["10.77.0.4"]);
    cluster.wait_output(
        "h1",
        "network ls --format '{{.Name}} {{.Used}}'",
        "chosen 50%",
    )?;
    let before = cluster.tasks("h1", "first")?;
    for network in ["free", "chosen"] {
        cluster.cli("h1", &format!("service create -d --name on-{network} --network {network} --replicas 4 --stop-signal KILL {} sleep 1000", busybox()))?;
    }
    cluster.wait_output("h1", "why on-chosen", "--subnet-add")?;
    cluster.cli_fails(
        "h1",
        "network update --subnet-add 172.30.99.0/25 chosen",
        "overlaps route",
    )?;
    cluster.cli("h1", "network update --subnet-add 10.78.0.0/24 chosen")?;
    for service in ["on-free", "on-chosen"] {
        cluster.wait_running("h1", service, 4)?;
        cluster.wait_output(
            "h1",
            &format!("net check {service} first:80"),
            "No problems found",
        )?;
    }
    // The added subnet avoids h2's route.
    cluster.wait_output("h1", "why network free", "10.9.0.0/29, 10.9.0.16/29")?;
    cluster.server("late", "h2", "--network free")?;
    cluster.reaches("first", "late")?;
    ensure!(cluster.tasks("h1", "first")? == before);
    // A VPN comes up.
    cluster.host_sh("h2", "ip route add 10.78.0.0/16 via 172.30.99.254")?;
    cluster
        .wait_output(
            "h1",
            "status",
            "10.78.0.0/24 overlaps the route 10.78.0.0/16 of node h2",
        )
        .map(drop)
}

#[test]
fn slot_keeps_its_static_address_across_nodes() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    cluster.cli("h1", "network create --ipv6 --subnet 10.77.0.0/24 --ip-range 10.77.0.128/25 --subnet fd01::/64 net")?;
    cluster.server("a", "h1", "--network net")?;
    cluster.server(
        "dns",
        "h2",
        "--network name=net,ip=10.77.0.53,ip=10.77.0.200,ip6=fd01::53",
    )?;
    for (flags, words) in [
        ("10.77.0.53", "in use"),
        ("10.77.0.200", "in use"),
        ("10.77.0.1", "in use"),
        ("10.1.1.1", "in no subnet"),
        ("10.77.0.9 --update-order start-first", "stop-first"),
    ] {
        cluster.cli_fails(
            "h1",
            &format!(
                "service create -d --network name=net,ip={flags} {}",
                busybox()
            ),
            words,
        )?;
    }
    let is_on = |cluster: &Cluster, host: &str, not: &str| {
        wait_until(WAIT_TIMEOUT, "it answers at its addresses", || {
            let task = cluster.wait_running("h1", "dns", 1)?.remove(0);
            cluster
                .fetch("a", "10.77.0.53")
                .and(cluster.fetch("a", "[fd01::53]"))?;
            Ok((task.node == host && task.id != not).then_some(task.id))
        })
    };
    let first = is_on(&cluster, "h2", "")?;
    cluster.cli("h1", "service update -d --force dns")?;
    let second = is_on(&cluster, "h2", &first)?;
    cluster.cli("h1", "node update --availability pause h3")?;
    cluster.cli("h1", "service update -d --force --constraint-rm node.hostname==h2 --constraint-add node.role==worker dns")?;
    is_on(&cluster, "h2", &second)?;
    cluster.cli("h1", "node update --availability active h3")?;
    cluster.kill("h2")?;
    is_on(&cluster, "h3", "").map(drop)
}

#[test]
fn services_run_on_macvlan_and_bridge_networks() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.cli("h1", "cluster update --dispatcher-heartbeat 20s")?;
    // Even without an IP range, no task gets the address of a node.
    cluster.cli("h1", "network create -d macvlan --subnet 172.30.99.0/24 --gateway 172.30.99.254 -o parent=eth0 all")?;
    cluster.server("third", "h1", "--network all")?;
    ensure!(cluster.addrs("third")? == ["172.30.99.3"]);
    cluster.cli("h1", "service rm third")?;
    wait_until(WAIT_TIMEOUT, "it is free", || {
        cluster.cli("h1", "network rm all").map(Some)
    })?;
    cluster.wait_output("h1", "network inspect all", "not found")?;
    cluster.cli("h1", "network create -d macvlan --subnet 172.30.99.0/24 --gateway 172.30.99.254 --ip-range 172.30.99.128/28 -o parent=eth0 lan")?;
    cluster.server("a", "h1", "--network lan")?;
    cluster.server("b", "h2", "--network name=lan,ip=172.30.99.100")?;
    cluster.kill("h2")?;
    cluster.start("h2")?;
    cluster.reaches("a", "b")?;
    ensure!(cluster.in_switch("curl -sSm 5 172.30.99.100")? == "page-of-b\n");
    cluster.wait_output("h1", "net check b a:80", "No problems found")?;
    ensure!(
        cluster
            .inside("b", "ip route")?
            .starts_with("default via 172.30.99.254")
    );
    cluster.host_sh("h2", "! ip link show swarm_gwbridge")?;
    cluster.cli(
        "h1",
        "network create -d macvlan --subnet 192.168.9.0/24 -o parent=eth9 nowhere",
    )?;
    cluster.cli(
        "h1",
        &format!(
            "service create -d --name lost --network nowhere {} sleep 1000",
            busybox()
        ),
    )?;
    cluster.wait_output("h1", "why lost", "no interface eth9")?;

    cluster.cli("h1", "network create -d bridge --scope swarm within")?;
    for (name, host) in [("c", "h1"), ("d", "h1"), ("e", "h2")] {
        cluster.server(name, host, "--network within")?;
    }
    cluster.reaches("c", "d")?;
    ensure!(cluster.fetch("c", "e").is_err());
    cluster.inside("c", "ping -c 1 172.30.99.254")?;
    cluster.host_sh("h1", "! ss -uln | grep -e :4789 -e :4790")?;
    cluster.server("f", "h1", "--network bridge")
}

#[test]
fn connection_through_a_vip_may_be_idle_for_days() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.cli("h1", "network create net")?;
    cluster.server("a", "h1", "--network net")?;
    let kept = cluster.inside(
        "a",
        "cd /proc/sys/net/netfilter; cat *_tcp_timeout_established *_tcp_timeout_close_wait",
    )?;
    ensure!(kept == "432000\n3600\n", "{kept}");
    Ok(())
}

#[test]
fn gateway_bridge_avoids_overlay_subnets_or_the_overlap_is_reported() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.cli("h1", "network create --subnet 172.18.0.0/24 early")?;
    cluster.server("a", "h1", "--network early")?;
    ensure!(cluster.addrs("a")? == ["172.18.0.3"]);
    cluster.inside("a", "ping -c 1 172.30.99.254")?;
    cluster.cli("h1", "network create --subnet 172.19.0.0/24 late")?;
    cluster.cli(
        "h1",
        &format!(
            "service create -d --name b --network late {} sleep 1000",
            busybox()
        ),
    )?;
    cluster
        .wait_output("h1", "why b", "overlaps swarm_gwbridge (172.19.0.0/16)")
        .map(drop)
}

#[test]
fn stack_file_sets_static_addresses_and_may_list_an_added_subnet() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let deploy = |more: &str| {
        let service = "{image: nginx, networks: {n: {ipv4_address: 10.77.0.9}}}";
        let network = format!(
            "{{enable_ipv6: true, driver_opts: {{encrypted: ''}}, ipam: {{config: [{{subnet: 10.77.0.0/24}}{more}]}}}}"
        );
        cluster.host_sh("h1", &format!("echo \"{{services: {{web: {service}}}, networks: {{n: {network}}}}}\" | swarm stack deploy -c - shop"))
    };
    deploy("")?;
    cluster.wait_running("h1", "shop_web", 1)?;
    let addrs = cluster.addrs("shop_web")?;
    ensure!(addrs.len() == 2 && addrs[0] == "10.77.0.9", "{addrs:?}");
    let (more, add) = (
        ", {subnet: 10.78.0.0/24}",
        "network update --subnet-add 10.78.0.0/24 shop_n",
    );
    ensure!(deploy(more).is_err_and(|error| error.to_string().contains(add)));
    cluster.cli("h1", add)?;
    deploy(more)?;
    cluster.cli("h1", "network update --allow '*->web' shop_n")?;
    cluster
        .wait_output(
            "h1",
            "status",
            "the network policy refers to web, but no such service is attached",
        )
        .map(drop)
}

#[test]
fn restarted_node_does_not_report_its_own_routes_as_overlaps() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.server("web", "h2", "--publish 8080:80")?;
    cluster.kill("h2")?;
    // This route marks a node description that was read after the restart.
    cluster.host_sh("h2", "ip route add 10.88.0.0/24 dev eth0")?;
    cluster.cli("h1", "network create --subnet 10.88.0.0/24 net")?;
    cluster.start("h2")?;
    let report = cluster.wait_output("h1", "status", "overlaps the route 10.88.0.0/24")?;
    ensure!(!report.contains("10.255."), "{report}");
    Ok(())
}
