//! Traffic between containers, hosts and external networks.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use swarm_network::{Dataplane, NetworkError, SandboxSpec};
use swarm_sys::owner::Owner;

use super::lab::*;

#[tokio::test(flavor = "multi_thread")]
async fn containers_on_two_hosts_reach_each_other() {
    let (lab, _, one, two) = two_hosts().await;
    let (reached, text) = command(&one.netns, "ping -c3 -i0.05 -W2 -M do -s 1400 10.77.0.12");
    assert!(reached, "{text}");
    let (_, links) = command(&two.netns, "ip -o addr; ip -o link; ip route");
    for fact in [
        "eth0    inet 10.77.0.12/24",
        "mtu 1450",
        "02:42:0a:4d:00:0c",
        "eth1    inet 172.18.0.2/16",
        "default via 172.18.0.1 dev eth1",
    ] {
        assert!(links.contains(fact), "{fact:?} is not in {links}");
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_virtual_address_spreads_evenly_over_all_replicas() {
    let (lab, mut view, one, two) = two_hosts().await;
    add_task(&mut view, 13, 2);
    lab.set_network(&view).await;
    let three = lab.hosts[1]
        .ensure_sandbox(&spec(&[&view], 13))
        .await
        .unwrap();
    serve(&one.netns, 80, "one");
    serve(&two.netns, 80, "two");
    serve(&three.netns, 80, "three");
    let mut counts = std::collections::BTreeMap::new();
    for _ in 0..60 {
        *counts
            .entry(fetch(&one.netns, "10.77.0.200:80").unwrap())
            .or_insert(0) += 1;
    }
    assert_eq!(
        counts.into_iter().collect::<Vec<_>>(),
        [("one".into(), 20), ("three".into(), 20), ("two".into(), 20)]
    );
    let (reached, text) = command(&one.netns, "ping -c3 -i0.05 -W2 10.77.0.200");
    assert!(reached, "{text}");
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_keeps_its_backend_when_the_backends_change() {
    let (lab, mut view, one, two) = two_hosts().await;
    // Echoes on the second host only.
    let echo = within(&two.netns, || TcpListener::bind("0.0.0.0:80").unwrap());
    std::thread::spawn(move || {
        let (mut stream, _) = echo.accept().unwrap();
        let mut byte = [0];
        while stream.read_exact(&mut byte).is_ok() {
            stream.write_all(&byte).unwrap();
        }
    });
    edit(&mut view, 11, |endpoint| endpoint.ready = false);
    lab.set_network(&view).await;
    let mut stream = within(&one.netns, || {
        TcpStream::connect_timeout(&"10.77.0.200:80".parse().unwrap(), Duration::from_secs(3))
            .unwrap()
    });
    let mut works = || {
        let mut byte = [7];
        stream.write_all(&byte).is_ok() && stream.read_exact(&mut byte).is_ok()
    };
    assert!(works());
    serve(&one.netns, 80, "one");
    edit(&mut view, 11, |endpoint| endpoint.ready = true);
    edit(&mut view, 12, |endpoint| endpoint.draining = true);
    lab.set_network(&view).await;
    for _ in 0..5 {
        assert_eq!(fetch(&one.netns, "10.77.0.200:80").unwrap(), "one");
        assert!(works());
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_without_a_backend_refuses_at_once() {
    let (lab, mut view, one, _) = two_hosts().await;
    for n in [11, 12] {
        edit(&mut view, n, |endpoint| endpoint.ready = false);
    }
    lab.set_network(&view).await;
    let begin = Instant::now();
    let error = fetch(&one.netns, "10.77.0.200:80").unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
    let refused = begin.elapsed();
    let (reached, _) = command(&one.netns, "ping -c1 -W3 10.77.0.200");
    assert!(!reached);
    // Only the TCP attempt is timed, because ping waits a second for more replies.
    assert!(refused < Duration::from_millis(500), "{refused:?}");
    edit(&mut view, 11, |endpoint| endpoint.ready = true);
    lab.set_network(&view).await;
    serve(&one.netns, 80, "back");
    assert_eq!(fetch(&one.netns, "10.77.0.200:80").unwrap(), "back");
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn datagrams_leave_a_withdrawn_backend_at_once() {
    let (mut lab, mut view, one, two) = two_hosts().await;
    let client = within(&one.netns, || UdpSocket::bind("0.0.0.0:0").unwrap());
    let timeout = Some(Duration::from_secs(3));
    client.set_read_timeout(timeout).unwrap();
    client.connect("10.77.0.200:9").unwrap();
    for (netns, text) in [(&one.netns, "one"), (&two.netns, "two")] {
        let socket = within(netns, || UdpSocket::bind("0.0.0.0:9").unwrap());
        std::thread::spawn(move || {
            let mut buffer = [0; 10];
            while let Ok((_, from)) = socket.recv_from(&mut buffer) {
                let _ = socket.send_to(text.as_bytes(), from);
            }
        });
    }
    let ask = || {
        let mut buffer = [0; 10];
        client.send(b"?").unwrap();
        let length = client.recv(&mut buffer).unwrap();
        String::from_utf8(buffer[..length].to_vec()).unwrap()
    };
    let first = ask();
    assert_eq!(ask(), first);
    let withdrawn = if first == "one" { 11 } else { 12 };
    edit(&mut view, withdrawn, |endpoint| endpoint.draining = true);
    lab.set_network(&view).await;
    assert_ne!(ask(), first);
    // The flow also leaves a backend that was withdrawn while no agent ran.
    lab.hosts.remove(0).close().await;
    for task in [11, 12] {
        edit(&mut view, task, |endpoint| {
            endpoint.draining = task != withdrawn
        });
    }
    lab.hosts.insert(0, lab.start(1).await);
    lab.hosts[0]
        .reconcile(vec![spec(&[&view], 11)])
        .await
        .unwrap();
    lab.set_network(&view).await;
    assert_eq!(ask(), first);
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn internal_networks_have_no_egress_and_others_are_masqueraded() {
    let lab = Lab::new(1).await;
    let mut open = network("a", "10.77.0.0/24", 5000, false);
    let mut closed = network("b", "10.78.0.0/24", 5001, true);
    add_task(&mut open, 11, 1);
    add_task(&mut closed, 11, 1);
    add_task(&mut closed, 12, 1);
    lab.set_network(&open).await;
    lab.set_network(&closed).await;
    let both = lab.hosts[0]
        .ensure_sandbox(&spec(&[&closed, &open], 11))
        .await
        .unwrap();
    let shut = lab.hosts[0]
        .ensure_sandbox(&spec(&[&closed], 12))
        .await
        .unwrap();
    assert_eq!(shut.gateway_addr, None);
    let (_, links) = command(&shut.netns, "ip -o link; ip route");
    assert!(
        !links.contains("eth1") && !links.contains("default via"),
        "{links}"
    );
    assert!(fetch(&shut.netns, "192.0.2.254:7000").is_err());
    // In the container on both networks, the gateway interface comes last.
    let (_, links) = command(&both.netns, "ip -o addr");
    for fact in [
        "eth0    inet 10.78.0.11",
        "eth1    inet 10.77.0.11",
        "eth2    inet 172.18.0.",
    ] {
        assert!(links.contains(fact), "{fact:?} is not in {links}");
    }
    let outside = within(&lab.switch(), || {
        TcpListener::bind("192.0.2.254:7000").unwrap()
    });
    let caller = std::thread::spawn(move || {
        let (mut stream, from) = outside.accept().unwrap();
        stream.write_all(b"out").unwrap();
        from.ip()
    });
    assert_eq!(fetch(&both.netns, "192.0.2.254:7000").unwrap(), "out");
    assert_eq!(caller.join().unwrap(), addrs(&["192.0.2.1"])[0]);
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_the_agent_interrupts_neither_packets_nor_names() {
    let (mut lab, mut view, one, two) = two_hosts().await;
    serve(&two.netns, 80, "two");
    edit(&mut view, 11, |endpoint| endpoint.ready = false);
    lab.set_network(&view).await;
    let netns = one.netns.clone();
    let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let stopped = Arc::clone(&stop);
    // VIP connections, DNS queries and a steady stream of pings must all succeed.
    let traffic = std::thread::spawn(move || {
        let mut done = 0;
        while !stopped.load(Ordering::Relaxed) {
            assert_eq!(fetch(&netns, "10.77.0.200:80").unwrap(), "two");
            let (found, _) = resolve(&netns, "web").expect("an answer");
            assert_eq!(found, addrs(&["10.77.0.200"]));
            done += 1;
        }
        done
    });
    let netns = one.netns.clone();
    let pings =
        std::thread::spawn(move || command(&netns, "ping -q -i 0.002 -c 500 -W1 10.77.0.12").1);
    let before = helper(&lab.run_dir(1));
    for _ in 0..3 {
        for host in [1, 2] {
            let old = lab.hosts.remove(host - 1);
            old.close().await;
            drop(old);
            let new = lab.start(host).await;
            let n = 10 + host as u8;
            let adopted = spec(&[&view], n);
            new.reconcile(vec![adopted.clone()]).await.unwrap();
            new.set_network(view.clone()).await.unwrap();
            let again = new.ensure_sandbox(&adopted).await.unwrap();
            let same = if host == 1 { &one } else { &two };
            assert_eq!(&again, same);
            lab.hosts.insert(host - 1, new);
        }
    }
    let pings = pings.join().unwrap();
    stop.store(true, Ordering::Relaxed);
    let done: usize = traffic.join().unwrap();
    assert!(done > 10, "{done}");
    assert!(pings.contains("500 received"), "{pings}");
    assert_eq!(helper(&lab.run_dir(1)), before);
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_agent_removes_orphaned_sandboxes() {
    let (mut lab, view, one, _) = two_hosts().await;
    let old = lab.hosts.remove(0);
    old.close().await;
    drop(old);
    let new = lab.start(1).await;
    new.reconcile(vec![]).await.unwrap();
    assert!(!one.netns.exists());
    assert_eq!(new.held_networks().await.len(), 0);
    let (_, sockets) = command(&lab.netns(1), "ss -uan; ip -o link");
    assert!(
        !sockets.contains("4789") && !sockets.contains("swg"),
        "{sockets}"
    );
    new.set_network(view.clone()).await.unwrap();
    lab.hosts.insert(0, new);
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_sandbox_takes_its_network_with_it() {
    let (lab, view, _, two) = two_hosts().await;
    assert_eq!(lab.hosts[0].held_networks().await.len(), 1);
    lab.hosts[0].remove_sandbox(&owner(11)).await.unwrap();
    lab.hosts[0].remove_sandbox(&owner(11)).await.unwrap();
    assert_eq!(lab.hosts[0].held_networks().await.len(), 0);
    let left = std::fs::read_dir(lab.run_dir(1).join("netns"))
        .unwrap()
        .count();
    assert_eq!(left, 0);
    let (_, found) = command(&lab.netns(1), "ss -uan; ip -o link; bridge fdb");
    for trace in ["4789", "vx", "swg", "02:42:0a"] {
        assert!(!found.contains(trace), "{trace} is left: {found}");
    }
    // The other node removes its forwarding entries when the table changes.
    let mut view = view;
    view.endpoints.remove(&task_id(11));
    lab.hosts[1].set_network(view).await.unwrap();
    let (reached, _) = command(&two.netns, "ping -c1 -W1 10.77.0.11");
    assert!(!reached);
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_that_fails_leaves_nothing() {
    let lab = Lab::new(1).await;
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    add_task(&mut view, 11, 1);
    lab.set_network(&view).await;
    let _taken = within(&lab.netns(1), || TcpListener::bind("0.0.0.0:8080").unwrap());
    let wanted = SandboxSpec {
        host_ports: vec![port(8080, 80)],
        ..spec(&[&view], 11)
    };
    let error = lab.hosts[0].ensure_sandbox(&wanted).await.unwrap_err();
    assert!(
        matches!(error, NetworkError::PortTaken { port: 8080, .. }),
        "{error}"
    );
    let left = std::fs::read_dir(lab.run_dir(1).join("netns"))
        .unwrap()
        .count();
    assert_eq!(left, 0);
    assert_eq!(lab.hosts[0].held_networks().await.len(), 0);
    let (_, links) = command(&lab.netns(1), "ip -o link");
    assert!(
        !links.contains("swg0") && !links.contains("swg1"),
        "{links}"
    );
    drop(_taken);
    lab.hosts[0].ensure_sandbox(&wanted).await.unwrap();
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_port_leads_to_the_task_from_everywhere() {
    host_ports("0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_port_leads_to_the_task_from_everywhere_with_br_netfilter() {
    host_ports("1").await;
}

async fn host_ports(bridged_packets_are_filtered: &str) {
    let mut lab = Lab::new(1).await;
    within(&lab.netns(1), || {
        let setting = Path::new("/proc/sys/net/bridge/bridge-nf-call-iptables");
        if setting.exists() {
            std::fs::write(setting, bridged_packets_are_filtered).unwrap();
        }
    });
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    add_task(&mut view, 11, 1);
    add_task(&mut view, 12, 1);
    lab.set_network(&view).await;
    let wanted = SandboxSpec {
        host_ports: vec![port(8080, 80), port(0, 80)],
        ..spec(&[&view], 11)
    };
    let one = lab.hosts[0].ensure_sandbox(&wanted).await.unwrap();
    let two = lab.hosts[0]
        .ensure_sandbox(&spec(&[&view], 12))
        .await
        .unwrap();
    serve(&one.netns, 80, "one");
    let dynamic = one.host_ports[1].published_port;
    assert_ne!(dynamic, 0);
    let everywhere = || {
        for netns in [
            lab.switch(),
            lab.netns(1),
            one.netns.clone(),
            two.netns.clone(),
        ] {
            for port in [8080, dynamic] {
                let text = fetch(&netns, &format!("192.0.2.1:{port}"));
                assert_eq!(
                    text.ok().as_deref(),
                    Some("one"),
                    "from {}",
                    netns.display()
                );
            }
        }
        assert_eq!(fetch(&lab.netns(1), "127.0.0.1:8080").unwrap(), "one");
    };
    everywhere();
    // Containers do not see each other on the gateway bridge.
    let addr = one.gateway_addr.unwrap();
    assert!(fetch(&two.netns, &format!("{addr}:80")).is_err());
    let other = SandboxSpec {
        host_ports: vec![port(8080, 80)],
        ..spec(&[&view], 12)
    };
    lab.hosts[0].remove_sandbox(&owner(12)).await.unwrap();
    let error = lab.hosts[0].ensure_sandbox(&other).await.unwrap_err();
    assert!(matches!(error, NetworkError::PortTaken { port: 8080, .. }));
    let two = lab.hosts[0]
        .ensure_sandbox(&spec(&[&view], 12))
        .await
        .unwrap();
    // A restarted agent adopts the ports.
    let old = lab.hosts.remove(0);
    old.close().await;
    drop(old);
    let new = lab.start(1).await;
    new.reconcile(vec![wanted.clone(), spec(&[&view], 12)])
        .await
        .unwrap();
    new.set_network(view.clone()).await.unwrap();
    assert_eq!(new.ensure_sandbox(&wanted).await.unwrap(), one);
    lab.hosts.push(new);
    assert_eq!(fetch(&lab.switch(), "192.0.2.1:8080").unwrap(), "one");
    assert_eq!(fetch(&two.netns, "192.0.2.1:8080").unwrap(), "one");
    assert_eq!(
        lab.hosts[0].gateway_subnet().as_deref(),
        Some("172.18.0.0/16")
    );
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_of_the_overlay_is_flooded_onto_the_underlay() {
    let (lab, _, one, two) = two_hosts().await;
    // Capture every frame on the switch.
    let capture = within(&lab.switch(), || {
        // SAFETY: plain system call; the result is checked.
        let fd = unsafe {
            libc::socket(
                libc::AF_PACKET,
                libc::SOCK_RAW | libc::SOCK_NONBLOCK,
                i32::from((libc::ETH_P_ALL as u16).to_be()),
            )
        };
        assert!(fd >= 0);
        // SAFETY: the descriptor was just opened and has no other owner.
        unsafe { <File as std::os::fd::FromRawFd>::from_raw_fd(fd) }
    });
    assert!(command(&one.netns, "ping -c3 -i0.05 -W2 10.77.0.12").0);
    assert!(command(&two.netns, "ping -c3 -i0.05 -W2 10.77.0.11").0);
    // Neither ARP for an unused address nor a broadcast may leave the host.
    assert!(!command(&one.netns, "ping -c1 -W1 10.77.0.99").0);
    let _ = command(&one.netns, "ping -b -c1 -W1 10.77.0.255");
    let (mut carried, mut frame) = (0, [0; 2000]);
    while let Ok(length) = (&capture).read(&mut frame) {
        let frame = &frame[..length];
        if frame[12..14] == [8, 6] {
            assert!(
                frame[28..30] != [10, 77] && frame[38..40] != [10, 77],
                "ARP of the overlay"
            );
        }
        // UDP to 4789: Ethernet 14, IP 20, UDP 8, VXLAN 8, then the inner frame.
        if frame[12..14] == [8, 0] && frame[23] == 17 && frame[36..38] == 4789u16.to_be_bytes() {
            carried += 1;
            let inner = &frame[50..];
            assert_eq!(inner[0] & 1, 0, "a flooded frame");
            assert_eq!(
                inner[..3],
                [2, 0x42, 10],
                "a frame to an unknown MAC address"
            );
            assert_eq!(inner[12..14], [8, 0], "only IP is carried");
        }
    }
    assert!(carried >= 12, "{carried}");
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn adding_a_replica_is_cheap() {
    let (lab, mut view, one, _) = two_hosts().await;
    let mut times = Vec::new();
    for n in 20..40 {
        add_task(&mut view, n, 2);
        let begin = Instant::now();
        lab.hosts[0].set_network(view.clone()).await.unwrap();
        times.push(begin.elapsed());
    }
    times.sort();
    println!("set_network with one replica more: median {:?}", times[10]);
    let (found, _) = resolve(&one.netns, "tasks.web").unwrap();
    assert_eq!(found.len(), 22);
    for n in 50..60 {
        add_task(&mut view, n, 1);
    }
    lab.hosts[0].set_network(view.clone()).await.unwrap();
    let (mut made, mut removed) = (Vec::new(), Vec::new());
    for n in 50..60 {
        let begin = Instant::now();
        let spec = spec(&[&view], n);
        lab.hosts[0].ensure_sandbox(&spec).await.unwrap();
        made.push(begin.elapsed());
    }
    for n in 50..60 {
        let begin = Instant::now();
        lab.hosts[0].remove_sandbox(&owner(n)).await.unwrap();
        removed.push(begin.elapsed());
    }
    made.sort();
    removed.sort();
    println!(
        "sandbox made: median {:?}, removed: {:?}",
        made[5], removed[5]
    );
    for n in 50..60 {
        let spec = spec(&[&view], n);
        lab.hosts[0].ensure_sandbox(&spec).await.unwrap();
    }
    let begin = Instant::now();
    let removals = (50..60).map(|n| {
        let host = Arc::clone(&lab.hosts[0]);
        tokio::spawn(async move { host.remove_sandbox(&owner(n)).await })
    });
    for removal in removals.collect::<Vec<_>>() {
        removal.await.unwrap().unwrap();
    }
    println!("ten removed side by side: {:?}", begin.elapsed());
    let status = format!("/proc/{}/smaps_rollup", helper(&lab.run_dir(1)).unwrap());
    println!("{}", std::fs::read_to_string(status).unwrap());
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_network_connects_several_subnets_with_a_custom_mtu() {
    let lab = Lab::new(2).await;
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    let mut other = network("a", "10.79.0.0/24", 5001, false);
    add_task(&mut view, 11, 1);
    add_task(&mut view, 12, 2);
    add_task(&mut other, 13, 2);
    view.network.subnets.extend(other.network.subnets);
    view.endpoints.extend(other.endpoints);
    view.network.mtu = 1300;
    lab.set_network(&view).await;
    let one = lab.hosts[0]
        .ensure_sandbox(&spec(&[&view], 11))
        .await
        .unwrap();
    lab.hosts[1]
        .ensure_sandbox(&spec(&[&view], 12))
        .await
        .unwrap();
    lab.hosts[1]
        .ensure_sandbox(&spec(&[&view], 13))
        .await
        .unwrap();
    for addr in ["10.77.0.12", "10.79.0.13"] {
        let (reached, text) = command(
            &one.netns,
            &format!("ping -c2 -i0.05 -W2 -M do -s 1272 {addr}"),
        );
        assert!(reached, "{text}");
        assert!(!command(&one.netns, &format!("ping -c1 -W1 -M do -s 1273 {addr}")).0);
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_that_moves_to_another_node_is_followed() {
    let (lab, mut view, one, _) = two_hosts().await;
    add_task(&mut view, 13, 2);
    lab.set_network(&view).await;
    lab.hosts[1]
        .ensure_sandbox(&spec(&[&view], 13))
        .await
        .unwrap();
    assert!(command(&one.netns, "ping -c1 -W2 10.77.0.13").0);
    lab.hosts[1].remove_sandbox(&owner(13)).await.unwrap();
    add_task(&mut view, 13, 1);
    lab.set_network(&view).await;
    lab.hosts[0]
        .ensure_sandbox(&spec(&[&view], 13))
        .await
        .unwrap();
    let (reached, text) = command(&one.netns, "ping -c2 -i0.2 -W2 10.77.0.13");
    assert!(reached, "{text}");
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_tables_and_specs_change_nothing() {
    let lab = Lab::new(1).await;
    let host = &lab.hosts[0];
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    add_task(&mut view, 11, 1);
    for (subnet, vni) in [("nonsense", 5000), ("10.77.0.0", 5000), ("10.77.0.0/24", 0)] {
        let bad = network("b", subnet, vni, false);
        assert!(host.set_network(bad).await.is_err(), "{subnet} {vni}");
    }
    let unknown = spec(&[&view], 11);
    assert!(host.ensure_sandbox(&unknown).await.is_err());
    host.set_network(view.clone()).await.unwrap();
    for (id, addr) in [
        ("../../etc", "10.77.0.11/24"),
        ("x", "10.77.0.11"),
        ("", "10.77.0.11/24"),
    ] {
        let mut bad = spec(&[&view], 11);
        bad.owner = Owner::Task(id.into());
        bad.attachments[0].addr = addr.into();
        assert!(host.ensure_sandbox(&bad).await.is_err(), "{id} {addr}");
    }
    assert_eq!(host.held_networks().await.len(), 0);
    lab.end().await;
}
