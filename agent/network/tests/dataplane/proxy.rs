//! Published ports for IPv6 clients of containers that have only IPv4.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::net::{Shutdown, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketType,
};
use swarm_network::host::ports::Taken;
use swarm_network::{Dataplane, NetworkError, NetworkView, Sandbox, SandboxSpec};
use swarm_proto::v1::{PortConfig, PortProtocol};

use super::ingress::{add_published, ingress, publish};
use super::lab::*;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns hosts with the addresses fd99::n and fd99::1:n. The switch has fd99::fe.
async fn dual_stack_lab(hosts: usize) -> Lab {
    let lab = Lab::new(hosts).await;
    assert!(command(&lab.switch(), "ip addr add fd99::fe/64 dev sw nodad").0);
    for n in 1..=hosts {
        for addr in [format!("fd99::{n}"), format!("fd99::1:{n}")] {
            assert!(
                command(
                    &lab.netns(n),
                    &format!("ip addr add {addr}/64 dev up0 nodad")
                )
                .0
            );
        }
    }
    lab
}

/// Starts TCP and UDP echo servers on port 80.
fn echo(sandbox: &Sandbox) {
    let (tcp, udp) = within(&sandbox.netns, || {
        (
            TcpListener::bind("0.0.0.0:80").unwrap(),
            UdpSocket::bind("0.0.0.0:80").unwrap(),
        )
    });
    std::thread::spawn(move || {
        for stream in tcp.incoming().flatten() {
            std::thread::spawn(move || io::copy(&mut &stream, &mut &stream));
        }
    });
    std::thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok((length, from)) = udp.recv_from(&mut buffer) {
            let _ = udp.send_to(&buffer[..length], from);
        }
    });
}

