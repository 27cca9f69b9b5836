//! The node's description for the managers: hostname, platform, resources, routes and used ports.
//!
//! Reads `/proc` once. Reads routes and addresses over netlink, and again on each netlink
//! notification, in a loop that [`HostDescription`] owns. Changes nothing on the host.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use ipnet::IpNet;
use swarm_network::Dataplane;
use swarm_network::host::changes::HostChanges;
use swarm_network::host::ports::Taken;
use swarm_network::host::subnets::HostSubnets;
use swarm_proto::level::LEVEL;
use swarm_proto::v1::{
    EncryptionReport, GenericResource, NodeDescription, NodeMachine, Platform, Resources,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::timing::PORTS_INTERVAL;

/// Maximum tasks per node. A Linux bridge has 1023 ports; each task needs one, and a network's
/// subnets need a few more.
const TASKS_MAX: u32 = 1000;
/// Maximum number of routes reported.
const ROUTES_MAX: usize = 1024;

/// An error while reading the node's description.
#[derive(Debug, thiserror::Error)]
pub enum DescriptionError {
    /// Opening a netlink socket or dumping a table failed.
    #[error("cannot read this node's {what} over netlink: {reason}")]
    Netlink {
        /// The data being read: "routes" or "route changes".
        what: &'static str,
        /// The kernel's error.
        reason: String,
    },
    /// Reading a file in `/proc` failed.
    #[error("cannot read {file}: {source}")]
    Proc {
        /// The file's path.
        file: &'static str,
        /// The I/O error.
        source: io::Error,
    },
}

/// The configured parts of the node's description.
#[derive(Clone, Debug, Default)]
pub struct DescriptionConfig {
    /// Hostname; empty = the system's hostname.
    pub hostname: String,
    /// Tells this machine from others with a copy of the node's data directory.
    pub machine: Option<NodeMachine>,
    /// Address that other nodes send VXLAN traffic to.
    pub data_path_addr: String,
    /// Version of this program.
    pub engine_version: String,
    /// Engine labels set by the node's operator.
    pub engine_labels: Vec<(String, String)>,
    /// Generic resources, each unit of which is reserved by one task at a time.
    pub generic_resources: Vec<GenericResource>,
    /// Feature level (the protocol version) to report; `None` = the level of this swarmd binary.
    pub feature_level: Option<u32>,
    /// Whether containers that bind Docker's socket do not get swarmd's.
    pub foreign_docker_socket: bool,
    /// The reasons why the node cannot join overlay networks.
    pub problems: Vec<String>,
}

/// Keeps the node's description up to date. Dropping it ends its loop.
pub struct HostDescription {
    current: watch::Receiver<NodeDescription>,
    cancel: CancellationToken,
    watcher: Option<JoinHandle<()>>,
}

impl HostDescription {
    /// Reads the description and starts watching for changes, in this process's network namespace.
    ///
    /// # Errors
    /// Fails if netlink or `/proc` cannot be read.
    pub async fn start(
        config: DescriptionConfig,
        dataplane: Arc<dyn Dataplane>,
    ) -> Result<Self, DescriptionError> {
        let (sources, first) = Sources::open(config, dataplane).await?;
        let (sender, current) = watch::channel(first);
        let cancel = CancellationToken::new();
        let stopped = cancel.clone();
        let watcher = tokio::spawn(async move {
            tokio::select! {
                () = stopped.cancelled() => {}
                () = sources.follow(&sender) => stopped.cancelled().await,
            }
        });
        Ok(Self {
            current,
            cancel,
            watcher: Some(watcher),
        })
    }

    /// Returns a constant description, for a simulated node.
    #[must_use]
    pub fn fixed(description: NodeDescription) -> Self {
        Self {
            current: watch::channel(description).1,
            cancel: CancellationToken::new(),
            watcher: None,
        }
    }

    /// Watches the description.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<NodeDescription> {
        self.current.clone()
    }

    /// Ends the loop.
    pub async fn stop(mut self) {
        self.cancel.cancel();
        if let Some(watcher) = self.watcher.take() {
            let _ = watcher.await;
        }
    }
}

/// What the changing parts of the description are read from.
struct Sources {
    dataplane: Arc<dyn Dataplane>,
    changes: HostChanges,
    socket: Arc<HostSubnets>,
    taken: Taken,
    /// The problems that were found before the start.
    fixed_problems: Vec<String>,
    problems: watch::Receiver<Vec<String>>,
    tunnel_key: watch::Receiver<Bytes>,
    encryption: watch::Receiver<Option<EncryptionReport>>,
    needs_relay: watch::Receiver<bool>,
}

