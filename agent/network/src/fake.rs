//! An in-memory data plane for tests, which records networks, sandboxes and calls.
//!
//! As in the real data plane, an agent restart keeps the sandboxes but loses the endpoint lists.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use swarm_proto::NetworkId;
use swarm_proto::task_model::Port;
use swarm_proto::v1::{BridgeNetwork, Denial, HostCertificates, IpamPool, Network, ProxyMetrics};
use swarm_sys::fuse::Fuse;
use swarm_sys::owner::Owner;
use tokio::sync::watch;

use super::failover::EndpointStates;
use super::{
    Connection, Dataplane, Endpoint, Families, NetworkError, NetworkView, Routed, Sandbox,
    SandboxSpec,
};

/// The recorded state of the fake, and the faults it injects.
#[derive(Clone, Debug, Default)]
pub struct FakeDataplaneState {
    /// The call log, with entries such as "ensure <ID>" and "remove <ID>".
    pub calls: Vec<String>,
    /// The networks passed to `set_network` since the last `reconcile` call.
    pub networks: BTreeMap<NetworkId, NetworkView>,
    /// The endpoints last passed to `set_failed_endpoints`.
    pub failed_endpoints: EndpointStates,
    /// The existing sandboxes, by the ID of their task, container or node.
    pub sandboxes: BTreeMap<String, SandboxSpec>,
    /// The existing bridges, as returned by `ensure_bridge`.
    pub bridges: BTreeMap<NetworkId, BridgeNetwork>,
    /// The source address and UDP port of VXLAN packets.
    pub underlay: Option<(IpAddr, u16)>,
    /// Networks for which `set_network` fails.
    pub broken_networks: BTreeSet<NetworkId>,
    /// The DNS cache lifetime that `set_network` returns.
    pub cache_lifetime: Duration,
    /// Makes `teardown` fail without removing anything.
    pub broken_teardown: bool,
    /// Makes `ensure_sandbox` fail because this port is in use.
    pub port_taken: Option<u32>,
    /// Ports on which `connect` is refused.
    pub closed_ports: BTreeSet<u16>,
    /// The ports at which every sandbox listens; `None` if they cannot be listed.
    pub listening_ports: Option<BTreeSet<Port>>,
    /// Addresses that were assigned to two sandboxes at the same time.
    pub conflicts: Vec<String>,
    /// Connections that network policies have denied.
    pub denials: Vec<Denial>,
    /// The metrics of the HTTPS proxy, if it runs.
    pub https_metrics: Option<ProxyMetrics>,
    /// The certificates of routes.
    pub certificates: HostCertificates,
}

/// A [`Dataplane`] that does not touch the kernel.
#[derive(Debug, Default)]
pub struct FakeDataplane {
    state: watch::Sender<FakeDataplaneState>,
    fuse: Arc<Fuse>,
}

impl FakeDataplane {
    /// Creates a fake data plane. `fuse` injects crashes, and can be shared with other fakes.
    #[must_use]
    pub fn new(fuse: Arc<Fuse>) -> Arc<Self> {
        Arc::new(Self {
            state: watch::Sender::default(),
            fuse,
        })
    }

    /// Returns a copy of the state.
    #[must_use]
    pub fn state(&self) -> FakeDataplaneState {
        self.state.borrow().clone()
    }

    /// Reads the state without copying it.
    pub fn look<T>(&self, look: impl FnOnce(&FakeDataplaneState) -> T) -> T {
        look(&self.state.borrow())
    }

    /// Modifies the state or the injected faults.
    pub fn change(&self, change: impl FnOnce(&mut FakeDataplaneState)) {
        self.state.send_modify(change);
    }

    /// Waits until the state satisfies the predicate.
    pub async fn wait_for(&self, fact: impl FnMut(&FakeDataplaneState) -> bool) {
        let mut state = self.state.subscribe();
        // Cannot fail: `self` owns the sender.
        let _ = state.wait_for(fact).await;
    }

    async fn begin(&self, call: String) {
        self.fuse.point().await;
        self.change(|state| state.calls.push(call));
    }
}

fn is_standalone(spec: &SandboxSpec) -> bool {
    matches!(spec.owner, Owner::Container(_))
}

/// Returns the address at offset `number` in the pool, and the prefix length.
fn numbered(pool: &IpamPool, number: u32) -> Option<(Ipv4Addr, u8)> {
    let subnet: Ipv4Net = pool.subnet.parse().ok()?;
    let first = u32::from(subnet.network());
    Some((Ipv4Addr::from(first + number), subnet.prefix_len()))
}

