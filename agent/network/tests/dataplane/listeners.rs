//! Published ports of programs that listen on a single address.

use std::io::{ErrorKind, Write};
use std::net::{TcpListener, UdpSocket};
use std::path::Path;
use std::time::Duration;

use swarm_network::{Dataplane, Sandbox, SandboxSpec};
use swarm_proto::v1::{PortConfig, PortProtocol};

use super::ingress::{add_published, ingress, request};
use super::lab::*;

/// Starts a task on host 2 with the addresses 10.77.0.11, 10.78.0.11 and fd77::11. Its port 80 is
/// published as 8080 on the ingress network, and as 9090 on its host.
async fn published_task(internal: bool) -> (Lab, Sandbox) {
    let lab = Lab::new(2).await;
    let mut views = [
        network("a", "10.77.0.0/24", 5000, internal),
        network("b", "10.78.0.0/24", 5001, internal),
        network("c", "fd77::/64", 5002, internal),
    ];
    for view in &mut views {
        add_task(view, 11, 2);
        lab.set_network(view).await;
    }
    let mut mesh = ingress(2);
    let ingress = add_published(&mut mesh, 11, 2).ingress;
    edit(&mut mesh, 11, |row| {
        row.addr6 = "fd73:7761:726d:1::aff:10b/96".into()
    });
    for (netns, link, last) in [
        (lab.switch(), "sw", 254),
        (lab.netns(1), "up0", 1),
        (lab.netns(2), "up0", 2),
    ] {
        assert!(
            command(
                &netns,
                &format!("ip addr add 2001:db8::{last}/64 dev {link} nodad")
            )
            .0
        );
    }
    lab.set_network(&mesh).await;
    let udp = PortConfig {
        protocol: PortProtocol::Udp.into(),
        ..port(9090, 80)
    };
    let wanted = SandboxSpec {
        ingress,
        host_ports: if internal {
            vec![]
        } else {
            vec![port(9090, 80), udp]
        },
        ..spec(&views.each_ref(), 11)
    };
    let task = lab.hosts[1].ensure_sandbox(&wanted).await.unwrap();
    (lab, task)
}

/// Binds a TCP and a UDP socket. Retries, because a process that another test forks keeps the
/// previous sockets open until it calls `exec`.
fn listen(netns: &Path, at: &str) -> (TcpListener, UdpSocket) {
    let mut sockets = None;
    eventually(at, || {
        sockets = within(netns, || {
            TcpListener::bind(at).ok().zip(UdpSocket::bind(at).ok())
        });
        sockets.is_some()
    });
    sockets.unwrap()
}

/// Listens on `at` for one TCP and one UDP request, and asserts that both arrive through `port`.
fn assert_reached(lab: &Lab, netns: &Path, at: &str, port: &str) {
    let (tcp, udp) = listen(netns, at);
    let server = std::thread::spawn(move || {
        tcp.accept().unwrap().0.write_all(b"hello client").unwrap();
        let (_, from) = udp.recv_from(&mut [0; 9]).unwrap();
        udp.send_to(b"hello client", from).unwrap();
    });
    for udp in [false, true] {
        let response = request(&lab.switch(), port, udp).map(|(text, _)| text);
        let response = response.map_err(|error| error.kind());
        assert_eq!(
            response.as_deref(),
            Ok("hello"),
            "{at} through {port}, UDP: {udp}"
        );
    }
    server.join().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_published_port_reaches_a_listener_on_any_address_but_loopback() {
    let (lab, task) = published_task(false).await;
    for port in ["192.0.2.1:8080", "192.0.2.2:8080", "192.0.2.2:9090"] {
        for at in ["10.77.0.11:80", "0.0.0.0:80", "10.78.0.11:80"] {
            assert_reached(&lab, &task.netns, at, port);
        }
    }
    for port in ["[2001:db8::1]:8080", "[2001:db8::2]:9090"] {
        for at in ["[::]:80", "[fd77::11]:80"] {
            assert_reached(&lab, &task.netns, at, port);
        }
    }
    let _private = listen(&task.netns, "127.0.0.1:80");
    for port in ["192.0.2.1:8080", "192.0.2.2:9090"] {
        for udp in [false, true] {
            let error = request(&lab.switch(), port, udp).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{port} {udp}");
        }
    }
    // Another port of the task stays closed on its gateway address.
    serve_at(&task.netns, "10.77.0.11:81".parse().unwrap(), "secret");
    fetch(&lab.netns(2), &format!("{}:81", task.gateway_addr.unwrap())).unwrap_err();
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_connection_of_an_earlier_listener_is_not_taken_for_a_listener() {
    let (lab, task) = published_task(false).await;
    // The client has one source port, and each server leaves a socket in TIME_WAIT for it.
    let range = "/proc/sys/net/ipv4/ip_local_port_range";
    within(&lab.switch(), || std::fs::write(range, "40000 40000")).unwrap();
    for (at, port) in [
        ("0.0.0.0:80", "192.0.2.1:8080"),
        ("10.77.0.11:80", "192.0.2.2:8080"),
        ("10.78.0.11:80", "192.0.2.2:9090"),
    ] {
        assert_reached(&lab, &task.netns, at, port);
    }
    assert!(command(&task.netns, "nft list ruleset").0);
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_on_an_internal_network_is_reached_through_ingress() {
    let (lab, task) = published_task(true).await;
    for at in ["10.78.0.11:80", "0.0.0.0:80"] {
        assert_reached(&lab, &task.netns, at, "192.0.2.1:8080");
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_udp_flow_that_began_before_the_program_listened_reaches_it() {
    for port in ["192.0.2.1:8080", "192.0.2.2:9090"] {
        let (lab, task) = published_task(false).await;
        let client = within(&lab.switch(), || UdpSocket::bind("0.0.0.0:0").unwrap());
        let limit = Some(Duration::from_secs(3));
        client.set_read_timeout(limit).unwrap();
        client.connect(port).unwrap();
        client.send(b"?").unwrap();
        let refused = client.recv(&mut [0]).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        let server = within(&task.netns, || UdpSocket::bind("10.77.0.11:80").unwrap());
        server.set_read_timeout(limit).unwrap();
        client.send(b"?").unwrap();
        server.recv(&mut [0]).expect(port);
        lab.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rules_for_published_ports_are_restored() {
    let (lab, task) = published_task(false).await;
    for table in ["swarm-listeners", "swarm-ingress"] {
        assert!(command(&task.netns, &format!("nft delete table ip {table}")).0);
        lab.hosts[1].check(Vec::new()).await.unwrap();
        assert_reached(&lab, &task.netns, "10.77.0.11:80", "192.0.2.1:8080");
    }
    lab.end().await;
}