fn connect(from: &Path, to: &str) -> io::Result<TcpStream> {
    let stream = within(from, || {
        TcpStream::connect_timeout(&to.parse().unwrap(), TIMEOUT)
    })?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Sends data and closes the sending side, and expects the data back with a clean close.
fn finish(mut stream: TcpStream) -> io::Result<()> {
    let sent = vec![7; 50_000];
    stream.write_all(&sent)?;
    stream.shutdown(Shutdown::Write)?;
    let mut received = Vec::new();
    stream.read_to_end(&mut received)?;
    assert!(received == sent, "received {} bytes", received.len());
    Ok(())
}

/// Exchanges a datagram on a connected socket, which accepts replies only from `to`.
fn exchange(from: &Path, to: &str, length: usize) -> io::Result<()> {
    let any = if to.starts_with('[') {
        "[::]:0"
    } else {
        "0.0.0.0:0"
    };
    let socket = within(from, || UdpSocket::bind(any))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect(to)?;
    socket.send(&vec![7; length])?;
    assert_eq!(socket.recv(&mut vec![0; 1 << 16])?, length);
    Ok(())
}

#[track_caller]
fn assert_open(from: &Path, to: &str) {
    connect(from, to).and_then(finish).expect(to);
    for length in [0, 30_000] {
        exchange(from, to, length).expect(to);
    }
}

#[track_caller]
fn assert_closed(from: &Path, to: &str) {
    assert_eq!(
        connect(from, to).unwrap_err().kind(),
        ErrorKind::ConnectionRefused,
        "{to}"
    );
    assert!(exchange(from, to, 1).is_err(), "{to}");
}

/// Returns task 11 with TCP and UDP host ports, each given as (address, number, dual-stack).
fn with_host_ports(ports: &[(&str, u32, bool)]) -> SandboxSpec {
    let host_ports = ports.iter().flat_map(|(address, number, dual_stack)| {
        [PortProtocol::Tcp, PortProtocol::Udp].map(|protocol| PortConfig {
            protocol: protocol.into(),
            address: (*address).to_owned(),
            dual_stack: *dual_stack,
            ..port(*number, 80)
        })
    });
    SandboxSpec {
        host_ports: host_ports.collect(),
        ..spec(&[], 11)
    }
}

fn set_dual_stack(view: &mut NetworkView, dual_stack: bool) {
    for port in &mut Arc::make_mut(view.services.get_mut("web").unwrap()).ports {
        port.dual_stack = dual_stack;
    }
}

/// Returns the PID of a host's proxy, if it is running.
fn proxy(lab: &Lab, host: usize) -> Option<Pid> {
    helper(&lab.run_dir(host).join("proxy.sock")).map(Pid::from_raw)
}

#[tokio::test(flavor = "multi_thread")]
async fn host_ports_are_open_in_the_families_that_they_ask_for() {
    let lab = dual_stack_lab(1).await;
    let (host, outside) = (lab.netns(1), lab.switch());
    let task = with_host_ports(&[
        ("", 8080, true),
        ("", 8081, false),
        ("0.0.0.0", 8082, false),
        ("::", 8083, false),
        ("::1", 8084, false),
        ("fd99::1", 8085, false),
        ("0.0.0.0", 8086, false),
        ("::", 8086, false),
        ("::1", 0, false),
    ]);
    let sandbox = lab.hosts[0].ensure_sandbox(&task).await.unwrap();
    echo(&sandbox);
    assert!(sandbox.host_ports[0].dual_stack && !sandbox.host_ports[2].dual_stack);
    for to in [
        "[fd99::1]:8080",
        "[fd99::1:1]:8080",
        "192.0.2.1:8080",
        "192.0.2.1:8082",
        "[fd99::1]:8083",
        "[fd99::1]:8085",
        "[fd99::1]:8086",
        "192.0.2.1:8086",
    ] {
        assert_open(&outside, to);
    }
    assert_open(&host, "[::1]:8080");
    assert_open(&host, "[::1]:8084");
    let dynamic = format!("[::1]:{}", sandbox.host_ports[16].published_port);
    connect(&host, &dynamic).and_then(finish).unwrap();
    for to in [
        "[fd99::1]:8081",
        "[fd99::1]:8082",
        "192.0.2.1:8083",
        "[fd99::1]:8084",
        "192.0.2.1:8084",
        "[fd99::1:1]:8085",
    ] {
        assert_closed(&outside, to);
    }
    let taken = within(&host, || Taken::default().look()).unwrap();
    assert_eq!(taken.ports(), []);

    lab.hosts[0].remove_sandbox(&task.owner).await.unwrap();
    within(&host, || TcpListener::bind("[::]:8080").unwrap());
    within(&host, || UdpSocket::bind("[::]:8080").unwrap());
    eventually("the proxy exits", || proxy(&lab, 1).is_none());
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ingress_port_opts_in_and_out_and_resets_clients_without_a_backend() {
    let lab = dual_stack_lab(2).await;
    let outside = lab.switch();
    let mut view = ingress(2);
    set_dual_stack(&mut view, true);
    lab.set_network(&view).await;
    let refused = connect(&outside, "[fd99::1]:8080").and_then(|mut stream| stream.read(&mut [0]));
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::ConnectionReset);

    let task = add_published(&mut view, 11, 2);
    lab.set_network(&view).await;
    echo(&lab.hosts[1].ensure_sandbox(&task).await.unwrap());
    assert_open(&outside, "[fd99::1]:8080");
    assert_open(&outside, "[fd99::1:2]:8080");

    set_dual_stack(&mut view, false);
    lab.set_network(&view).await;
    assert_closed(&outside, "[fd99::1]:8080");
    assert_open(&outside, "192.0.2.1:8080");
    eventually("the proxy exits", || proxy(&lab, 1).is_none());

    publish(
        &mut view,
        &[("0.0.0.0", 8081), ("::", 8082), ("fd99::1", 8083)],
    );
    lab.set_network(&view).await;
    for to in ["192.0.2.1:8081", "[fd99::1]:8082", "[fd99::1]:8083"] {
        assert_open(&outside, to);
    }
    for to in [
        "[fd99::1]:8081",
        "192.0.2.1:8082",
        "[fd99::1:1]:8083",
        "[fd99::2]:8083",
    ] {
        assert_closed(&outside, to);
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_outlive_the_agent_and_a_killed_proxy_is_restarted() {
    let mut lab = dual_stack_lab(1).await;
    let outside = lab.switch();
    let task = with_host_ports(&[("", 8080, true), ("::", 0, false)]);
    let sandbox = lab.hosts[0].ensure_sandbox(&task).await.unwrap();
    echo(&sandbox);
    let dynamic = format!("[fd99::1]:{}", sandbox.host_ports[2].published_port);
    let (open, first) = (
        connect(&outside, "[fd99::1]:8080").unwrap(),
        proxy(&lab, 1).unwrap(),
    );

    lab.hosts.remove(0).close().await;
    assert_open(&outside, "[fd99::1]:8080");
    lab.hosts.push(lab.start(1).await);
    lab.hosts[0].reconcile(vec![task.clone()]).await.unwrap();
    let adopted = lab.hosts[0].ensure_sandbox(&task).await.unwrap();
    assert_eq!(adopted.host_ports, sandbox.host_ports);
    assert_eq!(proxy(&lab, 1), Some(first));
    finish(open).unwrap();

    kill(first, Signal::SIGKILL).unwrap();
    eventually("the proxy is restarted", || {
        proxy(&lab, 1).is_some_and(|now| now != first)
    });
    assert_open(&outside, "[fd99::1]:8080");
    connect(&outside, &dynamic).and_then(finish).unwrap();

    // A task that ended while no agent ran loses its ports.
    lab.hosts.remove(0).close().await;
    lab.hosts.push(lab.start(1).await);
    lab.hosts[0].reconcile(Vec::new()).await.unwrap();
    assert_closed(&outside, "[fd99::1]:8080");
    lab.end().await;
}

/// Puts a relay in front of a proxy's control socket that makes it report version 0, for one
/// connection.
fn pose_as_older_version(socket: &Path) {
    let open = || {
        net::socket_with(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            net::SocketFlags::CLOEXEC,
            None,
        )
        .unwrap()
    };
    let (address, real, listener) = (SocketAddrUnix::new(socket).unwrap(), open(), open());
    net::connect(&real, &address).unwrap();
    std::fs::remove_file(socket).unwrap();
    net::bind(&listener, &address).unwrap();
    net::listen(&listener, 1).unwrap();
    let pass = |from: &OwnedFd, to: &OwnedFd| loop {
        let (mut bytes, mut space) = ([0; 1024], [[MaybeUninit::uninit(); 64]; 2]);
        let [incoming, outgoing] = &mut space;
        let mut incoming = RecvAncillaryBuffer::new(incoming);
        let parts = &mut [IoSliceMut::new(&mut bytes)];
        let received = net::recvmsg(from, parts, &mut incoming, RecvFlags::CMSG_CLOEXEC);
        let Ok(length @ 1..) = received.map(|received| received.bytes) else {
            return net::shutdown(to, net::Shutdown::Both);
        };
        let attached = incoming.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        let attached = attached.as_ref().map(AsFd::as_fd);
        let mut outgoing = SendAncillaryBuffer::new(outgoing);
        outgoing.push(SendAncillaryMessage::ScmRights(attached.as_slice()));
        let message = match &bytes[..length] {
            done if done.starts_with(br#"{"Done""#) => br#"{"Done":{"version":0}}"#,
            other => other,
        };
        net::sendmsg(
            to,
            &[IoSlice::new(message)],
            &mut outgoing,
            SendFlags::NOSIGNAL,
        )?;
    };
    std::thread::spawn(move || {
        let agent = net::accept_with(&listener, net::SocketFlags::CLOEXEC).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| pass(&agent, &real));
            pass(&real, &agent)
        })
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_of_another_version_is_replaced_and_finishes_its_connections() {
    let mut lab = dual_stack_lab(1).await;
    let (outside, task) = (lab.switch(), with_host_ports(&[("", 8080, true)]));
    echo(&lab.hosts[0].ensure_sandbox(&task).await.unwrap());
    let mut open = connect(&outside, "[fd99::1]:8080").unwrap();
    open.write_all(&[1]).unwrap();
    open.read_exact(&mut [0]).unwrap();
    let old = proxy(&lab, 1).unwrap();

    lab.hosts.remove(0).close().await;
    pose_as_older_version(&lab.run_dir(1).join("proxy.sock"));
    lab.hosts.push(lab.start(1).await);
    lab.hosts[0].reconcile(vec![task]).await.unwrap();
    assert_open(&outside, "[fd99::1]:8080");
    finish(open).unwrap();
    eventually("the old proxy exits", || kill(old, None).is_err());
    assert_open(&outside, "[fd99::1]:8080");
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_that_is_taken_on_ipv6_is_published_on_ipv4_and_reported() {
    let lab = dual_stack_lab(1).await;
    let (host, outside) = (&lab.hosts[0], lab.switch());
    let other = within(&lab.netns(1), || TcpListener::bind("[::1]:8080").unwrap());
    let refused = host
        .ensure_sandbox(&with_host_ports(&[("::", 8080, false)]))
        .await;
    assert!(matches!(
        refused,
        Err(NetworkError::PortTaken { port: 8080, .. })
    ));

    echo(
        &host
            .ensure_sandbox(&with_host_ports(&[("", 8080, true)]))
            .await
            .unwrap(),
    );
    assert_open(&outside, "192.0.2.1:8080");
    let problems = host.problems();
    let is_reported = || {
        problems
            .borrow()
            .iter()
            .any(|text| text.contains("8080/tcp is not open to IPv6"))
    };
    eventually("the conflict is reported", is_reported);
    drop(other);
    assert!(command(&lab.netns(1), "ip addr add fd99::2:1/64 dev up0 nodad").0);
    eventually("the conflict ends", || !is_reported());
    assert_open(&outside, "[fd99::1]:8080");
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_without_ipv6_publishes_on_ipv4_only() {
    let lab = Lab::new(1).await;
    let disable =
        "for link in all default; do echo 1 >/proc/sys/net/ipv6/conf/$link/disable_ipv6; done";
    assert!(command(&lab.netns(1), disable).0);
    let task = with_host_ports(&[("", 8080, true)]);
    let sandbox = lab.hosts[0].ensure_sandbox(&task).await.unwrap();
    echo(&sandbox);
    assert_open(&lab.switch(), "192.0.2.1:8080");
    assert!(!sandbox.host_ports[0].dual_stack);
    assert_eq!(proxy(&lab, 1), None);
    assert!(lab.hosts[0].problems().borrow().is_empty());
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ipv6_clients_never_reach_an_ipv4_only_port_with_the_same_number() {
    let lab = dual_stack_lab(1).await;
    let outside = lab.switch();
    let mut view = ingress(1);
    let behind_mesh = add_published(&mut view, 12, 1);
    publish(&mut view, &[("0.0.0.0", 8081), ("::", 8082)]);
    lab.set_network(&view).await;
    let on_host = with_host_ports(&[("::", 8081, false), ("0.0.0.0", 8082, false)]);
    for (task, name) in [(&behind_mesh, "mesh"), (&on_host, "host")] {
        let sandbox = lab.hosts[0].ensure_sandbox(task).await.unwrap();
        serve_at(&sandbox.netns, "0.0.0.0:80".parse().unwrap(), name);
    }
    for (to, expected) in [
        ("192.0.2.1:8081", "mesh"),
        ("[fd99::1]:8081", "host"),
        ("192.0.2.1:8082", "host"),
        ("[fd99::1]:8082", "mesh"),
    ] {
        let mut name = [0; 4];
        connect(&outside, to)
            .unwrap()
            .read_exact(&mut name)
            .unwrap();
        assert_eq!(name, expected.as_bytes(), "{to}");
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ipv6_only_port_is_closed_to_ipv4_neighbours_at_its_relay_address() {
    let mut lab = dual_stack_lab(1).await;
    let outside = lab.switch();
    let task = with_host_ports(&[("::", 8080, false)]);
    echo(&lab.hosts[0].ensure_sandbox(&task).await.unwrap());
    let route = "sysctl -w net.ipv4.conf.all.route_localnet=1
        ip route add 127.247.71.8 via 192.0.2.1 table local";
    assert!(command(&outside, route).0);
    assert!(connect(&outside, "127.247.71.8:8080").is_err());
    // Only the guard keeps the port closed.
    lab.hosts.remove(0).close().await;
    assert!(command(&lab.netns(1), "nft flush chain ip swarm guard").0);
    assert_open(&outside, "127.247.71.8:8080");
    lab.hosts.push(lab.start(1).await);
    lab.hosts[0].reconcile(Vec::new()).await.unwrap();
    lab.end().await;
}
