//! DNS resolution from inside containers.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use swarm_network::{Dataplane, NetworkView, Sandbox};

use super::lab::*;

#[tokio::test(flavor = "multi_thread")]
async fn names_resolve_while_the_container_binds_port_53() {
    let (lab, view, one, _) = two_hosts().await;
    // The container can bind port 53 itself.
    let _own = within(&one.netns, || {
        (
            UdpSocket::bind("0.0.0.0:53").unwrap(),
            TcpListener::bind("0.0.0.0:53").unwrap(),
        )
    });
    for (name, expected) in [
        ("web", vec!["10.77.0.200"]),
        ("web.neta", vec!["10.77.0.200"]),
        ("www", vec!["10.77.0.200"]),
        ("tasks.web", vec!["10.77.0.11", "10.77.0.12"]),
        ("11ttttttttttt"[..12].as_ref(), vec!["10.77.0.11"]),
    ] {
        let (found, _) = resolve(&one.netns, name).unwrap();
        assert_eq!(found, addrs(&expected), "{name}");
    }
    // A change is visible as soon as `set_network` returns.
    let mut view = view;
    add_task(&mut view, 13, 2);
    lab.set_network(&view).await;
    let (found, _) = resolve(&one.netns, "tasks.web").unwrap();
    assert_eq!(found, addrs(&["10.77.0.11", "10.77.0.12", "10.77.0.13"]));
    lab.end().await;
}

/// Starts a mock DNS server. `answer` maps a name to the last byte of its address, or to NXDOMAIN.
fn name_server(netns: &Path, addr: &str, answer: impl Fn(&str) -> Option<u8> + Send + 'static) {
    let socket = within(netns, || UdpSocket::bind((addr, 53)).unwrap());
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let query = Message::from_vec(&buffer[..length]).unwrap();
            let name = query.queries[0].name().clone();
            let known = answer(&name.to_string().to_lowercase());
            let mut message = query.into_response();
            match known {
                Some(last) => {
                    let addr = RData::A(A(Ipv4Addr::new(198, 51, 100, last)));
                    message.add_answer(Record::from_rdata(name, 60, addr));
                }
                None => message.metadata.response_code = ResponseCode::NXDomain,
            }
            socket.send_to(&message.to_vec().unwrap(), from).unwrap();
        }
    });
}

