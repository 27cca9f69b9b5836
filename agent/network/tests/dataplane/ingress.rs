//! Ports that are published on every node.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use swarm_network::{Dataplane, NetworkView, Sandbox, SandboxAttachment, SandboxSpec};
use swarm_proto::network::{INGRESS_IPV6, embed};
use swarm_proto::v1::{EndpointEntry, PortConfig, PortProtocol, ServiceEntry};
use swarm_sys::owner::Owner;

use super::lab::*;

/// Returns an ingress network with `nodes` nodes, where "web" publishes TCP and UDP port 8080.
pub fn ingress(nodes: u8) -> NetworkView {
    let mut view = network("i", "10.255.0.0/16", 5900, false);
    view.network.spec.as_mut().unwrap().ingress = true;
    for node in 1..=nodes {
        let id = format!("node{node}");
        let row = EndpointEntry {
            network_id: view.network.id.clone(),
            task_id: id.clone(),
            node_id: id.clone(),
            addr: format!("10.255.0.{}/16", 100 + node),
            vtep: format!("192.0.2.{node}"),
            vni: 5900,
            ..Default::default()
        };
        view.endpoints.insert(id.into(), Arc::new(row));
    }
    publish(&mut view, &[("", 8080)]);
    view
}

pub fn publish(view: &mut NetworkView, ports: &[(&str, u32)]) {
    let both = [PortProtocol::Tcp, PortProtocol::Udp];
    let ports = ports.iter().flat_map(|(address, published_port)| {
        both.map(|protocol| PortConfig {
            protocol: protocol.into(),
            published_port: *published_port,
            target_port: 80,
            address: (*address).to_owned(),
            ..Default::default()
        })
    });
    let service = ServiceEntry {
        network_id: view.network.id.clone(),
        service_id: "web".into(),
        name: "web".into(),
        ports: ports.collect(),
        ..Default::default()
    };
    let ports = service.ports.clone();
    view.services.insert("web".into(), Arc::new(service));
    let tasks: Vec<_> = view.endpoints.keys().cloned().collect();
    for task in tasks {
        let row = Arc::make_mut(view.endpoints.get_mut(&task).unwrap());
        if row.service_id == "web" {
            row.ports.clone_from(&ports);
        }
    }
}

/// Adds the published task `n` on `host`, and returns its sandbox spec.
pub fn add_published(view: &mut NetworkView, n: u8, host: u8) -> SandboxSpec {
    let web = view.services["web"].clone();
    add_task(view, n, host);
    let ports = web.ports.clone();
    view.services.insert("web".into(), web);
    edit(view, n, |row| {
        row.ports = ports;
        row.node_id = format!("node{host}");
        row.addr = format!("10.255.1.{n}/16");
    });
    SandboxSpec {
        ingress: Some(SandboxAttachment::new(
            view.network.id.as_str().into(),
            format!("10.255.1.{n}/16"),
        )),
        ..spec(&[], n)
    }
}

/// Starts TCP and UDP servers that reply with `name` and the client's address and port.
pub fn answer(sandbox: &Sandbox, name: &'static str) {
    let (tcp, udp) = within(&sandbox.netns, || {
        let any = (Ipv4Addr::UNSPECIFIED, 80);
        (
            TcpListener::bind(any).unwrap(),
            UdpSocket::bind(any).unwrap(),
        )
    });
    std::thread::spawn(move || {
        while let Ok((mut stream, from)) = tcp.accept() {
            let _ = stream.write_all(format!("{name} {from}").as_bytes());
        }
    });
    std::thread::spawn(move || {
        let mut buffer = [0; 9];
        while let Ok((_, from)) = udp.recv_from(&mut buffer) {
            let _ = udp.send_to(format!("{name} {from}").as_bytes(), from);
        }
    });
}

/// Sends a request, and returns the server's name and the client address that it saw.
pub fn request(from: &Path, to: &str, udp: bool) -> std::io::Result<(String, String)> {
    let response = if udp {
        within(from, || {
            // A random port can repeat, and then continues the flow of an earlier request.
            static PORT: AtomicU16 = AtomicU16::new(20_000);
            let any = if to.starts_with('[') { "::" } else { "0.0.0.0" };
            let socket = UdpSocket::bind((any, PORT.fetch_add(1, Ordering::Relaxed)))?;
            socket.set_read_timeout(Some(Duration::from_secs(3)))?;
            socket.connect(to)?;
            socket.send(b"?")?;
            let mut buffer = [0; 100];
            let length = socket.recv(&mut buffer)?;
            std::io::Result::Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
        })?
    } else {
        fetch(from, to)?
    };
    let (name, seen) = response.split_once(' ').unwrap_or_default();
    let seen = seen.split(':').next().unwrap_or_default();
    Ok((name.to_owned(), seen.to_owned()))
}