impl Sources {
    /// Subscribes to the sources, and reads the first description.
    async fn open(
        config: DescriptionConfig,
        dataplane: Arc<dyn Dataplane>,
    ) -> Result<(Self, NodeDescription), DescriptionError> {
        // Subscribe before the first read, so that no change is missed.
        let changes = HostChanges::watch().map_err(netlink("route changes"))?;
        let socket = Arc::new(HostSubnets::open().map_err(netlink("routes"))?);
        let mut first = fixed(&config)?;
        first.routes = routes(&socket, dataplane.local_subnets()).await?;
        first.gateway_subnet = dataplane.gateway_subnet().unwrap_or_default();
        let mut sources = Self {
            changes,
            socket,
            taken: scan_ports(Taken::default()).await,
            fixed_problems: config.problems,
            problems: dataplane.problems(),
            tunnel_key: dataplane.tunnel_key(),
            encryption: dataplane.encryption(),
            needs_relay: dataplane.needs_relay(),
            dataplane,
        };
        first.taken_ports = sources.taken.ports().to_vec();
        first.problems = sources.all_problems();
        first.tunnel_key = sources.tunnel_key.borrow_and_update().clone();
        first.encryption = sources.encryption.borrow_and_update().clone();
        first.needs_relay = *sources.needs_relay.borrow_and_update();
        Ok((sources, first))
    }

    fn all_problems(&mut self) -> Vec<String> {
        [&self.fixed_problems[..], &self.problems.borrow_and_update()].concat()
    }

    /// Publishes each change, until netlink's notifications stop.
    async fn follow(mut self, sender: &watch::Sender<NodeDescription>) {
        let mut look = tokio::time::interval(PORTS_INTERVAL);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                change = self.changes.next() => {
                    if change.is_err() {
                        break;
                    }
                    self.publish_routes(sender).await;
                }
                // The kernel sends no notification when a port is bound, so poll.
                _ = look.tick() => self.publish_ports(sender).await,
                Ok(()) = self.tunnel_key.changed() => {
                    let key = self.tunnel_key.borrow_and_update().clone();
                    sender.send_modify(|description| description.tunnel_key = key);
                }
                Ok(()) = self.encryption.changed() => {
                    let report = self.encryption.borrow_and_update().clone();
                    sender.send_modify(|description| description.encryption = report);
                }
                Ok(()) = self.needs_relay.changed() => {
                    let needs_relay = *self.needs_relay.borrow_and_update();
                    sender.send_modify(|description| description.needs_relay = needs_relay);
                }
                Ok(()) = self.problems.changed() => {
                    let found = self.all_problems();
                    sender.send_modify(|description| description.problems = found);
                }
            }
        }
        tracing::warn!(
            "netlink route notifications have stopped; route changes are no longer detected"
        );
    }

    async fn publish_ports(&mut self, sender: &watch::Sender<NodeDescription>) {
        self.taken = scan_ports(std::mem::take(&mut self.taken)).await;
        sender.send_if_modified(|description| {
            let news = description.taken_ports != self.taken.ports();
            description.taken_ports = self.taken.ports().to_vec();
            news
        });
    }

    async fn publish_routes(&self, sender: &watch::Sender<NodeDescription>) {
        let routes = match routes(&self.socket, self.dataplane.local_subnets()).await {
            Ok(routes) => routes,
            Err(error) => return tracing::warn!(%error, "cannot read the node's routes"),
        };
        let gateway = self.dataplane.gateway_subnet().unwrap_or_default();
        sender.send_if_modified(|description| {
            let news = description.routes != routes || description.gateway_subnet != gateway;
            description.routes = routes;
            description.gateway_subnet = gateway;
            news
        });
    }
}

impl Drop for HostDescription {
    fn drop(&mut self) {
        self.cancel.cancel();
        if let Some(watcher) = &self.watcher {
            watcher.abort();
        }
    }
}

fn netlink(what: &'static str) -> impl Fn(io::Error) -> DescriptionError {
    move |error| DescriptionError::Netlink {
        what,
        reason: error.to_string(),
    }
}

