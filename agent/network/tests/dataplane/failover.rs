//! Routing around unreachable nodes and failed tasks, while the endpoint tables do not change.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use swarm_network::{Dataplane, NetworkView, SandboxAttachment, SandboxSpec};
use swarm_proto::network::mesh_addr;
use swarm_proto::v1::{EndpointEntry, Peer, PortConfig};

use super::lab::*;

const VIP: &str = "10.77.0.200:80";
const PUBLISHED: &str = "192.0.2.1:8080";
const NAMES: [&str; 3] = ["one", "two", "three"];

/// Three hosts that probe each other. Host N has task 1N of "web", which publishes port 8080.
struct Cluster {
    lab: Lab,
    /// The namespace of each host's task.
    tasks: Vec<PathBuf>,
}

fn place(row: &mut EndpointEntry, host: u8) {
    row.node_id = format!("n{host}");
    row.peer = Some(Peer {
        hostname: format!("h{host}"),
        ..Peer::default()
    });
}

/// Returns the overlay network and the ingress network.
fn networks() -> [NetworkView; 2] {
    let mut overlay = network("a", "10.77.0.0/24", 5000, false);
    let mut ingress = network("i", "10.255.0.0/16", 5900, false);
    ingress.network.spec.as_mut().unwrap().ingress = true;
    let ports = vec![PortConfig {
        published_port: 8080,
        target_port: 80,
        ..PortConfig::default()
    }];
    for host in 1..=3 {
        for view in [&mut overlay, &mut ingress] {
            add_task(view, 10 + host, host);
            edit(view, 10 + host, |row| place(row, host));
        }
        edit(&mut ingress, 10 + host, |row| row.ports = ports.clone());
        let task = &ingress.endpoints[&task_id(10 + host)];
        let node = EndpointEntry {
            task_id: task.node_id.clone(),
            service_id: String::new(),
            addr: format!("10.255.1.{host}/16"),
            ready: false,
            ports: Vec::new(),
            ..EndpointEntry::clone(task)
        };
        let id = node.task_id.as_str().into();
        ingress.endpoints.insert(id, Arc::new(node));
    }
    Arc::make_mut(&mut ingress.services["web"]).ports = ports;
    [overlay, ingress]
}

/// Turns the overlay network into an encrypted one.
fn encrypt(view: &mut NetworkView, lab: &Lab) {
    let options = &mut view.network.spec.as_mut().unwrap().driver_opts;
    options.insert("encrypted".to_owned(), String::new());
    for (host, n) in lab.hosts.iter().zip(11..) {
        edit(view, n, |row| {
            let underlay = std::mem::replace(&mut row.vtep, mesh_addr(&row.node_id).to_string());
            let peer = row.peer.as_mut().unwrap();
            peer.tunnel_key = host.tunnel_key().borrow().clone();
            peer.tunnel_endpoints = vec![underlay];
        });
    }
}

impl Cluster {
    async fn new(is_encrypted: bool) -> Self {
        let lab = Lab::new(3).await;
        let [mut overlay, ingress] = networks();
        if is_encrypted {
            encrypt(&mut overlay, &lab);
        }
        lab.set_network(&overlay).await;
        lab.set_network(&ingress).await;
        let mut tasks = Vec::new();
        for ((host, n), name) in lab.hosts.iter().zip(11..).zip(NAMES) {
            let addr = format!("10.255.0.{n}/16");
            let spec = SandboxSpec {
                ingress: Some(SandboxAttachment::new((&ingress.network.id).into(), addr)),
                ..spec(&[&overlay], n)
            };
            let netns = host.ensure_sandbox(&spec).await.unwrap().netns;
            serve(&netns, 80, name);
            tasks.push(netns);
        }
        Self { lab, tasks }
    }

