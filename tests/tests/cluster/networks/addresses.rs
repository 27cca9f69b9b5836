//! Networks that grow, addresses that stay, and networks that are no overlays.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, PATIENCE, busybox};
use swarm_tests::lab::wait_until;

use super::{Steps as _, form};

#[test]
fn a_full_network_grows_by_itself_or_when_told_and_no_container_is_replaced() -> Result<()> {
    let cluster = Cluster::unformed(2)?;
    cluster.host_sh("h2", "ip route add 10.9.0.8/29 via 172.30.99.254")?;
    form(
        &cluster,
        "--default-addr-pool 10.9.0.0/16 --default-addr-pool-mask-length 29",
        "172.30.99.1",
    )?;
    cluster.typed("network create free")?;
    cluster.typed("network create --subnet 10.77.0.0/29 --aux-address printer=10.77.0.3 chosen")?;
    cluster.server("first", "h1", "--network chosen --network free")?;
    ensure!(cluster.addrs("first")? == ["10.77.0.4"]);
    cluster.says("network ls --format '{{.Name}} {{.Used}}'", "chosen 50%")?;
    let before = cluster.tasks("h1", "first")?;
    for network in ["free", "chosen"] {
        cluster.typed(&format!("service create -d --name on-{network} --network {network} --replicas 4 --stop-signal KILL {} sleep 1000", busybox()))?;
    }
    cluster.says("why on-chosen", "--subnet-add")?;
    cluster.refuses(
        "network update --subnet-add 172.30.99.0/25 chosen",
        "overlaps route",
    )?;
    cluster.typed("network update --subnet-add 10.78.0.0/24 chosen")?;
    for service in ["on-free", "on-chosen"] {
        cluster.wait_running("h1", service, 4)?;
        cluster.says(&format!("net check {service} first:80"), "All is well")?;
    }
    // Around the route of h2.
    cluster.says("why network free", "10.9.0.0/29, 10.9.0.16/29")?;
    cluster.server("late", "h2", "--network free")?;
    cluster.reaches("first", "late")?;
    ensure!(cluster.tasks("h1", "first")? == before);
    // A VPN comes up.
    cluster.host_sh("h2", "ip route add 10.78.0.0/16 via 172.30.99.254")?;
    cluster
        .says(
            "status",
            "10.78.0.0/24 overlaps the route 10.78.0.0/16 of node h2",
        )
        .map(drop)
}

#[test]
fn a_slot_keeps_its_address_wherever_it_goes() -> Result<()> {
    let mut cluster = Cluster::up(3, 1)?;
    cluster.typed("network create --ipv6 --subnet 10.77.0.0/24 --ip-range 10.77.0.128/25 --subnet fd01::/64 net")?;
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
        cluster.refuses(
            &format!(
                "service create -d --network name=net,ip={flags} {}",
                busybox()
            ),
            words,
        )?;
    }
    let is_on = |cluster: &Cluster, host: &str, not: &str| {
        wait_until(PATIENCE, "it answers at its addresses", || {
            let task = cluster.wait_running("h1", "dns", 1)?.remove(0);
            cluster
                .fetch("a", "10.77.0.53")
                .and(cluster.fetch("a", "[fd01::53]"))?;
            Ok((task.node == host && task.id != not).then_some(task.id))
        })
    };
    let first = is_on(&cluster, "h2", "")?;
    cluster.typed("service update -d --force dns")?;
    let second = is_on(&cluster, "h2", &first)?;
    cluster.typed("node update --availability pause h3")?;
    cluster.typed("service update -d --force --constraint-rm node.hostname==h2 --constraint-add node.role==worker dns")?;
    is_on(&cluster, "h2", &second)?;
    cluster.typed("node update --availability active h3")?;
    cluster.kill("h2")?;
    is_on(&cluster, "h3", "").map(drop)
}

