//! Isolation and repair on hosts shared with firewalls, other programs and LAN neighbours.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrIn, accept4, bind, listen, socket,
};
use swarm_network::{Dataplane, NetworkError, Sandbox, SandboxSpec};

use super::lab::*;

/// One host with a container that serves "one" at ports 80 and 81; the first is published as 8080.
async fn published() -> (Lab, Sandbox) {
    let lab = Lab::new(1).await;
    within(&lab.netns(1), || {
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "0").unwrap();
    });
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    add_task(&mut view, 11, 1);
    lab.set_network(&view).await;
    let wanted = SandboxSpec {
        host_ports: vec![port(8080, 80)],
        ..spec(&[&view], 11)
    };
    let one = lab.hosts[0].ensure_sandbox(&wanted).await.unwrap();
    serve(&one.netns, 80, "one");
    serve(&one.netns, 81, "one");
    serve(&lab.switch(), 7000, "outside");
    (lab, one)
}

/// Whether both the published port and egress work.
fn works(lab: &Lab, one: &Sandbox) -> bool {
    let is = |netns: &Path, addr: &str, text: &str| fetch(netns, addr).is_ok_and(|t| t == text);
    is(&lab.switch(), "192.0.2.1:8080", "one") && is(&one.netns, "192.0.2.254:7000", "outside")
}

