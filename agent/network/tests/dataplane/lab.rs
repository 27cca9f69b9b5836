//! Test fixtures: simulated hosts on a switch, with helpers for networks, tasks and traffic.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use nix::sched::{CloneFlags, setns};
use swarm_network::kernel::{DataplaneConfig, KernelDataplane};
use swarm_network::{Dataplane, NetworkView, Sandbox, SandboxAttachment, SandboxSpec};
use swarm_proto::v1::{
    Annotations, EndpointEntry, IpamPool, Network, NetworkSpec, PortConfig, PublishMode,
    ServiceEntry, SubnetState,
};
use swarm_proto::{NetworkId, ServiceId, TaskId};
use swarm_sys::owner::Owner;

pub fn run(command: &str) -> String {
    let output = Command::new("sh").args(["-c", command]).output().unwrap();
    assert!(
        output.status.success(),
        "{command}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Runs `inside` on a thread in that namespace.
pub fn within<T: Send>(netns: &Path, inside: impl FnOnce() -> T + Send) -> T {
    let file = File::open(netns).unwrap();
    std::thread::scope(|scope| {
        scope
            .spawn(|| {
                setns(&file, CloneFlags::CLONE_NEWNET).unwrap();
                inside()
            })
            .join()
            .unwrap()
    })
}

/// Runs a shell command in a namespace and returns (success, output). Includes stderr only on
/// failure, because `ip` prints warnings while another test creates a namespace.
pub fn command(netns: &Path, command: &str) -> (bool, String) {
    within(netns, || {
        let output = Command::new("sh").args(["-c", command]).output().unwrap();
        let mut text = output.stdout;
        if !output.status.success() {
            text.extend(output.stderr);
        }
        (
            output.status.success(),
            String::from_utf8_lossy(&text).into_owned(),
        )
    })
}

static NUMBER: AtomicU32 = AtomicU32::new(0);

/// Hosts 192.0.2.1, .2, … on one switch. The switch, 192.0.2.254, acts as the external network.
pub struct Lab {
    pub name: String,
    pub dir: tempfile::TempDir,
    pub hosts: Vec<Arc<KernelDataplane>>,
}

impl Lab {
    pub async fn new(count: usize) -> Self {
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("swt{}n{number}", std::process::id());
        let dir = tempfile::tempdir().unwrap();
        run(&format!(
            "ip netns add {name}s; ip -n {name}s link set lo up;
             ip -n {name}s link add sw type bridge; ip -n {name}s addr add 192.0.2.254/24 dev sw; ip -n {name}s link set sw up"
        ));
        for n in 1..=count {
            run(&format!(
                "ip netns add {name}h{n}; ip -n {name}h{n} link set lo up;
                 ip -n {name}s link add p{n} type veth peer name up0 netns {name}h{n};
                 ip -n {name}s link set p{n} master sw up;
                 ip -n {name}h{n} addr add 192.0.2.{n}/24 dev up0; ip -n {name}h{n} link set up0 up"
            ));
        }
        let mut lab = Self {
            name,
            dir,
            hosts: Vec::new(),
        };
        for n in 1..=count {
            let host = lab.start(n).await;
            host.reconcile(vec![]).await.unwrap();
            lab.hosts.push(host);
        }
        lab
    }

    pub fn netns(&self, host: usize) -> PathBuf {
        format!("/run/netns/{}h{host}", self.name).into()
    }

    pub fn switch(&self) -> PathBuf {
        format!("/run/netns/{}s", self.name).into()
    }

    pub fn run_dir(&self, host: usize) -> PathBuf {
        self.dir.path().join(format!("h{host}"))
    }

    /// Replaces the hosts' resolv.conf.
    pub fn set_resolv_conf(&self, text: &str) {
        let new = self.dir.path().join("new");
        std::fs::write(&new, text).unwrap();
        std::fs::rename(new, self.dir.path().join("resolv.conf")).unwrap();
    }

    /// Starts a data plane on `host`, as a new agent would.
    pub async fn start(&self, host: usize) -> Arc<KernelDataplane> {
        let resolv_conf = self.dir.path().join("resolv.conf");
        if !resolv_conf.exists() {
            self.set_resolv_conf("nameserver 192.0.2.254\n");
        }
        let dataplane = KernelDataplane::new(DataplaneConfig {
            host_netns: Some(self.netns(host)),
            resolv_conf,
            ..DataplaneConfig::new(self.run_dir(host), env!("CARGO_BIN_EXE_swarm-names").into())
        })
        .unwrap();
        let addr = Ipv4Addr::new(192, 0, 2, host as u8);
        dataplane
            .set_underlay(&format!("n{host}").into(), IpAddr::V4(addr), 4789)
            .await
            .unwrap();
        Arc::new(dataplane)
    }

    pub async fn set_network(&self, view: &NetworkView) {
        for host in &self.hosts {
            host.set_network(view.clone()).await.unwrap();
        }
    }

    pub async fn end(self) {
        for host in &self.hosts {
            host.teardown().await.unwrap();
            host.close().await;
        }
        for n in 1..=self.hosts.len() {
            let left = std::fs::read_dir(self.run_dir(n).join("netns"))
                .unwrap()
                .count();
            assert_eq!(left, 0, "namespaces left on host {n}");
            let (_, links) = command(&self.netns(n), "ip -o link");
            let links: Vec<_> = links
                .lines()
                .filter(|line| line.starts_with(|c: char| c.is_ascii_digit()))
                .collect();
            assert_eq!(links.len(), 2, "links left: {links:?}");
            let (_, rules) = command(&self.netns(n), "nft list ruleset");
            assert_eq!(rules.trim(), "", "rules left");
            let routing =
                "ip rule; ip -6 rule; ip route show table all; ip -6 route show table all";
            let (_, routing) = command(&self.netns(n), routing);
            for table in [" 13982100", "lookup 101"] {
                assert!(!routing.contains(table), "routing left: {routing}");
            }
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // Clean up mounts and helper processes even after a failed test.
        let dir = self.dir.path().display();
        let _ = Command::new("sh")
            .args([
                "-c",
                &format!(
                    "for m in $(grep -o '{dir}[^ ]*' /proc/mounts); do umount -l $m; done;
                     for p in $(grep -al -- '{dir}' /proc/[0-9]*/cmdline | cut -d/ -f3); do
                       [ \"$(cat /proc/$p/comm)\" = swarm-names ] && kill -9 $p; done;
                     for n in $(ip netns list | grep -o '^{}[sh][0-9]*'); do ip netns del $n; done",
                    self.name
                ),
            ])
            .output();
    }
}

pub fn network(id: &str, subnet: &str, vni: u32, internal: bool) -> NetworkView {
    NetworkView {
        network: Network {
            id: id.repeat(25),
            spec: Some(NetworkSpec {
                annotations: Some(Annotations {
                    name: format!("net{id}"),
                    ..Default::default()
                }),
                driver: "overlay".into(),
                internal,
                ..Default::default()
            }),
            subnets: vec![SubnetState {
                pool: Some(IpamPool {
                    subnet: subnet.into(),
                    ..Default::default()
                }),
                vni,
            }],
            ..Default::default()
        },
        ..Default::default()
    }
}

pub fn task_id(n: u8) -> TaskId {
    format!("{n:02}{}", "t".repeat(23)).into()
}

pub fn owner(n: u8) -> Owner {
    Owner::Task(task_id(n))
}

/// Adds task `n` of service "web" on `host`, with the subnet address that ends in `n`.
pub fn add_task(view: &mut NetworkView, n: u8, host: u8) {
    let task = task_id(n);
    let vni = view.network.subnets[0].vni;
    let subnet = &view.network.subnets[0].pool.as_ref().unwrap().subnet;
    let (base, length) = subnet.split_once('/').unwrap();
    let base = base.trim_end_matches('0').to_owned();
    view.endpoints.insert(
        task.clone(),
        Arc::new(EndpointEntry {
            network_id: view.network.id.clone(),
            task_id: task.to_string(),
            service_id: "web".into(),
            slot: u64::from(n),
            addr: format!("{base}{n}/{length}"),
            vtep: format!("192.0.2.{host}"),
            vni,
            ready: true,
            ..Default::default()
        }),
    );
    view.services.insert(
        ServiceId::from("web"),
        Arc::new(ServiceEntry {
            network_id: view.network.id.clone(),
            service_id: "web".into(),
            name: "web".into(),
            vip: format!("{base}200"),
            aliases: vec!["www".into()],
            ..Default::default()
        }),
    );
}

pub fn spec(views: &[&NetworkView], n: u8) -> SandboxSpec {
    SandboxSpec {
        isolated: false,
        owner: owner(n),
        name: format!("web.{n}.{}", task_id(n)),
        attachments: views
            .iter()
            .map(|view| {
                let addr = view.endpoints[&task_id(n)].addr.as_str();
                SandboxAttachment::new(NetworkId::from(&view.network.id), addr)
            })
            .collect(),
        ingress: None,
        host_ports: vec![],
        nameservers: vec![],
        search: vec![],
    }
}

/// Sends `text` to every client, until the process exits.
pub fn serve(netns: &Path, port: u16, text: &'static str) {
    serve_at(netns, (Ipv4Addr::UNSPECIFIED, port).into(), text);
}

pub fn serve_at(netns: &Path, at: SocketAddr, text: &'static str) {
    let listener = within(netns, || TcpListener::bind(at).unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut stream = stream;
            let _ = stream.write_all(text.as_bytes());
        }
    });
}

pub fn fetch(netns: &Path, addr: &str) -> std::io::Result<String> {
    let addr: SocketAddr = addr.parse().unwrap();
    within(netns, || {
        let mut stream = TcpStream::connect_timeout(&addr, Duration::from_secs(3))?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok(text)
    })
}

pub async fn two_hosts() -> (Lab, NetworkView, Sandbox, Sandbox) {
    two_hosts_on("10.77.0.0/24").await
}

pub async fn two_hosts_on(subnet: &str) -> (Lab, NetworkView, Sandbox, Sandbox) {
    let lab = Lab::new(2).await;
    let mut view = network("a", subnet, 5000, false);
    add_task(&mut view, 11, 1);
    add_task(&mut view, 12, 2);
    lab.set_network(&view).await;
    let one = lab.hosts[0]
        .ensure_sandbox(&spec(&[&view], 11))
        .await
        .unwrap();
    let two = lab.hosts[1]
        .ensure_sandbox(&spec(&[&view], 12))
        .await
        .unwrap();
    (lab, view, one, two)
}

pub fn edit(view: &mut NetworkView, n: u8, change: impl FnOnce(&mut EndpointEntry)) {
    let entry = view.endpoints.get_mut(&task_id(n)).unwrap();
    change(Arc::make_mut(entry));
}

/// Resolves a name from inside a container, and returns the addresses and the response code.
pub fn resolve(netns: &Path, name: &str) -> Option<(Vec<IpAddr>, String)> {
    resolve_as(RecordType::A, netns, name)
}

pub fn resolve_as(kind: RecordType, netns: &Path, name: &str) -> Option<(Vec<IpAddr>, String)> {
    let socket = within(netns, || UdpSocket::bind("0.0.0.0:0").unwrap());
    socket
        .set_read_timeout(Some(Duration::from_secs(3)))
        .unwrap();
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    socket
        .send_to(&query.to_vec().unwrap(), "127.0.0.11:53")
        .ok()?;
    let mut buffer = [0; 4096];
    let length = socket.recv(&mut buffer).ok()?;
    let answer = Message::from_vec(&buffer[..length]).unwrap();
    let mut addrs: Vec<IpAddr> = answer
        .answers
        .iter()
        .filter_map(|record| record.data.ip_addr())
        .collect();
    addrs.sort();
    Some((addrs, format!("{:?}", answer.metadata.response_code)))
}

pub fn addrs(texts: &[&str]) -> Vec<IpAddr> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

/// Returns the PID of the DNS helper that uses `run_dir`, if it is running.
pub fn helper(run_dir: &Path) -> Option<i32> {
    let dir = run_dir.to_str().unwrap();
    std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .find_map(|entry| {
            let pid: i32 = entry.file_name().to_str()?.parse().ok()?;
            let line = std::fs::read(entry.path().join("cmdline")).ok()?;
            let line = String::from_utf8_lossy(&line).into_owned();
            let mut words = line.split('\0');
            (words.next()?.ends_with("swarm-names") && words.any(|word| word == dir)).then_some(pid)
        })
}

pub fn port(published: u32, target: u32) -> PortConfig {
    PortConfig {
        target_port: target,
        published_port: published,
        publish_mode: PublishMode::Host.into(),
        ..Default::default()
    }
}

/// Polls until `fact` is true; panics after a minute.
#[track_caller]
pub fn eventually(what: &str, mut fact: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !fact() {
        let waited = begin.elapsed();
        assert!(waited < Duration::from_secs(60), "never came true: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