#[test]
fn services_are_on_a_link_of_their_nodes_or_on_a_bridge_within_each() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.typed("cluster update --dispatcher-heartbeat 20s")?;
    // Without a range, too, no task gets the address of a node.
    cluster.typed("network create -d macvlan --subnet 172.30.99.0/24 --gateway 172.30.99.254 -o parent=eth0 all")?;
    cluster.server("third", "h1", "--network all")?;
    ensure!(cluster.addrs("third")? == ["172.30.99.3"]);
    cluster.typed("service rm third")?;
    wait_until(PATIENCE, "it is free", || {
        cluster.typed("network rm all").map(Some)
    })?;
    cluster.says("network inspect all", "not found")?;
    cluster.typed("network create -d macvlan --subnet 172.30.99.0/24 --gateway 172.30.99.254 --ip-range 172.30.99.128/28 -o parent=eth0 lan")?;
    cluster.server("a", "h1", "--network lan")?;
    cluster.server("b", "h2", "--network name=lan,ip=172.30.99.100")?;
    cluster.kill("h2")?;
    cluster.start("h2")?;
    cluster.reaches("a", "b")?;
    ensure!(cluster.in_switch("curl -sSm 5 172.30.99.100")? == "page-of-b\n");
    cluster.says("net check b a:80", "All is well")?;
    ensure!(
        cluster
            .inside("b", "ip route")?
            .starts_with("default via 172.30.99.254")
    );
    cluster.host_sh("h2", "! ip link show swarm_gwbridge")?;
    cluster.typed("network create -d macvlan --subnet 192.168.9.0/24 -o parent=eth9 nowhere")?;
    cluster.typed(&format!(
        "service create -d --name lost --network nowhere {} sleep 1000",
        busybox()
    ))?;
    cluster.says("why lost", "no interface eth9")?;

    cluster.typed("network create -d bridge --scope swarm within")?;
    for (name, host) in [("c", "h1"), ("d", "h1"), ("e", "h2")] {
        cluster.server(name, host, "--network within")?;
    }
    cluster.reaches("c", "d")?;
    ensure!(cluster.fetch("c", "e").is_err());
    cluster.inside("c", "ping -c 1 172.30.99.254")?;
    cluster.host_sh("h1", "! ss -uln | grep :4789")?;
    cluster.server("f", "h1", "--network bridge")
}

#[test]
fn a_connection_through_a_virtual_address_may_be_silent_for_days() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.typed("network create net")?;
    cluster.server("a", "h1", "--network net")?;
    let kept = cluster.inside(
        "a",
        "cd /proc/sys/net/netfilter; cat *_tcp_timeout_established *_tcp_timeout_close_wait",
    )?;
    ensure!(kept == "432000\n3600\n", "{kept}");
    Ok(())
}

#[test]
fn the_gateway_bridge_avoids_an_overlay_or_the_task_says_that_it_is_in_the_way() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.typed("network create --subnet 172.18.0.0/24 early")?;
    cluster.server("a", "h1", "--network early")?;
    ensure!(cluster.addrs("a")? == ["172.18.0.3"]);
    cluster.inside("a", "ping -c 1 172.30.99.254")?;
    cluster.typed("network create --subnet 172.19.0.0/24 late")?;
    cluster.typed(&format!(
        "service create -d --name b --network late {} sleep 1000",
        busybox()
    ))?;
    cluster
        .says("why b", "overlaps swarm_gwbridge (172.19.0.0/16)")
        .map(drop)
}

#[test]
fn a_stack_has_its_addresses_and_its_file_may_name_a_subnet_that_was_added() -> Result<()> {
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
    cluster.typed(add)?;
    deploy(more)?;
    cluster.typed("network update --allow '*->web' shop_n")?;
    cluster
        .says("status", "its policy names web, and no such service")
        .map(drop)
}

#[test]
fn a_node_that_starts_again_does_not_take_its_own_routes_for_somebody_elses() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    cluster.server("web", "h2", "--publish 8080:80")?;
    cluster.kill("h2")?;
    // By this route the test knows a description that was read after the start.
    cluster.host_sh("h2", "ip route add 10.88.0.0/24 dev eth0")?;
    cluster.typed("network create --subnet 10.88.0.0/24 net")?;
    cluster.start("h2")?;
    let told = cluster.says("status", "overlaps the route 10.88.0.0/24")?;
    ensure!(!told.contains("10.255."), "{told}");
    Ok(())
}