/// Starts a DNS server on the switch that answers every query with 198.51.100.7.
fn outside_server(lab: &Lab) {
    name_server(&lab.switch(), "192.0.2.254", |_| Some(7));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_what_the_cluster_cannot_know_is_asked_upstream() {
    let (lab, mut view, one, _) = two_hosts().await;
    name_server(&lab.switch(), "192.0.2.254", |name| {
        (name != "db.internal.").then_some(7)
    });
    edit(&mut view, 12, |row| {
        row.hostname = "db.internal".into();
        row.aliases = vec!["shop.example".into()];
    });
    lab.set_network(&view).await;
    let reverse = |addr: &str| Name::from(addrs(&[addr])[0]).to_ascii();
    let gateway = one.host_addr.unwrap().to_string();
    let upstream = &["198.51.100.7"][..];
    for (kind, name, found, code) in [
        (RecordType::A, "db.internal", &["10.77.0.12"][..], "NoError"),
        // The name exists, although the upstream server denies it.
        (RecordType::MX, "db.internal", &[], "NoError"),
        (RecordType::TXT, "shop.example", upstream, "NoError"),
        (RecordType::MX, "tasks.web", &[], "NoError"),
        (RecordType::PTR, &reverse("10.77.0.99"), &[], "NXDomain"),
        (RecordType::PTR, &reverse(&gateway), &[], "NXDomain"),
        (RecordType::PTR, &reverse("192.0.2.9"), upstream, "NoError"),
    ] {
        let response = resolve_as(kind, &one.netns, name).unwrap();
        assert_eq!(response, (addrs(found), code.to_owned()), "{kind} {name}");
    }
    lab.end().await;
}

/// One host with one container.
async fn one_host() -> (Lab, NetworkView, Sandbox) {
    let lab = Lab::new(1).await;
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    add_task(&mut view, 11, 1);
    lab.set_network(&view).await;
    let one = lab.hosts[0].ensure_sandbox(&spec(&[&view], 11)).await;
    (lab, view, one.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unresponsive_upstream_is_skipped_until_it_recovers() {
    let (lab, _, one) = one_host().await;
    outside_server(&lab);
    lab.set_resolv_conf("nameserver 192.0.2.250\nnameserver 192.0.2.254\n");
    let ask = || {
        let begin = Instant::now();
        let (found, _) = resolve(&one.netns, "example.com.").expect("an answer");
        (found, begin.elapsed())
    };
    let (found, first) = ask();
    assert_eq!(found, addrs(&["198.51.100.7"]));
    assert!(first < Duration::from_secs(3), "{first:?}");
    for _ in 0..5 {
        let (found, later) = ask();
        assert_eq!(found, addrs(&["198.51.100.7"]));
        assert!(later < Duration::from_millis(500), "{later:?}");
    }
    // The first server starts responding.
    run(&format!(
        "ip -n {}s addr add 192.0.2.250/24 dev sw",
        lab.name
    ));
    name_server(&lab.switch(), "192.0.2.250", |_| Some(50));
    eventually("the first server is queried again", || {
        ask().0 == addrs(&["198.51.100.50"])
    });
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn short_names_are_services_first_and_then_in_the_hosts_search_domains() {
    let (lab, _, one) = one_host().await;
    name_server(&lab.switch(), "192.0.2.254", |name| match name {
        "nas.corp.example." => Some(1),
        "web.corp.example." => Some(2),
        _ => None,
    });
    lab.set_resolv_conf("search other.example corp.example\nnameserver 192.0.2.254\n");
    for (name, expected) in [
        ("nas.", &["198.51.100.1"][..]),
        ("web.", &["10.77.0.200"]),
        ("WEB.corp.example.", &["198.51.100.2"]),
        ("nobody.", &[]),
    ] {
        let (found, code) = resolve(&one.netns, name).unwrap();
        assert_eq!(found, addrs(expected), "{name}");
        assert_eq!(code == "NXDomain", expected.is_empty(), "{name}: {code}");
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_concurrent_queries_are_all_answered() {
    let (lab, _, one) = one_host().await;
    outside_server(&lab);
    let sockets: Vec<UdpSocket> = within(&one.netns, || {
        let open = || UdpSocket::bind("0.0.0.0:0").unwrap();
        (0..100).map(|_| open()).collect()
    });
    for number in 0..1000u16 {
        let mut query = Message::query();
        query.metadata.id = number;
        let name = Name::from_ascii(format!("host{number}.example.")).unwrap();
        query.add_query(Query::query(name, RecordType::A));
        let socket = &sockets[usize::from(number) % sockets.len()];
        socket
            .send_to(&query.to_vec().unwrap(), "127.0.0.11:53")
            .unwrap();
    }
    for socket in &sockets {
        let limit = Some(Duration::from_secs(5));
        socket.set_read_timeout(limit).unwrap();
        for _ in 0..10 {
            let mut buffer = [0; 512];
            let length = socket.recv(&mut buffer).expect("an answer");
            let answer = Message::from_vec(&buffer[..length]).unwrap();
            assert_eq!(answer.metadata.response_code, ResponseCode::NoError);
            assert_eq!(answer.answers.len(), 1);
        }
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_custom_dns_server_can_be_a_container() {
    let (lab, view, _, two) = two_hosts().await;
    name_server(&two.netns, "10.77.0.12", |_| Some(12));
    let mut asking = spec(&[&view], 11);
    asking.nameservers = addrs(&["10.77.0.12"]);
    lab.hosts[0].remove_sandbox(&owner(11)).await.unwrap();
    let one = lab.hosts[0].ensure_sandbox(&asking).await.unwrap();
    let (found, _) = resolve(&one.netns, "example.com.").unwrap();
    assert_eq!(found, addrs(&["198.51.100.12"]));
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dns_server_on_the_hosts_loopback_is_queried() {
    let (lab, _, one) = one_host().await;
    name_server(&lab.netns(1), "127.0.0.53", |_| Some(53));
    lab.set_resolv_conf("nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch .\n");
    let (found, _) = resolve(&one.netns, "example.com.").unwrap();
    assert_eq!(found, addrs(&["198.51.100.53"]));
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dns_server_recreates_its_deleted_control_socket() {
    let (mut lab, mut view, one) = one_host().await;
    let before = helper(&lab.run_dir(1));
    let socket = lab.run_dir(1).join("names.sock");
    std::fs::remove_file(&socket).unwrap();
    eventually("the socket is back", || socket.exists());
    let old = lab.hosts.remove(0);
    old.close().await;
    drop(old);
    let new = lab.start(1).await;
    new.reconcile(vec![spec(&[&view], 11)]).await.unwrap();
    add_task(&mut view, 12, 1);
    new.set_network(view).await.unwrap();
    let (found, _) = resolve(&one.netns, "tasks.web").unwrap();
    assert_eq!(found, addrs(&["10.77.0.11", "10.77.0.12"]));
    assert_eq!(helper(&lab.run_dir(1)), before);
    lab.hosts.push(new);
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn external_names_are_forwarded_except_from_internal_networks() {
    let lab = Lab::new(1).await;
    outside_server(&lab);
    let mut open = network("a", "10.77.0.0/24", 5000, false);
    let mut closed = network("b", "10.78.0.0/24", 5001, true);
    add_task(&mut open, 11, 1);
    add_task(&mut closed, 12, 1);
    lab.set_network(&open).await;
    lab.set_network(&closed).await;
    let one = lab.hosts[0]
        .ensure_sandbox(&spec(&[&open], 11))
        .await
        .unwrap();
    let two = lab.hosts[0]
        .ensure_sandbox(&spec(&[&closed], 12))
        .await
        .unwrap();
    let (found, code) = resolve(&one.netns, "example.com").unwrap();
    assert_eq!(
        (found, code.as_str()),
        (addrs(&["198.51.100.7"]), "NoError")
    );
    let begin = Instant::now();
    let (found, code) = resolve(&two.netns, "example.com").unwrap();
    assert_eq!((found, code.as_str()), (vec![], "NXDomain"));
    assert!(begin.elapsed() < Duration::from_secs(1));
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_dns_server_is_restarted() {
    let (lab, _, one, _) = two_hosts().await;
    let first = helper(&lab.run_dir(1)).unwrap();
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(first),
        nix::sys::signal::Signal::SIGKILL,
    )
    .unwrap();
    let begin = Instant::now();
    let found = loop {
        match resolve(&one.netns, "web") {
            Some((found, _)) => break found,
            None => assert!(begin.elapsed() < Duration::from_secs(5), "no DNS response"),
        }
    };
    assert_eq!(found, addrs(&["10.77.0.200"]));
    assert_ne!(helper(&lab.run_dir(1)), Some(first));
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dns_recovers_after_agent_and_dns_server_both_died() {
    let (mut lab, view, one, _) = two_hosts().await;
    let old = lab.hosts.remove(0);
    old.close().await;
    drop(old);
    let pid = nix::unistd::Pid::from_raw(helper(&lab.run_dir(1)).unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    let new = lab.start(1).await;
    new.reconcile(vec![spec(&[&view], 11)]).await.unwrap();
    // Until the records arrive, the response is SERVFAIL rather than NXDOMAIN.
    let (_, code) = resolve(&one.netns, "web").unwrap();
    assert_eq!(code, "ServFail");
    new.set_network(view.clone()).await.unwrap();
    let (found, _) = resolve(&one.netns, "web").unwrap();
    assert_eq!(found, addrs(&["10.77.0.200"]));
    lab.hosts.insert(0, new);
    lab.end().await;
}

/// Starts a fake server that replies to each handshake with these hexadecimal bytes.
async fn fake_server(run_dir: &Path, reply: &str) -> tokio::process::Child {
    let script = "import socket,sys\n\
        s=socket.socket(socket.AF_UNIX); s.bind(sys.argv[1]); s.listen()\n\
        print('ready', flush=True)\n\
        while True:\n c,_=s.accept(); c.recv(100); c.send(bytes.fromhex(sys.argv[2]))";
    let mut server = tokio::process::Command::new("python3")
        .args(["-c", script])
        .arg(run_dir.join("names.sock"))
        .arg(reply)
        .stdout(std::process::Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let ready = tokio::io::AsyncReadExt::read_u8(server.stdout.as_mut().unwrap());
    ready.await.unwrap();
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_dns_server_stays_until_a_slow_agent_has_listed_its_tasks() {
    let (mut lab, view, one, _) = two_hosts().await;
    lab.hosts.remove(0).close().await;
    let run_dir = lab.run_dir(1);
    let pid = nix::unistd::Pid::from_raw(helper(&run_dir).unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    std::fs::remove_file(run_dir.join("names.sock")).unwrap();
    // `Reply::Hello(7)`
    let mut older = fake_server(&run_dir, "000000020007").await;
    let new = lab.start(1).await;
    new.reconcile_standalone(vec![], vec![]).await.unwrap();
    let beyond_adopt_timeout = Duration::from_secs(12);
    let ended = tokio::time::timeout(beyond_adopt_timeout, older.wait()).await;
    assert!(ended.is_err(), "{ended:?}");
    new.reconcile(vec![spec(&[&view], 11)]).await.unwrap();
    new.set_network(view.clone()).await.unwrap();
    older.wait().await.unwrap();
    let (found, _) = resolve(&one.netns, "web").unwrap();
    assert_eq!(found, addrs(&["10.77.0.200"]));
    lab.hosts.insert(0, new);
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dns_server_with_an_invalid_handshake_is_replaced() {
    let lab = Lab::new(1).await;
    let empty_frame = "00000000";
    let mut stranger = fake_server(&lab.run_dir(1), empty_frame).await;
    let mut view = network("a", "10.77.0.0/24", 5000, false);
    add_task(&mut view, 11, 1);
    lab.set_network(&view).await;
    let one = lab.hosts[0]
        .ensure_sandbox(&spec(&[&view], 11))
        .await
        .unwrap();
    let (found, _) = resolve(&one.netns, "web").unwrap();
    assert_eq!(found, addrs(&["10.77.0.200"]));
    stranger.wait().await.unwrap();
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_response_is_complete_over_tcp_and_truncated_over_udp() {
    let (lab, mut view, one, _) = two_hosts().await;
    for n in 13..99 {
        add_task(&mut view, n, 2);
    }
    lab.set_network(&view).await;
    let (found, _) = resolve(&one.netns, "tasks.web").unwrap();
    assert!((20..60).contains(&found.len()), "{}", found.len());
    let mut query = Message::query();
    let name = Name::from_ascii("tasks.web").unwrap();
    query.add_query(Query::query(name, RecordType::A));
    let query = query.to_vec().unwrap();
    let answer = within(&one.netns, || {
        let mut stream = TcpStream::connect("127.0.0.11:53").unwrap();
        let mut length = [0; 2];
        stream
            .write_all(&[&(query.len() as u16).to_be_bytes()[..], &query].concat())
            .unwrap();
        stream.read_exact(&mut length).unwrap();
        let mut answer = vec![0; usize::from(u16::from_be_bytes(length))];
        stream.read_exact(&mut answer).unwrap();
        answer
    });
    assert_eq!(Message::from_vec(&answer).unwrap().answers.len(), 88);
    lab.end().await;
}
