//! Connection draining. The test plays the application and its client.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, SocketType, sockopt};
use swarm_network::{Dataplane, Families, Sandbox};

use super::lab::*;

/// A listener in `server`, and both ends of a connection to it from `client`, which has the
/// smallest receive buffer.
fn connect(client: &Sandbox, server: &Sandbox) -> (TcpListener, TcpStream, TcpStream) {
    let addr: SocketAddr = "10.77.0.12:80".parse().unwrap();
    let listener = within(&server.netns, || TcpListener::bind(addr).unwrap());
    let socket = within(&client.netns, || {
        rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap()
    });
    sockopt::set_socket_recv_buffer_size(&socket, 1).unwrap();
    rustix::net::connect(&socket, &addr).unwrap();
    let client = TcpStream::from(socket);
    let limit = Duration::from_secs(30);
    client.set_read_timeout(Some(limit)).unwrap();
    let (server, _) = listener.accept().unwrap();
    (listener, client, server)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_held_response_is_delivered_even_if_the_application_keeps_the_connection_open() {
    let (lab, _, one, two) = two_hosts().await;
    let (_listener, mut client, mut server) = connect(&one, &two);
    client.write_all(b"?").unwrap();
    let begin = Instant::now();
    lab.hosts[1]
        .drain_sandbox(&owner(12), Duration::ZERO, &|_| {})
        .await;
    server.write_all(b"!").unwrap();
    client.read_exact(&mut [0]).unwrap();
    // The drain waits 1 s for the response, then holds it for 1.2 s. Load only makes that longer.
    assert!(begin.elapsed() >= Duration::from_secs(2), "it was not held");
    drop((client, server));
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_sandbox_delivers_what_its_container_wrote_before_it_exited() {
    const RESPONSE: [u8; 8000] = [7; 8000];
    let (lab, _, one, two) = two_hosts().await;
    let (listener, mut client, mut server) = connect(&one, &two);
    let (host, task) = (&lab.hosts[1], owner(12));
    host.drain_sandbox(&task, Duration::ZERO, &|_| {}).await;
    server.write_all(&RESPONSE).unwrap();
    drop((listener, server));
    let mut removal = host.remove_sandbox(&task);
    let early = tokio::time::timeout(Duration::from_millis(500), &mut removal).await;
    assert!(early.is_err(), "removed with a response in its socket");
    let mut received = Vec::new();
    client.read_to_end(&mut received).unwrap();
    assert_eq!(received, RESPONSE);
    removal.await.unwrap();
    lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_finished_health_check_costs_one_scan_of_the_conntrack_table() {
    let (lab, mut view, _, two) = two_hosts().await;
    let listener = within(&two.netns, || TcpListener::bind("0.0.0.0:80").unwrap());
    let task = owner(12);
    let check = lab.hosts[1].connect(&task, 80, Families::Ipv4).await;
    drop(check.unwrap());
    drop(listener.accept().unwrap());
    let entries = || command(&two.netns, "cat /proc/sys/net/netfilter/nf_conntrack_count").1;
    assert_eq!(entries().trim(), "1");
    edit(&mut view, 11, |row| row.draining = true);
    lab.set_network(&view).await;
    eventually("the entry is gone", || entries().trim() == "0");
    lab.end().await;
}