    /// Returns the client namespace and the address of the two ways into "web" on host 1.
    fn entrances(&self) -> [(PathBuf, &'static str); 2] {
        [(self.tasks[0].clone(), VIP), (self.lab.switch(), PUBLISHED)]
    }

    /// Waits until both ways into "web" on host 1 lead to exactly these tasks, and DNS agrees.
    #[track_caller]
    fn await_backends(&self, names: &[&str]) {
        let expected: BTreeSet<_> = names.iter().map(|name| Some((*name).to_owned())).collect();
        for (client, addr) in self.entrances() {
            eventually(&format!("{addr} leads to {names:?}"), || {
                let reached = (0..6).map(|_| fetch(&client, addr).ok());
                reached.collect::<BTreeSet<_>>() == expected
            });
        }
        eventually("DNS lists the same tasks", || {
            resolve(&self.tasks[0], "tasks.web").unwrap().0.len() == names.len()
        });
    }

    /// Sends traffic until host 1 has measured its paths and probes them often.
    fn warm_up(&self) {
        let begin = Instant::now();
        while begin.elapsed() < Duration::from_millis(2500) {
            self.await_backends(&NAMES);
        }
    }

    /// Makes host 3 drop the packets of host 1 that match an nftables expression.
    fn drop_packets(&self, matching: &str) {
        nft(
            &self.lab.netns(3),
            &format!(
                "add table ip cut; add chain ip cut in {{ type filter hook prerouting priority -400; }};
                 add rule ip cut in ip saddr 192.0.2.1 {matching} drop"
            ),
        );
    }

    fn heal(&self) {
        nft(&self.lab.netns(3), "delete table ip cut");
    }
}

fn nft(netns: &Path, script: &str) {
    let (ok, output) = command(netns, &format!("nft '{script}'"));
    assert!(ok, "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_path_is_avoided_and_fails_no_connection() {
    break_a_path(Cluster::new(false).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_path_is_also_avoided_on_an_encrypted_network() {
    break_a_path(Cluster::new(true).await).await;
}

async fn break_a_path(cluster: Cluster) {
    let listener = within(&cluster.tasks[2], || {
        TcpListener::bind("0.0.0.0:81").unwrap()
    });
    let connect = || TcpStream::connect("10.77.0.13:81").unwrap();
    let mut established = within(&cluster.tasks[0], connect);
    cluster.warm_up();

    cluster.drop_packets("");
    // A third of these connections go to host 3. A retransmitted SYN must go to another host.
    std::thread::scope(|scope| {
        for (client, addr) in (0..3).flat_map(|_| cluster.entrances()) {
            scope.spawn(move || assert_ne!(fetch(&client, addr).expect(addr), "three"));
        }
    });
    cluster.await_backends(&["one", "two"]);
    // Host 2 still reaches host 3.
    assert_eq!(resolve(&cluster.tasks[1], "tasks.web").unwrap().0.len(), 3);

    cluster.heal();
    cluster.await_backends(&NAMES);
    established.write_all(b"!").unwrap();
    listener.accept().unwrap().0.read_exact(&mut [0]).unwrap();
    cluster.lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_connections_of_an_idle_network_move_with_their_first_retransmission() {
    // The second retransmission of a SYN comes after 2 s at the earliest. A busy machine can only add
    // to the time, so one attempt that is faster proves that the first has arrived.
    let mut times = Vec::new();
    while times.last().is_none_or(|it| *it >= Duration::from_secs(2)) {
        assert!(times.len() < 3, "{times:?}");
        times.push(first_connections_after_a_failure().await);
    }
}

/// Returns how long the first connections of a new cluster take once a node drops all packets.
async fn first_connections_after_a_failure() -> Duration {
    let cluster = Cluster::new(false).await;
    // After this round of probes, the next one to a healthy node is seconds away.
    cluster.lab.hosts[0].check(Vec::new()).await.unwrap();
    cluster.drop_packets("");
    let begin = Instant::now();
    std::thread::scope(|scope| {
        for (client, addr) in (0..3).flat_map(|_| cluster.entrances()) {
            scope.spawn(move || assert_ne!(fetch(&client, addr).expect(addr), "three"));
        }
    });
    let elapsed = begin.elapsed();
    cluster.heal();
    cluster.lab.end().await;
    elapsed
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_node_also_notices_a_broken_path() {
    let cluster = Cluster::new(false).await;
    cluster.lab.hosts[0].check(Vec::new()).await.unwrap();
    cluster.drop_packets("");
    eventually("DNS omits the task on host 3", || {
        resolve(&cluster.tasks[0], "tasks.web").unwrap().0 == addrs(&["10.77.0.11", "10.77.0.12"])
    });
    eventually("the path is reported as broken", || {
        let faults = cluster.lab.hosts[0].faults();
        faults.iter().any(|hop| hop.peer_id == "n3")
    });
    cluster.heal();
    cluster.await_backends(&NAMES);
    cluster.lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_packet_loss_nor_a_stopped_agent_removes_a_backend() {
    let mut cluster = Cluster::new(false).await;
    cluster.warm_up();
    cluster.lab.hosts[2].close().await;
    cluster.drop_packets("numgen random mod 10 0");
    let begin = Instant::now();
    while begin.elapsed() < Duration::from_secs(4) {
        assert_eq!(resolve(&cluster.tasks[0], "tasks.web").unwrap().0.len(), 3);
    }
    cluster.heal();
    cluster.lab.hosts[2] = cluster.lab.start(3).await;
    cluster.lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_task_is_skipped_by_every_node() {
    let cluster = Cluster::new(false).await;
    cluster.await_backends(&NAMES);
    // Host 2 cannot speak for the task on host 1.
    let ended = |number| (task_id(number), swarm_network::failover::Transitions::ENDED);
    cluster.lab.hosts[1].set_failed_endpoints([ended(11), ended(12)].into());
    cluster.await_backends(&["one", "three"]);
    cluster.lab.hosts[0].set_failed_endpoints([ended(11)].into());
    cluster.await_backends(&["three"]);
    cluster.lab.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_client_is_reset_although_its_first_prompt_leads_to_a_dead_backend() {
    let cluster = Cluster::new(false).await;
    let [overlay, _] = networks();
    let client = cluster.tasks[0].clone();
    reset_past_a_dead_backend(cluster, overlay, &client, "10.77.0.200:81").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_client_of_a_published_port_is_reset_past_a_dead_backend_too() {
    let cluster = Cluster::new(false).await;
    let [_, mut ingress] = networks();
    let ports = vec![PortConfig {
        published_port: 8081,
        target_port: 81,
        ..PortConfig::default()
    }];
    for n in 11..=13 {
        edit(&mut ingress, n, |row| row.ports = ports.clone());
    }
    Arc::make_mut(&mut ingress.services["web"]).ports = ports;
    let client = cluster.lab.switch();
    reset_past_a_dead_backend(cluster, ingress, &client, "192.0.2.1:8081").await;
}

/// Connects to port 81 of task 12 through `addr`, and expects a reset after that task has gone.
async fn reset_past_a_dead_backend(
    cluster: Cluster,
    mut view: NetworkView,
    client: &Path,
    addr: &'static str,
) {
    let _listener = within(&cluster.tasks[1], || {
        TcpListener::bind("0.0.0.0:81").unwrap()
    });
    let ports = view.endpoints[&task_id(13)].ports.clone();
    let services = view.services.clone();
    add_task(&mut view, 14, 3);
    view.services = services;
    edit(&mut view, 14, |row| {
        place(row, 3);
        row.ports = ports.clone();
    });
    // Returns a table in which only this task is ready. Task 12 is in it only if it is that task.
    let only = |ready: u8| {
        let mut view = view.clone();
        for n in 11..=14 {
            edit(&mut view, n, |row| row.ready = n == ready);
        }
        if ready != 12 {
            view.endpoints.remove(&task_id(12));
        }
        view
    };
    cluster.lab.set_network(&only(12)).await;
    let mut idle = within(client, || TcpStream::connect(addr).unwrap());

    // As after the restore of an earlier state, the table lists a task that no longer exists.
    cluster.lab.set_network(&only(14)).await;
    cluster.lab.set_network(&only(13)).await;
    let mut last = only(13);
    last.endpoints.remove(&task_id(14));
    cluster.lab.set_network(&last).await;
    idle.set_read_timeout(Some(Duration::from_secs(20)))
        .unwrap();
    let error = idle.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    cluster.lab.end().await;
}