impl FakeDataplaneState {
    /// Allocates the bridge addresses and host ports that `spec` leaves unset.
    fn allocate(&self, spec: &mut SandboxSpec) -> Vec<Endpoint> {
        let mut endpoints = Vec::new();
        for (number, attachment) in spec.attachments.iter_mut().enumerate() {
            let pool = self.bridges.get(&attachment.network_id);
            let pool = pool.and_then(|bridge| bridge.pool.as_ref());
            if let Some(pool) = pool
                && attachment.addr.is_empty()
            {
                let others = self.sandboxes.values();
                let taken: Vec<_> = others
                    .filter(|other| other.owner != spec.owner)
                    .flat_map(|other| &other.attachments)
                    .map(|attachment| &attachment.addr)
                    .collect();
                let mut free = (2..65000).filter_map(|number| numbered(pool, number));
                let free = free.find_map(|(addr, prefix)| {
                    let addr = format!("{addr}/{prefix}");
                    (!taken.contains(&&addr)).then_some(addr)
                });
                attachment.addr = free.unwrap_or_default();
            }
            endpoints.push(Endpoint {
                network_id: attachment.network_id.clone(),
                addr: attachment.addr.clone(),
                mac: match attachment.mac.as_str() {
                    "" => format!("02:42:00:00:00:{number:02x}"),
                    mac => mac.to_owned(),
                },
                gateway: pool.and_then(|pool| pool.gateway.parse().ok()),
                link: format!("eth{number}"),
            });
        }
        for (port, free) in spec.host_ports.iter_mut().zip(49153..) {
            if port.published_port == 0 {
                port.published_port = free;
            }
        }
        endpoints
    }
}

#[async_trait::async_trait]
impl Dataplane for FakeDataplane {
    fn serves_routes(&self) -> bool {
        true
    }

    async fn set_certificates(&self, certificates: HostCertificates) {
        self.change(|state| state.certificates = certificates);
    }

    async fn certificates(&self) -> Option<HostCertificates> {
        self.look(|state| Some(state.certificates.clone()))
    }

    async fn https_metrics(&self) -> Option<ProxyMetrics> {
        self.look(|state| state.https_metrics.clone())
    }

    async fn denials(&self) -> Result<Vec<Denial>, NetworkError> {
        Ok(self.look(|state| state.denials.clone()))
    }

    async fn reconcile(&self, sandboxes: Vec<SandboxSpec>) -> Result<(), NetworkError> {
        self.begin("reconcile".to_owned()).await;
        self.change(|state| {
            state.networks.clear();
            state.sandboxes.retain(|_, there| {
                is_standalone(there) || sandboxes.iter().any(|spec| spec.owner == there.owner)
            });
        });
        Ok(())
    }

    async fn reconcile_standalone(
        &self,
        bridges: Vec<BridgeNetwork>,
        sandboxes: Vec<SandboxSpec>,
    ) -> Result<(), NetworkError> {
        self.begin("reconcile own".to_owned()).await;
        self.change(|state| {
            state.sandboxes.retain(|_, there| {
                !is_standalone(there) || sandboxes.iter().any(|spec| spec.owner == there.owner)
            });
            let bridges = bridges.into_iter();
            state.bridges = bridges
                .map(|bridge| ((&bridge.id).into(), bridge))
                .collect();
        });
        Ok(())
    }

    async fn ensure_bridge(&self, bridge: &BridgeNetwork) -> Result<BridgeNetwork, NetworkError> {
        self.begin(format!("ensure bridge {}", bridge.id)).await;
        let id = NetworkId::from(&bridge.id);
        let subnets: Vec<_> = self.look(|state| {
            let others = state.bridges.iter().filter(|(other, _)| **other != id);
            others.filter_map(|(_, other)| other.pool.clone()).collect()
        });
        let mut bridge = bridge.clone();
        let pool = bridge.pool.get_or_insert_default();
        if pool.subnet.is_empty() {
            let mut free = (17..32).map(|n| format!("172.{n}.0.0/16"));
            let free = free.find(|free| subnets.iter().all(|pool| pool.subnet != *free));
            pool.subnet = free.ok_or(NetworkError::PoolOverlaps)?;
        } else if subnets.iter().any(|other| other.subnet == pool.subnet) {
            return Err(NetworkError::PoolOverlaps);
        }
        if pool.gateway.is_empty() {
            pool.gateway = numbered(pool, 1).map_or_else(String::new, |(addr, _)| addr.to_string());
        }
        self.change(|state| {
            state.bridges.insert(id, bridge.clone());
        });
        self.fuse.point().await;
        Ok(bridge)
    }

    async fn remove_bridge(&self, id: &NetworkId) -> Result<(), NetworkError> {
        self.begin(format!("remove bridge {id}")).await;
        self.look(|state| {
            let mut attachments = state.sandboxes.values().flat_map(|spec| &spec.attachments);
            if attachments.any(|attachment| attachment.network_id == *id) {
                Err(NetworkError::InUse(id.to_string()))
            } else {
                Ok(())
            }
        })?;
        self.change(|state| {
            state.bridges.remove(id);
        });
        Ok(())
    }

    async fn set_underlay(
        &self,
        _: &swarm_proto::NodeId,
        addr: IpAddr,
        port: u16,
    ) -> Result<(), NetworkError> {
        self.change(|state| state.underlay = Some((addr, port)));
        Ok(())
    }

