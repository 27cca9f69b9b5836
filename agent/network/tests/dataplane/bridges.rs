//! Standalone containers on node-local bridge networks.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use swarm_network::bridges::{default_bridge, option};
use swarm_network::kernel::KernelDataplane;
use swarm_network::{Dataplane, NetworkError, Sandbox, SandboxAttachment, SandboxSpec};
use swarm_proto::NetworkId;
use swarm_proto::id::docker_id;
use swarm_proto::v1::{BridgeNetwork, IpamPool, PortConfig};
use swarm_sys::owner::Owner;

use super::lab::*;

fn bridge(name: &str) -> BridgeNetwork {
    BridgeNetwork {
        id: format!("id{name}"),
        name: name.to_owned(),
        ..Default::default()
    }
}

fn on(network: &str) -> SandboxAttachment {
    SandboxAttachment::new(network.into(), "")
}

fn container(name: &str, attachments: Vec<SandboxAttachment>) -> SandboxSpec {
    SandboxSpec {
        owner: Owner::Container(name.into()),
        name: name.to_owned(),
        attachments,
        ..spec(&[], 1)
    }
}

fn addr(sandbox: &Sandbox, attachment: usize) -> String {
    let addr = &sandbox.endpoints[attachment].addr;
    addr.split('/').next().unwrap().to_owned()
}

fn at(sandbox: &Sandbox, attachment: usize, port: u16) -> String {
    format!("{}:{port}", addr(sandbox, attachment))
}

/// Starts a TCP server that sends each client its source address.
fn serve_client_address(netns: &Path, port: u16) {
    let listener = within(netns, || {
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap()
    });
    std::thread::spawn(move || {
        while let Ok((mut stream, from)) = listener.accept() {
            let _ = stream.write_all(from.ip().to_string().as_bytes());
        }
    });
}