fn fixed(config: &DescriptionConfig) -> Result<NodeDescription, DescriptionError> {
    let hostname = if config.hostname.is_empty() {
        read("/proc/sys/kernel/hostname")?.trim().to_owned()
    } else {
        config.hostname.clone()
    };
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let memory_bytes = mem_total(&read("/proc/meminfo")?);
    Ok(NodeDescription {
        departure: Default::default(),
        hostname,
        platform: Some(Platform {
            architecture: std::env::consts::ARCH.to_owned(),
            os: std::env::consts::OS.to_owned(),
        }),
        resources: Some(Resources {
            nano_cpus: i64::try_from(cpus)
                .unwrap_or(i64::MAX)
                .saturating_mul(1_000_000_000),
            memory_bytes,
        }),
        engine_labels: config.engine_labels.iter().cloned().collect(),
        engine_version: config.engine_version.clone(),
        routes: Vec::new(),
        data_path_addr: config.data_path_addr.clone(),
        trust_root_digest: String::new(),
        issuer_digest: String::new(),
        gateway_subnet: String::new(),
        problems: Vec::new(),
        tasks_max: TASKS_MAX,
        machine: config.machine.clone(),
        feature_level: config.feature_level.unwrap_or(LEVEL),
        taken_ports: Vec::new(),
        generic_resources: config.generic_resources.clone(),
        tunnel_key: Default::default(),
        encryption: None,
        needs_relay: false,
        foreign_docker_socket: config.foreign_docker_socket,
    })
}

async fn scan_ports(known: Taken) -> Taken {
    let look = tokio::task::spawn_blocking(move || known.look());
    look.await
        .map_err(io::Error::other)
        .flatten()
        .unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot list the host's listening ports");
            Taken::default()
        })
}

fn read(file: &'static str) -> Result<String, DescriptionError> {
    std::fs::read_to_string(file).map_err(|source| DescriptionError::Proc { file, source })
}

/// Parses the "MemTotal:  123 kB" line into bytes; 0 if it is missing.
fn mem_total(meminfo: &str) -> i64 {
    meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))
        .and_then(|rest| rest.split_whitespace().next())
        .and_then(|kib| kib.parse::<i64>().ok())
        .map_or(0, |kib| kib.saturating_mul(1024))
}

async fn routes(
    socket: &Arc<HostSubnets>,
    own: Vec<String>,
) -> Result<Vec<String>, DescriptionError> {
    let socket = Arc::clone(socket);
    let reading = tokio::task::spawn_blocking(move || socket.read().map_err(netlink("routes")));
    let found = reading.await.map_err(|error| DescriptionError::Netlink {
        what: "routes",
        reason: error.to_string(),
    })??;
    let own: Vec<IpNet> = own.iter().filter_map(|own| own.parse().ok()).collect();
    Ok(select(found, &own))
}

/// Selects the host's subnets that cluster networks must not overlap. Omits default routes,
/// loopback, multicast and link-local ranges, and swarmd's own node-local subnets (`own`).
fn select(found: BTreeSet<IpNet>, own: &[IpNet]) -> Vec<String> {
    found
        .into_iter()
        .filter(|net| net.prefix_len() > 0)
        .filter(|net| !own.iter().any(|own| own.contains(net)))
        .filter(|net| {
            let addr = net.addr();
            !addr.is_loopback() && !addr.is_multicast() && !is_link_local(addr)
        })
        .take(ROUTES_MAX)
        .map(|net| net.to_string())
        .collect()
}

fn is_link_local(addr: IpAddr) -> bool {
    match addr {
        IpAddr::V4(addr) => addr.is_link_local(),
        IpAddr::V6(addr) => addr.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use swarm_network::fake::FakeDataplane;

    use super::*;

    #[test]
    fn default_routes_own_bridge_and_local_scopes_are_left_out() {
        let nets = [
            "0.0.0.0/0",
            "10.1.0.0/16",
            "127.0.0.0/8",
            "169.254.0.0/16",
            "172.18.0.0/16",
            "172.18.0.1/32",
            "192.168.1.0/24",
            "fe80::/64",
            "fd00::/64",
        ];
        let found = nets.iter().map(|net| net.parse().unwrap()).collect();
        let own = "172.18.0.0/16".parse().unwrap();
        let left = select(found, &[own]);
        assert_eq!(left, ["10.1.0.0/16", "192.168.1.0/24", "fd00::/64"]);
    }

    #[test]
    fn memory_is_read_in_bytes() {
        assert_eq!(mem_total("MemTotal:       16 kB\nMemFree: 1 kB\n"), 16384);
        assert_eq!(mem_total("nothing"), 0);
    }

    #[tokio::test]
    async fn this_host_can_be_described() {
        let dataplane = FakeDataplane::new(Arc::default());
        let config = DescriptionConfig {
            data_path_addr: "10.0.0.1".to_owned(),
            ..Default::default()
        };
        let host = HostDescription::start(config, dataplane).await.unwrap();
        let description = host.watch().borrow().clone();
        assert!(!description.hostname.is_empty());
        let resources = description.resources.unwrap();
        assert!(resources.nano_cpus >= 1_000_000_000 && resources.memory_bytes > 0);
        assert!(!description.routes.iter().any(|r| r == "0.0.0.0/0"));
        host.stop().await;
    }
}