    async fn set_network(&self, view: NetworkView) -> Result<Duration, NetworkError> {
        let id = NetworkId::from(&view.network.id);
        self.begin(format!("set {id}")).await;
        if self.look(|state| state.broken_networks.contains(&id)) {
            return Err(NetworkError::Kernel {
                step: format!("program network {id}"),
                reason: "broken by the test".to_owned(),
            });
        }
        self.change(|state| {
            state.networks.insert(id, view);
        });
        self.fuse.point().await;
        Ok(self.look(|state| state.cache_lifetime))
    }

    fn set_failed_endpoints(&self, failed: EndpointStates) {
        self.change(|state| state.failed_endpoints = failed);
    }

    async fn forget_network(&self, network: &NetworkId) -> Result<(), NetworkError> {
        self.begin(format!("forget {network}")).await;
        self.change(|state| {
            state.networks.remove(network);
        });
        self.fuse.point().await;
        Ok(())
    }

    async fn ensure_sandbox(&self, spec: &SandboxSpec) -> Result<Sandbox, NetworkError> {
        self.begin(format!("ensure {}", spec.owner)).await;
        self.look(|state| {
            if let Some(port) = state.port_taken {
                return Err(NetworkError::PortTaken {
                    port,
                    program: String::new(),
                });
            }
            for attachment in &spec.attachments {
                let network = &attachment.network_id;
                if !state.networks.contains_key(network) && !state.bridges.contains_key(network) {
                    return Err(NetworkError::Invalid(format!(
                        "network {} was never set",
                        attachment.network_id
                    )));
                }
            }
            Ok(())
        })?;
        let mut spec = spec.clone();
        let endpoints = self.look(|state| state.allocate(&mut spec));
        self.change(|state| {
            for other in state.sandboxes.values() {
                for attachment in &spec.attachments {
                    if other.owner != spec.owner && other.attachments.contains(attachment) {
                        state.conflicts.push(attachment.addr.clone());
                    }
                }
            }
            state.sandboxes.insert(spec.owner.to_string(), spec.clone());
        });
        self.fuse.point().await;
        Ok(Sandbox {
            netns: PathBuf::from(format!("/run/fake/{}", spec.owner)),
            endpoints,
            gateway_addr: Some(IpAddr::from([172, 18, 0, 2])),
            host_addr: Some(IpAddr::from([172, 18, 0, 1])),
            host_ports: spec.host_ports.clone(),
            resolver: Default::default(),
        })
    }

    async fn sandbox(&self, owner: &Owner) -> Option<Sandbox> {
        let exists = self.look(|state| state.sandboxes.contains_key(&owner.to_string()));
        exists.then(|| Sandbox {
            netns: PathBuf::from(format!("/run/fake/{owner}")),
            ..Sandbox::default()
        })
    }

    async fn connect(&self, _: &Owner, port: u16, _: Families) -> io::Result<Box<dyn Connection>> {
        if self.look(|state| state.closed_ports.contains(&port)) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(Box::new(tokio::io::empty()))
    }

    async fn drain_sandbox(&self, owner: &Owner, _: Duration, _: &(dyn Fn(usize) + Sync)) {
        self.begin(format!("drain {owner}")).await;
    }

    async fn drain_last_backend(
        &self,
        owner: &Owner,
        _: Duration,
        _: &Routed,
        _: &(dyn Fn(usize) + Sync),
    ) {
        self.begin(format!("drain {owner}")).await;
    }

    async fn listening_ports(&self, _: &Owner) -> io::Result<BTreeSet<Port>> {
        let ports = self.look(|state| state.listening_ports.clone());
        ports.ok_or_else(|| io::ErrorKind::Unsupported.into())
    }

    async fn remove_sandbox(&self, owner: &Owner) -> Result<(), NetworkError> {
        self.begin(format!("remove {owner}")).await;
        self.change(|state| {
            state.sandboxes.remove(owner.as_str());
        });
        self.fuse.point().await;
        Ok(())
    }

    async fn teardown(&self) -> Result<(), NetworkError> {
        self.begin("teardown".to_owned()).await;
        if self.look(|state| state.broken_teardown) {
            return Err(NetworkError::Kernel {
                step: "remove the gateway bridge".to_owned(),
                reason: "broken by the test".to_owned(),
            });
        }
        self.change(|state| {
            state.sandboxes.retain(|_, spec| is_standalone(spec));
            state.networks.clear();
        });
        Ok(())
    }

    async fn held_networks(&self) -> BTreeMap<NetworkId, Network> {
        self.look(|state| {
            let mut held = BTreeMap::new();
            for attachment in state.sandboxes.values().flat_map(|spec| &spec.attachments) {
                if let Some(view) = state.networks.get(&attachment.network_id) {
                    held.insert(attachment.network_id.clone(), view.network.clone());
                }
            }
            held
        })
    }

    fn gateway_subnet(&self) -> Option<String> {
        Some("172.18.0.0/16".to_owned())
    }

    fn problems(&self) -> watch::Receiver<Vec<String>> {
        watch::channel(Vec::new()).1
    }
}