async fn remove_all(host: &KernelDataplane, containers: &[&str], bridges: &[&str]) {
    for name in containers {
        let owner = Owner::Container((*name).into());
        host.remove_sandbox(&owner).await.unwrap();
    }
    for bridge in bridges {
        host.remove_bridge(&NetworkId::from(*bridge)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_reach_those_on_their_bridge_and_the_outside() {
    let lab = Lab::new(1).await;
    let host = &lab.hosts[0];
    let default = host.ensure_bridge(&default_bridge()).await.unwrap();
    assert_eq!(default.pool.unwrap().subnet, "172.17.0.0/16");
    let mut closed = bridge("closed");
    closed
        .options
        .insert(option::ICC.to_owned(), "false".to_owned());
    let mut inner = bridge("inner");
    inner.internal = true;
    for bridge in [&bridge("mynet"), &closed, &inner] {
        host.ensure_bridge(bridge).await.unwrap();
    }
    let mut made = Vec::new();
    for (name, network) in [
        ("a1", "bridge"),
        ("a2", "bridge"),
        ("b1", "idmynet"),
        ("c1", "idclosed"),
        ("c2", "idclosed"),
        ("i1", "idinner"),
        ("i2", "idinner"),
    ] {
        let wanted = container(name, vec![on(network)]);
        let sandbox = host.ensure_sandbox(&wanted).await.unwrap();
        assert_eq!(sandbox.endpoints[0].link, "eth0");
        serve(&sandbox.netns, 80, "here");
        made.push(sandbox);
    }
    serve(&lab.switch(), 7000, "outside");
    let reaches = |from: usize, to: usize| fetch(&made[from].netns, &at(&made[to], 0, 80)).is_ok();
    assert!(reaches(0, 1) && reaches(1, 0) && reaches(5, 6));
    for (from, to) in [(0, 2), (2, 0), (3, 4), (0, 5), (5, 0)] {
        assert!(!reaches(from, to), "{from} reaches {to}");
    }
    for (number, sandbox) in made.iter().enumerate() {
        let gets_out = fetch(&sandbox.netns, "192.0.2.254:7000").is_ok();
        assert_eq!(gets_out, number < 5, "{number}");
    }
    // An external host cannot reach containers, even with a route to their subnet.
    run(&format!(
        "ip -n {}s route add 172.16.0.0/12 via 192.0.2.1",
        lab.name
    ));
    assert!(fetch(&lab.switch(), &at(&made[0], 0, 80)).is_err());
    assert!(fetch(&lab.switch(), &at(&made[5], 0, 80)).is_err());
    let nothing = host.ensure_sandbox(&container("n1", vec![])).await.unwrap();
    let (_, links) = command(&nothing.netns, "ip -o link");
    assert_eq!(links.lines().count(), 1, "{links}");
    let in_use = host.remove_bridge(&"idmynet".into()).await;
    assert!(matches!(in_use, Err(NetworkError::InUse(_))));
    let containers = ["a1", "a2", "b1", "c1", "c2", "i1", "i2", "n1"];
    let bridges = ["bridge", "idmynet", "idclosed", "idinner"];
    remove_all(host, &containers, &bridges).await;
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_container_joins_and_leaves_networks_undisturbed() {
    let lab = Lab::new(1).await;
    let host = &lab.hosts[0];
    for name in ["one", "two"] {
        host.ensure_bridge(&bridge(name)).await.unwrap();
    }
    let web = container("web", vec![on("idone")]);
    let first = host.ensure_sandbox(&web).await.unwrap();
    let attachment = SandboxAttachment {
        aliases: vec!["store".to_owned()],
        mac: "02:00:00:00:00:77".to_owned(),
        ..SandboxAttachment::new("idtwo".into(), "172.19.0.77")
    };
    let db = host
        .ensure_sandbox(&container("db", vec![attachment]))
        .await
        .unwrap();
    assert_eq!(db.endpoints[0].addr, "172.19.0.77/16");
    assert_eq!(db.endpoints[0].mac, "02:00:00:00:00:77");
    serve(&db.netns, 80, "db");
    let gateway = first.endpoints[0].gateway.unwrap();
    let netns = first.netns.clone();
    let pings = std::thread::spawn(move || {
        command(&netns, &format!("ping -q -i 0.005 -c 400 -W1 {gateway}")).1
    });
    let both = container("web", vec![on("idone"), on("idtwo")]);
    for _ in 0..3 {
        let joined = host.ensure_sandbox(&both).await.unwrap();
        assert_eq!(joined.endpoints[0], first.endpoints[0]);
        assert_eq!(joined.endpoints[1].link, "eth1");
        let short = &docker_id("db")[..12];
        for name in ["db", "db.two", "store", short] {
            let (found, _) = resolve(&first.netns, name).unwrap();
            assert_eq!(found, addrs(&["172.19.0.77"]), "{name}");
        }
        assert_eq!(
            name_of(&first.netns, "77.0.19.172.in-addr.arpa."),
            "db.two."
        );
        assert_eq!(fetch(&first.netns, "172.19.0.77:80").unwrap(), "db");
        // Requesting an address that is in use changes nothing.
        let taken = container(
            "db",
            vec![
                on("idtwo"),
                SandboxAttachment::new("idone".into(), addr(&first, 0)),
            ],
        );
        let refused = host.ensure_sandbox(&taken).await;
        assert!(
            matches!(refused, Err(NetworkError::AddressTaken)),
            "{refused:?}"
        );
        assert_eq!(fetch(&first.netns, "172.19.0.77:80").unwrap(), "db");
        let left = host.ensure_sandbox(&web).await.unwrap();
        assert_eq!(left, first);
        assert!(fetch(&first.netns, "172.19.0.77:80").is_err());
    }
    let pings = pings.join().unwrap();
    assert!(pings.contains("400 received"), "{pings}");
    remove_all(host, &["web", "db"], &["idone", "idtwo"]).await;
    lab.end().await;
}

/// Does a reverse DNS lookup from inside a container.
fn name_of(netns: &Path, question: &str) -> String {
    let socket = within(netns, || std::net::UdpSocket::bind("0.0.0.0:0").unwrap());
    let wait = std::time::Duration::from_secs(3);
    socket.set_read_timeout(Some(wait)).unwrap();
    let mut query = Message::query();
    let name = Name::from_ascii(question).unwrap();
    query.add_query(Query::query(name, RecordType::PTR));
    let query = query.to_vec().unwrap();
    socket.send_to(&query, "127.0.0.11:53").unwrap();
    let mut buffer = [0; 4096];
    let length = socket.recv(&mut buffer).unwrap();
    let answer = Message::from_vec(&buffer[..length]).unwrap();
    match &answer.answers[0].data {
        RData::PTR(name) => name.0.to_ascii(),
        other => panic!("{other:?}"),
    }
}

fn published(address: &str, published: u32) -> PortConfig {
    PortConfig {
        address: address.to_owned(),
        ..port(published, 80)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn published_ports_use_their_host_address_and_keep_the_client_address() {
    let lab = Lab::new(1).await;
    let host = &lab.hosts[0];
    host.ensure_bridge(&default_bridge()).await.unwrap();
    host.ensure_bridge(&bridge("mynet")).await.unwrap();
    let web = SandboxSpec {
        host_ports: vec![
            published("", 8080),
            published("127.0.0.1", 8081),
            published("", 0),
        ],
        ..container("web", vec![on("bridge")])
    };
    let web = host.ensure_sandbox(&web).await.unwrap();
    serve_client_address(&web.netns, 80);
    let any = web.host_ports[2].published_port;
    assert!(any > 1024);
    for port in [8080, any] {
        let caller = fetch(&lab.switch(), &format!("192.0.2.1:{port}")).unwrap();
        assert_eq!(caller, "192.0.2.254");
    }
    assert!(fetch(&lab.switch(), "192.0.2.1:8081").is_err());
    for port in [8080, 8081] {
        let caller = fetch(&lab.netns(1), &format!("127.0.0.1:{port}")).unwrap();
        assert_eq!(caller, "172.17.0.1");
    }
    // Clients: the container itself, one on the same bridge, and one on another bridge.
    let near = host
        .ensure_sandbox(&container("near", vec![on("bridge")]))
        .await
        .unwrap();
    let far = host
        .ensure_sandbox(&container("far", vec![on("idmynet")]))
        .await
        .unwrap();
    for from in [&web, &near, &far] {
        for to in ["192.0.2.1:8080", "172.17.0.1:8080"] {
            let reached = fetch(&from.netns, to);
            let expected = !(from == &far && to.starts_with("172"));
            assert_eq!(reached.is_ok(), expected, "{to}: {reached:?}");
        }
    }
    let other = |address: &str| SandboxSpec {
        host_ports: vec![published(address, 8081)],
        ..container("other", vec![on("idmynet")])
    };
    for address in ["127.0.0.1", ""] {
        let refused = host.ensure_sandbox(&other(address)).await;
        assert!(
            matches!(refused, Err(NetworkError::PortTaken { port: 8081, .. })),
            "{refused:?}"
        );
    }
    let elsewhere = host.ensure_sandbox(&other("192.0.2.1")).await.unwrap();
    serve(&elsewhere.netns, 80, "other");
    assert_eq!(fetch(&lab.switch(), "192.0.2.1:8081").unwrap(), "other");
    assert_eq!(
        fetch(&lab.netns(1), "127.0.0.1:8081").unwrap(),
        "172.17.0.1"
    );
    let nowhere = SandboxSpec {
        host_ports: vec![published("203.0.113.9", 90)],
        ..container("nowhere", vec![on("idmynet")])
    };
    let refused = host.ensure_sandbox(&nowhere).await.unwrap_err().to_string();
    assert!(refused.contains("203.0.113.9"), "{refused}");
    remove_all(
        host,
        &["web", "near", "far", "other"],
        &["bridge", "idmynet"],
    )
    .await;
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_the_agent_keeps_bridges_containers_and_tasks() {
    let mut lab = Lab::new(1).await;
    let task = SandboxSpec {
        host_ports: vec![port(8090, 80)],
        ..spec(&[], 1)
    };
    let made = lab.hosts[0].ensure_sandbox(&task).await.unwrap();
    serve(&made.netns, 80, "task");
    let mynet = lab.hosts[0].ensure_bridge(&bridge("mynet")).await.unwrap();
    lab.hosts[0].ensure_bridge(&bridge("stale")).await.unwrap();
    let web = SandboxSpec {
        host_ports: vec![port(8080, 80), published("127.0.0.1", 0)],
        ..container("web", vec![on("idmynet")])
    };
    let first = lab.hosts[0].ensure_sandbox(&web).await.unwrap();
    let stale = container("old", vec![on("idmynet"), on("idstale")]);
    lab.hosts[0].ensure_sandbox(&stale).await.unwrap();
    serve(&first.netns, 80, "web");
    let stop = Arc::new(AtomicBool::new(false));
    let (stopped, switch, netns) = (Arc::clone(&stop), lab.switch(), first.netns.clone());
    let traffic = std::thread::spawn(move || {
        let mut done = 0;
        while !stopped.load(Ordering::Relaxed) {
            assert_eq!(fetch(&switch, "192.0.2.1:8080").unwrap(), "web");
            assert_eq!(fetch(&switch, "192.0.2.1:8090").unwrap(), "task");
            assert!(!resolve(&netns, "web").unwrap().0.is_empty());
            done += 1;
        }
        done
    });
    let gateway = first.endpoints[0].gateway.unwrap();
    let netns = first.netns.clone();
    let pings = std::thread::spawn(move || {
        command(&netns, &format!("ping -q -i 0.005 -c 400 -W1 {gateway}")).1
    });
    for _ in 0..2 {
        let old = lab.hosts.remove(0);
        old.close().await;
        drop(old);
        let new = lab.start(1).await;
        let kept = new.reconcile_standalone(vec![mynet.clone()], vec![web.clone()]);
        kept.await.unwrap();
        assert_eq!(new.ensure_sandbox(&web).await.unwrap(), first);
        new.reconcile(vec![task.clone()]).await.unwrap();
        assert_eq!(new.ensure_sandbox(&task).await.unwrap(), made);
        lab.hosts.push(new);
    }
    stop.store(true, Ordering::Relaxed);
    assert!(traffic.join().unwrap() > 3);
    let pings = pings.join().unwrap();
    assert!(pings.contains("400 received"), "{pings}");
    let (_, links) = command(&lab.netns(1), "ip -o link");
    // Loopback, uplink, two bridges, a link to each container.
    assert_eq!(links.lines().count(), 6, "{links}");
    // Leaving the swarm removes tasks and keeps standalone containers.
    lab.hosts[0].teardown().await.unwrap();
    assert!(fetch(&lab.switch(), "192.0.2.1:8090").is_err());
    assert_eq!(fetch(&lab.switch(), "192.0.2.1:8080").unwrap(), "web");
    assert!(!resolve(&first.netns, "web").unwrap().0.is_empty());
    remove_all(&lab.hosts[0], &["web"], &["idmynet"]).await;
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_bridge_is_restored_with_its_containers() {
    let lab = Lab::new(1).await;
    let host = &lab.hosts[0];
    let mut named = bridge("mynet");
    named
        .options
        .insert(option::LINK.to_owned(), "mybr".to_owned());
    let named = host.ensure_bridge(&named).await.unwrap();
    let web = SandboxSpec {
        host_ports: vec![port(8080, 80)],
        ..container("web", vec![on("idmynet")])
    };
    let web = host.ensure_sandbox(&web).await.unwrap();
    serve(&web.netns, 80, "web");
    let works = || fetch(&lab.switch(), "192.0.2.1:8080").is_ok_and(|text| text == "web");
    assert!(works());
    for harm in [
        "ip link del mybr",
        "ip link set mybr down",
        "nft flush ruleset",
    ] {
        let (done, text) = command(&lab.netns(1), harm);
        assert!(done, "{text}");
        eventually(harm, works);
    }
    for subnet in ["172.18.0.0/24", "172.0.0.0/8"] {
        let other = BridgeNetwork {
            pool: Some(IpamPool {
                subnet: subnet.to_owned(),
                ..Default::default()
            }),
            ..bridge("other")
        };
        let refused = host.ensure_bridge(&other).await;
        assert!(
            matches!(refused, Err(NetworkError::PoolOverlaps)),
            "{refused:?}"
        );
    }
    assert_eq!(host.ensure_bridge(&named).await.unwrap(), named);
    run(&format!(
        "ip -n {}h1 link add docker0 type bridge",
        lab.name
    ));
    let mut theirs = bridge("theirs");
    theirs
        .options
        .insert(option::LINK.to_owned(), "docker0".to_owned());
    let refused = host.ensure_bridge(&theirs).await.unwrap_err().to_string();
    assert!(refused.contains("another program"), "{refused}");
    run(&format!("ip -n {}h1 link del docker0", lab.name));
    let host_addr: IpAddr = [172, 18, 0, 1].into();
    assert_eq!(web.host_addr, Some(host_addr));
    remove_all(host, &["web"], &["idmynet"]).await;
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_is_on_overlays_and_bridges_at_once() {
    let lab = Lab::new(2).await;
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    for (n, host) in [(11, 1), (12, 2)] {
        add_task(&mut view, n, host);
    }
    lab.set_network(&view).await;
    let task = lab.hosts[1].ensure_sandbox(&spec(&[&view], 12)).await;
    serve(&task.unwrap().netns, 80, "task");
    serve(&lab.switch(), 7000, "outside");
    let host = &lab.hosts[0];
    host.ensure_bridge(&bridge("mynet")).await.unwrap();
    let near = container("near", vec![on("idmynet")]);
    let near = host.ensure_sandbox(&near).await.unwrap();
    serve(&near.netns, 80, "near");
    let overlay = SandboxAttachment::new(view.network.id.as_str().into(), "10.77.0.11/24");
    let on_both = |attachments| SandboxSpec {
        host_ports: vec![port(8080, 80)],
        ..container("web", attachments)
    };
    let alone = on_both(vec![overlay.clone()]);
    let both = on_both(vec![overlay, on("idmynet")]);
    let first = host.ensure_sandbox(&alone).await.unwrap();
    serve(&first.netns, 80, "web");
    // Egress uses the gateway bridge only while the container has no other bridge.
    for (wanted, by_gateway) in [(&both, false), (&alone, true), (&both, false)] {
        let made = host.ensure_sandbox(wanted).await.unwrap();
        assert_eq!(made.gateway_addr.is_some(), by_gateway);
        assert_eq!(made.endpoints[0], first.endpoints[0]);
        assert_eq!(made.endpoints[0].link, "eth0");
        assert_eq!(fetch(&made.netns, "10.77.0.12:80").unwrap(), "task");
        assert_eq!(fetch(&made.netns, "192.0.2.254:7000").unwrap(), "outside");
        assert_eq!(fetch(&lab.switch(), "192.0.2.1:8080").unwrap(), "web");
        assert_eq!(
            resolve(&made.netns, "web").unwrap().0,
            addrs(&["10.77.0.200"])
        );
        assert_eq!(fetch(&made.netns, &at(&near, 0, 80)).is_ok(), !by_gateway);
    }
    remove_all(host, &["web", "near"], &["idmynet"]).await;
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bridges_work_behind_a_firewall_with_and_without_br_netfilter() {
    let lab = Lab::new(1).await;
    let (host, netns) = (&lab.hosts[0], lab.netns(1));
    assert!(command(&netns, "iptables -P FORWARD DROP").0);
    for name in ["one", "two"] {
        host.ensure_bridge(&bridge(name)).await.unwrap();
    }
    let web = SandboxSpec {
        host_ports: vec![port(8080, 80)],
        ..container("web", vec![on("idone")])
    };
    let web = host.ensure_sandbox(&web).await.unwrap();
    let near = container("near", vec![on("idone")]);
    let near = host.ensure_sandbox(&near).await.unwrap();
    let far = container("far", vec![on("idtwo")]);
    let far = host.ensure_sandbox(&far).await.unwrap();
    serve(&web.netns, 80, "web");
    serve(&lab.switch(), 7000, "outside");
    let to_web = at(&web, 0, 80);
    for filtered in ["1", "0"] {
        within(&netns, || {
            let setting = "/proc/sys/net/bridge/bridge-nf-call-iptables";
            std::fs::write(setting, filtered).unwrap();
        });
        // That sysctl causes no netlink notification, so trigger one.
        assert!(command(&netns, "ip link set lo down; ip link set lo up").0);
        eventually(filtered, || {
            fetch(&near.netns, &to_web).is_ok()
                && [&web, &near, &far].iter().all(|from| {
                    fetch(&from.netns, "192.0.2.1:8080").is_ok()
                        && fetch(&from.netns, "192.0.2.254:7000").is_ok()
                })
                && fetch(&lab.switch(), "192.0.2.1:8080").is_ok()
                && fetch(&netns, "127.0.0.1:8080").is_ok()
        });
        assert!(fetch(&far.netns, &to_web).is_err());
    }
    remove_all(host, &["web", "near", "far"], &["idone", "idtwo"]).await;
    let left = command(&netns, "iptables -S FORWARD").1;
    assert_eq!(left.trim(), "-P FORWARD DROP");
    let emptied = "iptables -P FORWARD ACCEPT; nft flush ruleset";
    assert!(command(&netns, emptied).0);
    lab.end().await;
}