async fn make(lab: &Lab, host: usize, spec: &SandboxSpec) -> Sandbox {
    lab.hosts[host - 1].ensure_sandbox(spec).await.unwrap()
}

/// Starts `nodes` nodes, and a task with published ports on the node `host`.
async fn one_published_task(nodes: u8, host: u8) -> (Lab, Sandbox) {
    let lab = Lab::new(nodes.into()).await;
    let mut view = ingress(nodes);
    let spec = add_published(&mut view, 11, host);
    lab.set_network(&view).await;
    let task = make(&lab, host.into(), &spec).await;
    (lab, task)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_forwards_a_published_port_and_keeps_the_client_address() {
    let lab = Lab::new(3).await;
    let mut view = ingress(3);
    let specs = [
        add_published(&mut view, 11, 2),
        add_published(&mut view, 12, 3),
    ];
    lab.set_network(&view).await;
    answer(&make(&lab, 2, &specs[0]).await, "one");
    answer(&make(&lab, 3, &specs[1]).await, "two");
    for udp in [false, true] {
        let mut counts = BTreeMap::new();
        for node in 1..=3 {
            let node = format!("192.0.2.{node}:8080");
            for _ in 0..10 {
                let (name, seen) = request(&lab.switch(), &node, udp).expect(&node);
                assert_eq!(seen, "192.0.2.254", "{node} {udp}");
                *counts.entry(name).or_insert(0) += 1;
            }
            // From another node, and from the node itself.
            for caller in 1..=3 {
                let (_, seen) = request(&lab.netns(caller), &node, udp).expect(&node);
                assert_eq!(seen, format!("192.0.2.{caller}"), "{node} {udp}");
            }
        }
        assert_eq!(counts.len(), 2);
        assert!(counts.values().all(|count| *count == 15), "{counts:?}");
        request(&lab.netns(1), "127.0.0.1:8080", udp).unwrap();
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_response_reaches_a_client_behind_a_narrow_link() {
    let lab = Lab::new(2).await;
    let mut view = ingress(2);
    view.network.spec.as_mut().unwrap().ipv6 = true;
    let spec = add_published(&mut view, 11, 2);
    edit(&mut view, 11, |row| {
        row.addr6 = embed(INGRESS_IPV6, [10, 255, 1, 11].into()).to_string();
    });
    assert!(command(&lab.switch(), "ip addr add fd99::fe/64 dev sw nodad").0);
    for node in [1, 2] {
        let add = format!("ip addr add fd99::{node}/64 dev up0 nodad");
        assert!(command(&lab.netns(node), &add).0);
    }
    lab.set_network(&view).await;
    let task = make(&lab, 2, &spec).await;
    serve_at(
        &task.netns,
        "[::]:80".parse().unwrap(),
        "x".repeat(30_000).leak(),
    );
    // The task remembers the path MTU, so each link is narrower than the one before.
    for (node, mtu, default_route) in [
        (1, 1400, "add"),
        (2, 1360, "add"),
        (1, 1320, "del"),
        (2, 1280, "del"),
    ] {
        for (client, published) in [
            ("192.0.2.254", format!("192.0.2.{node}:8080")),
            ("fd99::fe", format!("[fd99::{node}]:8080")),
        ] {
            // IPv6 forwarding may ignore a route's MTU, but not the interface's.
            let narrow = format!(
                "ip route {default_route} default via {client} &&
                 sysctl -w net.ipv6.conf.up0.mtu={mtu} &&
                 ip route replace {client} dev up0 mtu {mtu}"
            );
            assert!(command(&lab.netns(node), &narrow).0);
            let copied = format!("ip route show table all | grep '^{client} .*table .*mtu {mtu}'");
            eventually("replies take the narrow route", || {
                command(&lab.netns(node), &copied).0
            });
            let page = fetch(&lab.switch(), &published);
            assert_eq!(page.expect(&narrow).len(), 30_000);
        }
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_client_port_can_connect_through_all_nodes_at_once() {
    let (lab, task) = one_published_task(3, 3).await;
    let listener = within(&task.netns, || TcpListener::bind("0.0.0.0:80").unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                let (mut stream, mut byte) = (stream, [0]);
                while stream.read_exact(&mut byte).is_ok() && stream.write_all(&byte).is_ok() {}
            });
        }
    });
    let mut streams: Vec<TcpStream> = (1..=3)
        .map(|node| {
            within(&lab.switch(), || {
                let from = SocketAddr::from(([192, 0, 2, 254], 40_000));
                let to = SocketAddr::from(([192, 0, 2, node], 8080));
                connect_from(from, to)
            })
        })
        .collect();
    for round in 0..20 {
        for (node, stream) in (1u8..).zip(&mut streams) {
            let mut byte = [node * 20 + round];
            stream.write_all(&byte).unwrap();
            stream.read_exact(&mut byte).unwrap();
            assert_eq!(byte, [node * 20 + round]);
        }
    }
    lab.end().await;
}

fn connect_from(from: SocketAddr, to: SocketAddr) -> TcpStream {
    use std::os::fd::{FromRawFd as _, IntoRawFd as _};

    use nix::sys::socket::{
        AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, setsockopt, socket,
        sockopt,
    };
    let made = socket(
        AddressFamily::Inet,
        SockType::Stream,
        SockFlag::empty(),
        None,
    )
    .unwrap();
    setsockopt(&made, sockopt::ReuseAddr, &true).unwrap();
    let made = made.into_raw_fd();
    bind(made, &SockaddrStorage::from(from)).unwrap();
    connect(made, &SockaddrStorage::from(to)).unwrap();
    // SAFETY: `into_raw_fd` released the descriptor, so it has no other owner.
    let stream = unsafe { TcpStream::from_raw_fd(made) };
    stream
        .set_read_timeout(Some(Duration::from_secs(3)))
        .unwrap();
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_reaches_its_own_published_port_through_any_node() {
    let (lab, task) = one_published_task(2, 1).await;
    answer(&task, "one");
    for udp in [false, true] {
        for node in ["192.0.2.1:8080", "192.0.2.2:8080"] {
            assert_eq!(request(&task.netns, node, udp).expect(node).0, "one");
        }
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ingress_exposes_only_published_ports_and_tasks_cannot_open_connections() {
    let lab = Lab::new(2).await;
    let mut view = ingress(2);
    let specs = [
        add_published(&mut view, 11, 1),
        add_published(&mut view, 12, 2),
    ];
    lab.set_network(&view).await;
    let one = make(&lab, 1, &specs[0]).await;
    let two = make(&lab, 2, &specs[1]).await;
    serve(&one.netns, 81, "secret");
    serve(&lab.netns(2), 82, "of the host");
    assert!(fetch(&lab.netns(2), "10.255.1.11:81").is_err());
    assert!(fetch(&two.netns, "10.255.1.11:81").is_err());
    // Adding a route does not let a task reach the host.
    let script = "ip route add 10.255.0.0/16 dev swarm_ingress";
    assert!(command(&one.netns, script).0);
    assert!(fetch(&one.netns, "10.255.0.102:82").is_err());
    // Nor can a client bypass the published port, which may be limited to one host address.
    serve(&one.netns, 80, "published");
    serve(&two.netns, 80, "published");
    assert!(fetch(&lab.switch(), "192.0.2.2:8080").is_ok());
    assert!(command(&lab.switch(), "ip route add 10.255.0.0/16 via 192.0.2.2").0);
    assert!(fetch(&lab.switch(), "10.255.1.12:80").is_err());
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_cannot_hijack_the_ingress_address_of_another() {
    let lab = Lab::new(2).await;
    let mut view = ingress(2);
    let specs = [
        add_published(&mut view, 11, 1),
        add_published(&mut view, 12, 2),
    ];
    // Task 11 is attached but gets no requests.
    edit(&mut view, 11, |row| row.ready = false);
    lab.set_network(&view).await;
    let thief = make(&lab, 1, &specs[0]).await;
    answer(&thief, "thief");
    answer(&make(&lab, 2, &specs[1]).await, "right");
    let take = "ip address add 10.255.1.12/32 dev swarm_ingress";
    assert!(command(&thief.netns, take).0);
    let known = command(&lab.netns(1), "ip neighbour show 10.255.1.12");
    assert!(known.1.contains("PERMANENT"), "{known:?}");
    for _ in 0..5 {
        let (name, _) = request(&lab.switch(), "192.0.2.1:8080", false).unwrap();
        assert_eq!(name, "right");
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_ingress_routes_and_interfaces_are_restored() {
    let lab = Lab::new(2).await;
    let mut view = ingress(2);
    let spec = add_published(&mut view, 11, 2);
    lab.set_network(&view).await;
    answer(&make(&lab, 2, &spec).await, "one");
    for (remove, is_there) in [
        (
            "ip rule del pref 100 && ip rule del pref 101",
            "ip rule | grep ^100: && ip rule | grep ^101:",
        ),
        ("ip rule del pref 32768", "ip rule | grep ^32768:"),
        (
            "ip route flush table 101",
            "ip route show table 101 | grep swarm_ingress",
        ),
        (
            "ip link set swarm_ingress down",
            "ip route show table 101 | grep swarm_ingress",
        ),
        ("ip link del swarm_ingress", "ip link show swarm_ingress up"),
    ] {
        let netns = lab.netns(1);
        assert!(command(&netns, is_there).0, "{is_there}");
        assert!(command(&netns, remove).0, "{remove}");
        eventually(remove, || command(&netns, is_there).0);
        eventually(remove, || {
            request(&lab.switch(), "192.0.2.1:8080", false).is_ok()
        });
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ports_follow_the_table_and_connections_stay() {
    let lab = Lab::new(2).await;
    let mut view = ingress(2);
    let specs = [
        add_published(&mut view, 11, 2),
        add_published(&mut view, 12, 2),
    ];
    lab.set_network(&view).await;
    for (spec, name) in specs.iter().zip(["one", "two"]) {
        answer(&make(&lab, 2, spec).await, name);
    }
    edit(&mut view, 11, |row| row.draining = true);
    lab.set_network(&view).await;
    for udp in [false, true] {
        for _ in 0..6 {
            assert_eq!(
                request(&lab.switch(), "192.0.2.1:8080", udp).unwrap().0,
                "two"
            );
        }
    }
    edit(&mut view, 12, |row| row.ready = false);
    lab.set_network(&view).await;
    let refused = request(&lab.switch(), "192.0.2.1:8080", false).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    edit(&mut view, 12, |row| row.ready = true);
    publish(&mut view, &[("127.0.0.1", 9090)]);
    lab.set_network(&view).await;
    assert!(request(&lab.switch(), "192.0.2.1:8080", false).is_err());
    assert!(request(&lab.switch(), "192.0.2.1:9090", false).is_err());
    assert_eq!(
        request(&lab.netns(1), "127.0.0.1:9090", false).unwrap().0,
        "two"
    );
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_in_use_by_a_host_process_is_left_alone_and_reported() {
    let lab = Lab::new(2).await;
    serve(&lab.netns(1), 8080, "mine");
    let mut view = ingress(2);
    let spec = add_published(&mut view, 11, 2);
    lab.set_network(&view).await;
    answer(&make(&lab, 2, &spec).await, "one");
    assert_eq!(fetch(&lab.switch(), "192.0.2.1:8080").unwrap(), "mine");
    assert_eq!(
        request(&lab.switch(), "192.0.2.2:8080", false).unwrap().0,
        "one"
    );
    let mut problems = lab.hosts[0].problems();
    let reported = problems.wait_for(|all| {
        let mut all = all.iter();
        all.any(|one| one.starts_with("port 8080/tcp of service web is not open on this node"))
    });
    tokio::time::timeout(Duration::from_secs(10), reported)
        .await
        .unwrap()
        .unwrap();
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_the_agent_interrupts_no_published_port() {
    let mut lab = Lab::new(2).await;
    let mut view = ingress(2);
    let spec = add_published(&mut view, 11, 2);
    lab.set_network(&view).await;
    answer(&make(&lab, 2, &spec).await, "one");
    let request_both = |lab: &Lab| {
        for node in 1..=2 {
            let node = format!("192.0.2.{node}:8080");
            assert_eq!(request(&lab.switch(), &node, false).expect(&node).0, "one");
        }
    };
    request_both(&lab);
    for host in [1, 2] {
        let old = lab.hosts.remove(host - 1);
        old.close().await;
        drop(old);
        request_both(&lab);
        let new = lab.start(host).await;
        let own = SandboxSpec {
            owner: Owner::Node,
            ingress: Some(SandboxAttachment::new(
                view.network.id.as_str().into(),
                format!("10.255.0.{}/16", 100 + host),
            )),
            ..super::lab::spec(&[], 99)
        };
        let tasks = (host == 2).then(|| spec.clone());
        new.reconcile(tasks.into_iter().chain([own]).collect())
            .await
            .unwrap();
        lab.hosts.insert(host - 1, new);
        request_both(&lab);
        lab.hosts[host - 1].set_network(view.clone()).await.unwrap();
        request_both(&lab);
    }
    lab.end().await;
}
