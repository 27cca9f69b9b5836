//! Packets that a task forwards from or to a machine behind it.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use swarm_network::{Dataplane, Sandbox};
use swarm_proto::v1::NetworkPolicy;

use super::ingress::{add_published, ingress};
use super::lab::*;

fn sh(netns: &Path, script: &str) {
    let (success, output) = command(netns, script);
    assert!(success, "{script}: {output}");
}

/// Creates a machine with the address 10.8.0.2, whose router is `task`. Returns its namespace.
fn behind(lab: &Lab, task: &Sandbox) -> PathBuf {
    let name = format!("{}h99", lab.name);
    run(&format!("ip netns add {name}"));
    let link = format!("ip link add vpn type veth peer name up0 netns {name}");
    sh(&task.netns, &link);
    sh(
        &task.netns,
        "ip addr add 10.8.0.1/24 dev vpn && ip link set vpn up",
    );
    sh(&task.netns, "echo 1 >/proc/sys/net/ipv4/ip_forward");
    let netns = lab.netns(99);
    sh(
        &netns,
        "ip addr add 10.8.0.2/24 dev up0 && ip link set up0 up",
    );
    sh(&netns, "ip route add default via 10.8.0.1");
    netns
}

/// Adds a NAT rule of the task's own, as iptables would.
fn translate(task: &Sandbox, hook: &str, priority: i32, rule: &str) {
    let chain = format!("chain {hook} {{ type nat hook {hook} priority {priority}; {rule}; }}");
    sh(&task.netns, &format!("nft 'table ip own {{ {chain}; }}'"));
}

/// Makes the task forward its port 80 to port 8000 of the machine behind it.
fn forward_port(task: &Sandbox) {
    let rule = "iifname != vpn tcp dport 80 dnat to 10.8.0.2:8000";
    translate(task, "prerouting", -100, rule);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_behind_a_task_reaches_virtual_ips() {
    let (lab, mut view, one, two) = two_hosts().await;
    let client = behind(&lab, &one);
    serve(&one.netns, 80, "one");
    serve(&two.netns, 80, "two");
    let assert_balanced = || {
        let mut served = [0; 2].map(|_| fetch(&client, "10.77.0.200:80").unwrap());
        served.sort();
        assert_eq!(served, ["one", "two"]);
    };
    // Without masquerading, the server needs a route back to the client.
    sh(&two.netns, "ip route add 10.8.0.0/24 via 10.77.0.11");
    assert_balanced();
    sh(&two.netns, "ip route del 10.8.0.0/24");
    translate(&one, "postrouting", 100, "ip saddr 10.8.0.0/24 masquerade");
    assert_balanced();
    // The client's link carries 1500 bytes, but its segments must fit the overlay.
    let listener = within(&two.netns, || TcpListener::bind("0.0.0.0:81").unwrap());
    let watch = "tcp dport 81 tcp option maxseg size != 1410 reject with tcp reset";
    sh(
        &two.netns,
        &format!(
            "nft 'table ip own {{ chain c {{ type filter hook input priority 0; {watch}; }}; }}'"
        ),
    );
    within(&client, || TcpStream::connect("10.77.0.12:81").unwrap());
    drop(listener);

    for n in [11, 12] {
        edit(&mut view, n, |row| row.ready = false);
    }
    lab.set_network(&view).await;
    let refused = fetch(&client, "10.77.0.200:80").unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_forwards_its_published_port_also_after_a_restart() {
    let mut lab = Lab::new(2).await;
    let mut view = ingress(2);
    let wanted = add_published(&mut view, 11, 2);
    lab.set_network(&view).await;
    let task = lab.hosts[1].ensure_sandbox(&wanted).await.unwrap();
    serve(&behind(&lab, &task), 8000, "behind");
    forward_port(&task);
    assert_eq!(fetch(&lab.switch(), "192.0.2.1:8080").unwrap(), "behind");
    // A new agent rewrites its rules, which must not overtake the task's.
    lab.hosts.pop().unwrap().close().await;
    lab.hosts.push(lab.start(2).await);
    lab.hosts[1].reconcile(vec![wanted]).await.unwrap();
    lab.set_network(&view).await;
    translate(&task, "postrouting", 100, "oifname vpn masquerade");
    assert_eq!(fetch(&lab.switch(), "192.0.2.1:8080").unwrap(), "behind");
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_applies_to_the_port_that_a_task_forwards() {
    let (lab, mut view, one, two) = two_hosts().await;
    serve(&behind(&lab, &two), 8000, "behind");
    forward_port(&two);
    for n in [11, 12] {
        edit(&mut view, n, |row| row.service_name = "web".into());
    }
    for (rule, expected) in [
        ("web->web:80", Ok("behind")),
        ("web->web:8000", Err(&ErrorKind::ConnectionRefused)),
    ] {
        view.network.spec.as_mut().unwrap().policy = Some(NetworkPolicy {
            allow: vec![rule.to_owned()],
        });
        lab.set_network(&view).await;
        let response = fetch(&one.netns, "10.77.0.12:80").map_err(|error| error.kind());
        assert_eq!(response.as_deref(), expected, "{rule}");
    }
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_connection_is_counted_and_drained() {
    let (lab, _, one, two) = two_hosts().await;
    let listener = within(&behind(&lab, &two), || {
        TcpListener::bind("0.0.0.0:8000").unwrap()
    });
    forward_port(&two);
    let count = || {
        let of_this_thread =
            || swarm_network::request_counter::count(nix::unistd::gettid().as_raw());
        within(&two.netns, of_this_thread).unwrap()
    };
    assert_eq!(count(), 0);
    let mut client = within(&one.netns, || TcpStream::connect("10.77.0.12:80").unwrap());
    let (mut server, _) = listener.accept().unwrap();
    client.write_all(b"?").unwrap();
    server.read_exact(&mut [0]).unwrap();
    assert_eq!(count(), 1);

    let task = owner(12);
    let mut drain = lab.hosts[1].drain_sandbox(&task, Duration::from_secs(60), &|_| {});
    let early = tokio::time::timeout(Duration::from_millis(500), &mut drain).await;
    assert!(early.is_err(), "drained with a request in progress");
    drop((server, client));
    let drained = tokio::time::timeout(Duration::from_secs(20), drain).await;
    drained.unwrap();
    lab.end().await;
}