#[tokio::test(flavor = "multi_thread")]
async fn external_hosts_reach_only_published_ports_despite_their_routes() {
    let (lab, one) = published().await;
    serve(&lab.netns(1), 9000, "for containers");
    let Some(IpAddr::V4(addr)) = one.gateway_addr else {
        panic!("no gateway address");
    };
    let name = &lab.name;
    run(&format!(
        "ip -n {name}s route add 172.18.0.0/16 via 192.0.2.1
         ip -n {name}s route add 10.77.0.0/24 via 192.0.2.1"
    ));
    assert!(works(&lab, &one));
    for (target, port) in [
        (addr.to_string(), 80),
        (addr.to_string(), 81),
        ("172.18.0.1".to_owned(), 8080),
        ("172.18.0.1".to_owned(), 9000),
        ("10.77.0.11".to_owned(), 80),
        ("10.77.0.200".to_owned(), 80),
    ] {
        let answer = fetch(&lab.switch(), &format!("{target}:{port}"));
        assert!(answer.is_err(), "{target}:{port} says {answer:?}");
    }
    // Containers can reach the host's address on the bridge.
    assert_eq!(
        fetch(&one.netns, "172.18.0.1:9000").unwrap(),
        "for containers"
    );
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_reconcile_in_one_process_keeps_the_interfaces() {
    let lab = Lab::new(1).await;
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    add_task(&mut view, 11, 1);
    lab.set_network(&view).await;
    let wanted = SandboxSpec {
        host_ports: vec![port(8080, 80)],
        ..spec(&[&view], 11)
    };
    lab.hosts[0].ensure_sandbox(&wanted).await.unwrap();
    let links = || command(&lab.netns(1), "ip -o link | grep -o '^[0-9]*: swg[^@]*'");
    let before = links();
    assert!(before.1.contains("swg"), "{before:?}");
    lab.hosts[0].reconcile(vec![wanted]).await.unwrap();
    assert_eq!(links(), before, "an interface was recreated");
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn virtual_machines_on_a_bridge_of_the_host_reach_each_other() {
    let (lab, one) = published().await;
    let name = &lab.name;
    run(&format!(
        "ip -n {name}h1 link add virbr0 type bridge
         ip -n {name}h1 addr add 198.51.100.1/24 dev virbr0; ip -n {name}h1 link set virbr0 up"
    ));
    for number in [2, 3] {
        run(&format!(
            "ip netns add {name}vm{number}
             ip -n {name}h1 link add vnet{number} type veth peer name up0 netns {name}vm{number}
             ip -n {name}h1 link set vnet{number} master virbr0 up
             ip -n {name}vm{number} addr add 198.51.100.{number}/24 dev up0
             ip -n {name}vm{number} link set up0 up
             ip -n {name}vm{number} route add default via 198.51.100.1"
        ));
    }
    let machine = |number| PathBuf::from(format!("/run/netns/{name}vm{number}"));
    serve(&machine(3), 7, "a machine");
    // Forwarding is on at the bridge.
    eventually("containers reach the machines", || {
        fetch(&one.netns, "198.51.100.3:7").is_ok()
    });
    eventually("the machines reach each other", || {
        fetch(&machine(2), "198.51.100.3:7").is_ok()
    });
    run(&format!(
        "for link in virbr0 vnet2 vnet3; do ip -n {name}h1 link del $link; done
         ip netns del {name}vm2; ip netns del {name}vm3"
    ));
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_host_is_a_router_only_if_ip_forward_is_enabled() {
    let (lab, one) = published().await;
    let name = &lab.name;
    // A second network behind the host.
    run(&format!(
        "ip netns add {name}s2; ip -n {name}s2 link set lo up
         ip -n {name}h1 link add back type veth peer name up0 netns {name}s2
         ip -n {name}h1 addr add 198.51.100.1/24 dev back; ip -n {name}h1 link set back up
         ip -n {name}s2 addr add 198.51.100.2/24 dev up0; ip -n {name}s2 link set up0 up
         ip -n {name}s2 route add default via 198.51.100.1
         ip -n {name}s route add 198.51.100.0/24 via 192.0.2.1"
    ));
    let behind = format!("/run/netns/{name}s2");
    serve(behind.as_ref(), 7, "behind");
    let reached = || fetch(&lab.switch(), "198.51.100.2:7").is_ok();
    eventually("containers reach the new network", || {
        fetch(&one.netns, "198.51.100.2:7").is_ok()
    });
    assert!(!reached());
    let set = |value: &str| {
        within(&lab.netns(1), || {
            std::fs::write("/proc/sys/net/ipv4/ip_forward", value).unwrap();
        });
    };
    set("1");
    eventually("others' packets are forwarded", reached);
    assert!(works(&lab, &one));
    set("0");
    eventually("containers are served again", || works(&lab, &one));
    assert!(!reached());
    run(&format!(
        "ip -n {name}h1 link del back; ip netns del {name}s2"
    ));
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn external_changes_to_the_host_are_repaired() {
    let (lab, one) = published().await;
    let host = lab.netns(1);
    let state = || {
        let rules = command(&host, "nft -s list table ip swarm").1;
        let links = "ip -o -4 addr show dev swarm_gwbridge | tr -s ' ' | cut -d' ' -f2-4";
        let routes = "ip route show dev swarm_gwbridge | cut -d' ' -f1";
        let ports =
            "bridge -d link | grep -o 'state forwarding\\|isolated [a-z]*\\|hairpin [a-z]*'";
        [
            rules,
            command(&host, links).1,
            command(&host, routes).1,
            command(&host, ports).1,
        ]
    };
    let before = state();
    assert!(before[0].contains("8080") && before[1].contains("172.18.0.1/16"));
    let port = "swg11ttttttttttt";
    let port = &port[..15];
    for damage in [
        "nft flush ruleset",
        "nft delete table ip swarm",
        "nft flush chain ip swarm publish",
        "nft flush map ip swarm ports",
        "nft delete rule ip swarm leave handle $(nft -a list chain ip swarm leave | grep -o 'handle [0-9]*' | tail -1 | cut -d' ' -f2)",
        "nft insert rule ip swarm publish accept",
        "ip link del swarm_gwbridge",
        "ip link set swarm_gwbridge down",
        "ip addr flush dev swarm_gwbridge",
        "ip route flush dev swarm_gwbridge",
        &format!("ip link del {port}"),
        &format!("ip link set {port} nomaster"),
        &format!("ip link set {port} down"),
        &format!("bridge link set dev {port} isolated off"),
        "echo 1 > /proc/sys/net/ipv4/ip_forward; echo 0 > /proc/sys/net/ipv4/ip_forward",
        "echo 0 > /proc/sys/net/ipv4/conf/up0/forwarding",
    ] {
        let (done, text) = command(&host, damage);
        assert!(done, "{damage}: {text}");
        eventually(damage, || {
            let now = state();
            // Printed to help diagnose a failure.
            println!("{damage}: {now:#?} {:?}", lab.hosts[0].problems().borrow());
            now == before && works(&lab, &one)
        });
    }
    // The namespace file is restored too; entering the container's network needs it.
    let file = one.netns.display();
    // Unlinking it in a private mount namespace detaches the mount everywhere in one step.
    run(&format!("unshare -m sh -c 'umount -l {file}; rm {file}'"));
    eventually("the namespace has its file again", || {
        run("cat /proc/mounts").contains(&file.to_string())
    });
    assert!(works(&lab, &one));
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_made_while_no_agent_runs_are_repaired_by_the_next() {
    let (mut lab, one) = published().await;
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    add_task(&mut view, 11, 1);
    add_task(&mut view, 12, 1);
    let wanted = SandboxSpec {
        host_ports: vec![port(8080, 80)],
        ..spec(&[&view], 11)
    };
    let port = "swg11ttttttttttt";
    for damage in [
        "ip addr flush dev swarm_gwbridge",
        "ip link del swarm_gwbridge",
        "nft flush ruleset",
        "ip link del swarm_gwbridge; nft flush ruleset",
        &format!("ip link del {}", &port[..15]),
    ] {
        let old = lab.hosts.remove(0);
        old.close().await;
        drop(old);
        let (done, text) = command(&lab.netns(1), damage);
        assert!(done, "{damage}: {text}");
        let new = lab.start(1).await;
        new.reconcile(vec![wanted.clone()]).await.unwrap();
        new.set_network(view.clone()).await.unwrap();
        lab.hosts.push(new);
        eventually(damage, || works(&lab, &one));
        // The adopted address is not allocated to another sandbox.
        let two = lab.hosts[0].ensure_sandbox(&spec(&[&view], 12)).await;
        let again = lab.hosts[0].ensure_sandbox(&wanted).await.unwrap();
        assert_ne!(two.unwrap().gateway_addr, again.gateway_addr);
        lab.hosts[0].remove_sandbox(&owner(12)).await.unwrap();
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn iptables_is_opened_for_containers_and_other_firewalls_are_reported() {
    let (lab, one) = published().await;
    let host = lab.netns(1);
    for firewall in [
        "iptables -P FORWARD DROP",
        "iptables -F; iptables -A FORWARD -j REJECT",
        // As ufw does it.
        "iptables -F; iptables -N last; iptables -A last -j REJECT; iptables -A FORWARD -j last",
    ] {
        let (done, text) = command(&host, firewall);
        assert!(done, "{firewall}: {text}");
        eventually(firewall, || works(&lab, &one));
    }
    let listed = command(&host, "iptables -S FORWARD").1;
    assert!(
        listed.contains("-A FORWARD -i swarm_gwbridge -j ACCEPT"),
        "{listed}"
    );
    // Another program's table is reported but never modified.
    let mut problems = lab.hosts[0].problems();
    assert_eq!(*problems.borrow(), [""; 0]);
    let own = "nft 'add table inet fw; add chain inet fw forward { type filter hook forward priority 5; policy drop; }'";
    assert!(command(&host, own).0);
    let reported = problems.wait_for(|problems| !problems.is_empty()).await;
    let reported = reported.unwrap().clone();
    assert!(
        reported[0].contains("chain forward of table inet fw"),
        "{reported:?}"
    );
    assert!(!works(&lab, &one));
    let (_, remedy) = reported[0].split_once("to let it pass: ").unwrap();
    let (done, text) = command(&host, remedy);
    assert!(done, "{remedy}: {text}");
    problems.wait_for(Vec::is_empty).await.unwrap();
    assert!(works(&lab, &one));
    // iptables-legacy has separate rules, whose changes cause no netlink notification.
    assert!(
        command(
            &host,
            "iptables-legacy -P FORWARD DROP; ip link set lo down; ip link set lo up"
        )
        .0
    );
    let reported = problems.wait_for(|problems| !problems.is_empty()).await;
    let reported = reported.unwrap().clone();
    let (_, remedy) = reported[0].split_once("to let it pass: ").unwrap();
    assert!(
        command(
            &host,
            &format!("{remedy}; ip link set lo down; ip link set lo up")
        )
        .0
    );
    problems.wait_for(Vec::is_empty).await.unwrap();
    assert!(works(&lab, &one));
    lab.hosts[0].teardown().await.unwrap();
    let left = command(&host, "iptables -S FORWARD").1;
    assert!(!left.contains("swarm"), "{left}");
    assert!(command(&host, "nft flush ruleset").0);
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_in_time_wait_can_be_published() {
    let lab = Lab::new(1).await;
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    add_task(&mut view, 11, 1);
    lab.set_network(&view).await;
    // Without SO_REUSEADDR, and closing first: its connection stays in TIME_WAIT for a minute.
    let own = within(&lab.netns(1), || {
        let own = socket(
            AddressFamily::Inet,
            SockType::Stream,
            SockFlag::SOCK_CLOEXEC,
            None,
        )
        .unwrap();
        bind(own.as_raw_fd(), &SockaddrIn::new(0, 0, 0, 0, 8080)).unwrap();
        listen(&own, Backlog::new(1).unwrap()).unwrap();
        own
    });
    let wanted = SandboxSpec {
        host_ports: vec![port(8080, 80)],
        ..spec(&[&view], 11)
    };
    let to: SocketAddr = "192.0.2.1:8080".parse().unwrap();
    let client = within(&lab.switch(), || std::net::TcpStream::connect(to).unwrap());
    let connection = accept4(&own, SockFlag::SOCK_CLOEXEC).unwrap();
    assert!(lab.hosts[0].ensure_sandbox(&wanted).await.is_err());
    drop(connection);
    drop((own, client));
    eventually("the connection is closed", || {
        let connections = command(&lab.netns(1), "ss -tan").1;
        println!("{connections}");
        connections.contains("TIME-WAIT") && !connections.contains("LISTEN")
    });
    let one = lab.hosts[0].ensure_sandbox(&wanted).await.unwrap();
    serve(&one.netns, 80, "one");
    assert_eq!(fetch(&lab.switch(), "192.0.2.1:8080").unwrap(), "one");
    // The port cannot be published twice.
    add_task(&mut view, 12, 1);
    lab.set_network(&view).await;
    let other = SandboxSpec {
        host_ports: vec![port(8080, 80)],
        ..spec(&[&view], 12)
    };
    assert!(lab.hosts[0].ensure_sandbox(&other).await.is_err());
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_process_cannot_bind_a_published_port() {
    let (lab, _one) = published().await;
    let taken = within(&lab.netns(1), || TcpListener::bind("0.0.0.0:8080"));
    assert_eq!(taken.unwrap_err().kind(), std::io::ErrorKind::AddrInUse);
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_data_path_address_is_reported_until_it_appears() {
    let lab = Lab::new(1).await;
    let host = &lab.hosts[0];
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    add_task(&mut view, 11, 1);
    lab.set_network(&view).await;
    host.set_underlay(&"n1".into(), "192.0.2.77".parse().unwrap(), 4789)
        .await
        .unwrap();
    let mut problems = host.problems();
    let reported = problems.wait_for(|problems| !problems.is_empty()).await;
    assert!(reported.unwrap()[0].contains("192.0.2.77"));
    assert!(command(&lab.netns(1), "ip addr add 192.0.2.77/24 dev up0").0);
    problems.wait_for(Vec::is_empty).await.unwrap();
    host.ensure_sandbox(&spec(&[&view], 11)).await.unwrap();
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interface_name_and_vni_conflicts_are_reported() {
    let lab = Lab::new(1).await;
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    add_task(&mut view, 11, 1);
    lab.set_network(&view).await;
    let wanted = spec(&[&view], 11);
    for (link, kind) in [
        ("labnet", "vxlan id 5000 dstport 4789 dev up0"),
        ("swarm_gwbridge", "veth peer name other"),
    ] {
        let add = format!("ip link add {link} type {kind}");
        assert!(command(&lab.netns(1), &add).0, "{add}");
        let error = lab.hosts[0].ensure_sandbox(&wanted).await.unwrap_err();
        assert!(matches!(error, NetworkError::Invalid(_)), "{error}");
        assert!(error.to_string().contains(link), "{error}");
        assert!(command(&lab.netns(1), &format!("ip link del {link}")).0);
    }
    lab.hosts[0].ensure_sandbox(&wanted).await.unwrap();
    lab.end().await;
}
