//! The [`Dataplane`] implementation for the Linux kernel.
//!
//! It tracks the objects it has created and turns each call into a comparison of desired and actual
//! state. Kernel calls run on blocking threads.
//!
//! Take locks in this order: (1) `ingress_lock` or a sandbox, (2) a network, (3) `meshes` or
//! `host`, (4) `gateway`, (5) `ingress` or `ipv6`. All other locks are held only briefly and may be
//! taken under any of these. The only locks held across an await are `probing`, `handshake_lock`
//! and `applying`, which is taken after the other two.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use swarm_proto::network::{Driver, GATEWAY_IPV6, INGRESS_IPV6};
use swarm_proto::v1::{BridgeNetwork, CheckNodeResponse, Denial, Hop, Network, NetworkSpec, Trial};
use swarm_proto::{NetworkId, NodeId};
use swarm_sys::owner::Owner;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::bridges::{BridgePlan, DEFAULT, free_subnet};
pub use super::config::DataplaneConfig;
use super::dns::client::DnsClient;
use super::dns::wire::SandboxDns;
use super::drain::Drains;
use super::gateway::Gateway;
use super::host::Host;
use super::host::watcher::HostWatcher;
use super::ingress::is_ingress;
use super::inner::{Inner, Slot};
use super::ipv6::Ipv6Gateway;
use super::mesh::Meshes;
use super::repair::repair_loop;
use super::sandbox::{LiveSandbox, SandboxPlan, is_standalone};
use super::{Dataplane, NetworkError, NetworkView, Sandbox, SandboxSpec, check, failed_to};

/// Builds sandboxes and overlay networks over netlink.
#[derive(Debug)]
pub struct KernelDataplane {
    inner: Arc<Inner>,
    problems: watch::Receiver<Vec<String>>,
    tunnel_key: watch::Receiver<Bytes>,
    background: Mutex<Option<JoinHandle<()>>>,
    /// Serialises updates of the bridges' DNS records.
    dns_lock: tokio::sync::Mutex<()>,
    drains: Drains,
    /// Stops the background loops, at the latest on drop.
    cancel: DropGuard,
}

impl KernelDataplane {
    /// Creates the data plane and starts its background loops. Needs root and a tokio runtime.
    ///
    /// # Errors
    /// Fails if the run directory cannot be created or a netlink socket cannot be opened.
    pub fn new(config: DataplaneConfig) -> Result<Self, NetworkError> {
        let mesh_dir = config.run_dir.join("mesh");
        for directory in [&config.run_dir.join("netns"), &mesh_dir] {
            let made = fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(directory);
            made.map_err(failed_to(format!("create {}", directory.display())))?;
        }
        let open_host = || {
            let netns = config.host_netns.as_ref().map(|path| {
                fs::File::open(path).map_err(failed_to(format!("open {}", path.display())))
            });
            Host::open(netns.transpose()?)
                .map_err(failed_to("open netlink sockets (is this root?)"))
        };
        let host = open_host()?;
        let meshes = Meshes::open(&mesh_dir, open_host()?, config.helper_exe.clone());
        let meshes = meshes.map_err(failed_to(format!("open {}", mesh_dir.display())))?;
        let tunnel_key = meshes.tunnel.keys.announced();
        let watcher = HostWatcher::open(host.fd()).map_err(failed_to(
            "subscribe to the host's network changes".to_owned(),
        ))?;
        let dns = DnsClient::new(&config);
        let inner = Arc::new(Inner {
            ipv6: Mutex::new(Ipv6Gateway::new(config.run_dir.join("ipv6-settings"))),
            config,
            host: Mutex::new(host),
            data_path: Mutex::default(),
            underlay: Mutex::default(),
            underlay_stale: AtomicBool::default(),
            views: Mutex::default(),
            networks: Mutex::default(),
            sandboxes: Mutex::default(),
            gateway: Mutex::new(Gateway {
                vxlan_port: meshes.vxlan_port(),
                ..Gateway::default()
            }),
            ingress_lock: Mutex::default(),
            ingress: Mutex::default(),
            wake_repair: Notify::new(),
            meshes: Mutex::new(meshes),
            reach: Mutex::default(),
            applying: Default::default(),
            probing: Default::default(),
            handshake_lock: Default::default(),
            findings: Mutex::default(),
            dns,
        });
        let cancel = CancellationToken::new();
        let (sender, problems) = watch::channel(Vec::new());
        let background = repair_loop(Arc::clone(&inner), watcher, sender, cancel.clone());
        let checks = check::run(Arc::clone(&inner), cancel.clone());
        let background = async {
            tokio::join!(background, checks);
        };
        Ok(Self {
            inner,
            tunnel_key,
            problems,
            background: Mutex::new(Some(tokio::spawn(background))),
            dns_lock: tokio::sync::Mutex::default(),
            drains: Drains::default(),
            cancel: cancel.drop_guard(),
        })
    }

    /// Stops the background loops and disconnects from the DNS server, for a restart or an upgrade.
    /// Kernel state and the DNS server keep working.
    pub async fn close(&self) {
        self.cancel.token().cancel();
        let background = self.background.lock().take();
        if let Some(background) = background
            && let Err(error) = background.await
        {
            tracing::error!(%error, "the network repair and check loops failed");
        }
        self.inner.dns.close().await;
    }
}

#[async_trait::async_trait]
impl Dataplane for KernelDataplane {
    // Runs every step and returns the first error.
    async fn teardown(&self) -> Result<(), NetworkError> {
        // Clear the desired state first, or the repair loop would recreate the networks.
        self.inner.views.lock().clear();
        let reconciled = self.reconcile(Vec::new()).await;
        self.inner.dns.end().await;
        let gone = self
            .inner
            .blocking(|inner| {
                *inner.findings.lock() = Default::default();
                let forgotten = inner
                    .meshes
                    .lock()
                    .tunnel
                    .keys
                    .forget()
                    .map_err(failed_to("generate a new WireGuard key"));
                let host = inner.host.lock();
                let withdrawn = inner
                    .ipv6
                    .lock()
                    .withdraw(&host)
                    .map_err(failed_to("restore the host's IPv6 settings"));
                inner
                    .gateway
                    .lock()
                    .teardown(&host)
                    .and(withdrawn)
                    .and(forgotten)
            })
            .await;
        reconciled.and(gone)
    }

    async fn reconcile(&self, sandboxes: Vec<SandboxSpec>) -> Result<(), NetworkError> {
        let plans = self.plans(&sandboxes)?;
        // Close DNS sockets first, because they would keep removed namespaces alive.
        self.inner.dns.retain(&plans, false).await?;
        let reconcile = move |inner: &Inner| inner.reconcile(plans);
        self.adopt(false, Vec::new(), reconcile).await
    }

    async fn reconcile_standalone(
        &self,
        bridges: Vec<BridgeNetwork>,
        sandboxes: Vec<SandboxSpec>,
    ) -> Result<(), NetworkError> {
        let bridges = bridges
            .iter()
            .map(BridgePlan::parse)
            .collect::<Result<Vec<_>, _>>()?;
        let is_bridge = |id: &NetworkId| bridges.iter().any(|bridge| bridge.id == *id);
        let plans = sandboxes
            .iter()
            .map(|spec| SandboxPlan::parse(spec, is_bridge))
            .collect::<Result<Vec<_>, _>>()?;
        self.inner.dns.retain(&plans, true).await?;
        let ids: Vec<NetworkId> = bridges.iter().map(|bridge| bridge.id.clone()).collect();
        let reconcile = move |inner: &Inner| inner.reconcile_standalone(bridges, plans);
        self.adopt(true, ids, reconcile).await
    }

    async fn ensure_bridge(&self, bridge: &BridgeNetwork) -> Result<BridgeNetwork, NetworkError> {
        let mut bridge = bridge.clone();
        let (bridge, id) = self
            .inner
            .blocking(move |inner| {
                let id = NetworkId::from(&bridge.id);
                let overlays = inner.overlay_subnets();
                let host = inner.host.lock();
                let mut gateway = inner.gateway.lock();
                let pool = bridge.pool.get_or_insert_default();
                if pool.subnet.is_empty() {
                    let there = gateway.subnet_of(&id).map(|subnet| subnet.to_string());
                    pool.subnet = match there {
                        Some(subnet) => subnet,
                        None => {
                            let routes = host.route.routes();
                            let routes = routes.map_err(failed_to("list the host's routes"))?;
                            let mut taken = gateway.subnets();
                            taken.extend(routes.into_iter().map(|(_, route)| route));
                            taken.extend(overlays);
                            free_subnet(bridge.id == DEFAULT, &taken)?.to_string()
                        }
                    };
                }
                let plan = BridgePlan::parse(&bridge)?;
                let pool = bridge.pool.get_or_insert_default();
                pool.gateway = plan.addr.addr().to_string();
                gateway.add(&host, plan)?;
                Ok((bridge, id))
            })
            .await?;
        self.inner.wake_repair.notify_one();
        self.sync_bridge_dns(vec![id]).await?;
        Ok(bridge)
    }

    async fn remove_bridge(&self, id: &NetworkId) -> Result<(), NetworkError> {
        let of = id.clone();
        self.inner
            .blocking(move |inner| {
                let host = inner.host.lock();
                inner.gateway.lock().remove(&host, &of)
            })
            .await?;
        self.inner.dns.remove_network(id).await
    }

    async fn set_underlay(
        &self,
        node: &NodeId,
        addr: IpAddr,
        port: u16,
    ) -> Result<(), NetworkError> {
        *self.inner.data_path.lock() = Some((node.clone(), addr, port));
        self.inner
            .blocking(move |inner| {
                inner.find_underlay()?;
                let host = inner.host.lock();
                inner.gateway.lock().set_vxlan_port(&host, port)
            })
            .await
    }

    async fn set_network(&self, view: NetworkView) -> Result<Duration, NetworkError> {
        self.inner.set_table(view).await
    }

    async fn forget_network(&self, network: &NetworkId) -> Result<(), NetworkError> {
        let _guard = self.inner.applying.read().await;
        self.inner.views.lock().remove(network);
        self.inner.reach.lock().mtus.remove(network);
        // If this was the ingress network, detach the node. An earlier attempt may have failed.
        let left = network.clone();
        self.inner
            .blocking(move |inner| inner.sync_ingress(&left))
            .await?;
        {
            let mut networks = self.inner.networks.lock();
            if networks.get(network).is_some_and(unused) {
                networks.remove(network);
            }
        }
        self.inner.dns.remove_network(network).await
    }

    async fn ensure_sandbox(&self, spec: &SandboxSpec) -> Result<Sandbox, NetworkError> {
        let plan = self.plan(spec)?;
        let owner = plan.spec.owner.clone();
        let made = self.inner.blocking(move |inner| ensure(inner, plan)).await;
        let Ensured {
            sandbox,
            names,
            bridges,
            existed,
        } = match made {
            Ok(made) => made,
            Err(error) => {
                self.forget_sandbox(&owner);
                return Err(error);
            }
        };
        // Send the records first: the DNS server fails queries for networks it does not know.
        let mut named = self.sync_bridge_dns(bridges).await;
        if named.is_ok() {
            named = self.inner.dns.set_sandbox(names).await;
        }
        if let Err(error) = named {
            if !existed && let Err(undo) = self.remove_sandbox(&owner).await {
                tracing::warn!(%owner, error = %undo, "cannot remove a partially created sandbox");
            }
            return Err(error);
        }
        // Wait for WireGuard handshakes, because the container may connect at once, and DNS and
        // load balancing omit the tasks on nodes that have not completed a handshake.
        let mut views = spec
            .attachments
            .iter()
            .filter_map(|attachment| self.inner.view(&attachment.network_id));
        if views.any(|view| view.network.is(NetworkSpec::is_encrypted))
            && let Err(error) = self.inner.await_handshakes().await
        {
            tracing::warn!(%owner, %error, "cannot apply WireGuard peer state to the networks yet");
        }
        Ok(sandbox)
    }

    async fn drain_sandbox(
        &self,
        owner: &Owner,
        limit: Duration,
        on_wait: &(dyn Fn(usize) + Sync),
    ) {
        let netns = self.inner.sandbox_path(owner);
        if let Err(error) = self.drains.drain(owner, &netns, limit, on_wait).await {
            tracing::warn!(%owner, %error, "cannot drain the container's connections");
        }
    }

    async fn remove_sandbox(&self, owner: &Owner) -> Result<(), NetworkError> {
        let netns = self.inner.sandbox_path(owner);
        if let Err(error) = self.drains.flush(owner, &netns).await {
            tracing::warn!(%owner, %error, "cannot wait for the container's last responses");
        }
        // Close DNS sockets first, because they would keep the namespace alive.
        let named = self.inner.dns.remove_sandbox(owner).await;
        let of = owner.clone();
        let removed = self
            .inner
            .blocking(move |inner| {
                let slot = inner.sandboxes.lock().get(&of).cloned();
                match slot.and_then(|slot| slot.lock().take()) {
                    Some(live) => {
                        let bridges = bridges_of(&live.plan).collect();
                        Ok((inner.destroy_sandbox(live), bridges))
                    }
                    None => Ok((Ok(()), Vec::new())),
                }
            })
            .await;
        self.forget_sandbox(owner);
        let (removed, bridges) = removed?;
        removed.and(named).and(self.sync_bridge_dns(bridges).await)
    }

    async fn held_networks(&self) -> BTreeMap<NetworkId, Network> {
        self.inner
            .blocking(|inner| {
                let built = inner
                    .all_networks()
                    .into_iter()
                    .filter(|(_, slot)| slot.lock().is_some())
                    .map(|(network, _)| network);
                // Macvlan networks have no overlay namespace; they exist only inside their
                // containers.
                let macvlans: Vec<_> = inner
                    .views
                    .lock()
                    .iter()
                    .filter(|(_, view)| view.network.kind() == Driver::Macvlan)
                    .map(|(id, _)| id.clone())
                    .collect();
                Ok(built
                    .chain(macvlans)
                    .filter_map(|network| {
                        let view = inner.view(&network)?;
                        Some((network, view.network.clone()))
                    })
                    .collect())
            })
            .await
            .unwrap_or_default()
    }

    fn gateway_subnet(&self) -> Option<String> {
        let subnet = self.inner.gateway.lock().subnet();
        subnet.map(|subnet| subnet.to_string())
    }

    fn local_subnets(&self) -> Vec<String> {
        let mut own = self.inner.gateway.lock().subnets();
        own.extend([GATEWAY_IPV6, INGRESS_IPV6].map(ipnet::IpNet::V6));
        for view in self.inner.views.lock().values() {
            let is_routed = view.network.is(NetworkSpec::is_routed);
            own.extend(
                view.network
                    .cidrs()
                    .filter(|subnet| is_ingress(view) || (is_routed && subnet.addr().is_ipv6())),
            );
        }
        own.iter().map(ToString::to_string).collect()
    }

    fn tunnel_key(&self) -> watch::Receiver<Bytes> {
        self.tunnel_key.clone()
    }

    fn faults(&self) -> Vec<Hop> {
        self.inner.findings.lock().faults()
    }

    async fn check(&self, trials: Vec<Trial>) -> Result<CheckNodeResponse, NetworkError> {
        check::now(&self.inner, trials).await
    }

    async fn denials(&self) -> Result<Vec<Denial>, NetworkError> {
        self.inner.blocking(check::denials).await
    }

    fn problems(&self) -> watch::Receiver<Vec<String>> {
        self.problems.clone()
    }
}

impl KernelDataplane {
    fn plan(&self, spec: &SandboxSpec) -> Result<SandboxPlan, NetworkError> {
        let gateway = self.inner.gateway.lock();
        SandboxPlan::parse(spec, |id| gateway.bridges.contains_key(id))
    }

    fn plans(&self, specs: &[SandboxSpec]) -> Result<Vec<SandboxPlan>, NetworkError> {
        specs.iter().map(|spec| self.plan(spec)).collect()
    }

    /// Adopts task or standalone sandboxes with `reconcile`, and reverts external changes made
    /// while no agent was running. Then registers the sandboxes and `bridges` with the DNS server.
    async fn adopt(
        &self,
        standalone: bool,
        bridges: Vec<NetworkId>,
        reconcile: impl FnOnce(&Inner) -> Result<(), NetworkError> + Send + 'static,
    ) -> Result<(), NetworkError> {
        let (adopted, mut result) = self
            .inner
            .blocking(move |inner| {
                let result = reconcile(inner);
                // Only log a failure; the repair loop retries.
                if let Err(error) = inner.repair() {
                    tracing::warn!(%error, "cannot repair this host's network");
                }
                let mut adopted = Vec::new();
                for slot in inner.all_sandboxes() {
                    if let Some(live) = slot.lock().as_ref()
                        && is_standalone(&live.plan.spec.owner) == standalone
                    {
                        adopted.push(inner.sandbox_dns(live));
                    }
                }
                Ok((adopted, result))
            })
            .await?;
        result = result.and(self.sync_bridge_dns(bridges).await);
        for names in adopted {
            result = result.and(self.inner.dns.set_sandbox(names).await);
        }
        result
    }

    /// Sends the current DNS records of these bridges to the DNS server.
    async fn sync_bridge_dns(&self, bridges: Vec<NetworkId>) -> Result<(), NetworkError> {
        // Read and send under one lock, so that the newest records are sent last.
        let _guard = self.dns_lock.lock().await;
        for bridge in bridges.iter().filter(|bridge| bridge.as_str() != DEFAULT) {
            if let Some(names) = self.inner.bridge_records(bridge) {
                self.inner.dns.set_network(names).await?;
            }
        }
        Ok(())
    }

    /// Removes a sandbox's entry from the map, unless a concurrent call is recreating the sandbox.
    fn forget_sandbox(&self, owner: &Owner) {
        let mut sandboxes = self.inner.sandboxes.lock();
        if sandboxes.get(owner).is_some_and(unused) {
            sandboxes.remove(owner);
        }
    }
}

/// Whether a slot is empty and only the map refers to it. Slots are cloned only under the map's
/// lock, so the check cannot race.
fn unused<T>(slot: &Slot<T>) -> bool {
    Arc::strong_count(slot) == 1 && slot.lock().is_none()
}

/// The result of creating or updating a sandbox.
struct Ensured {
    sandbox: Sandbox,
    names: SandboxDns,
    /// The bridges whose DNS records must be updated.
    bridges: Vec<NetworkId>,
    existed: bool,
}

fn bridges_of(plan: &SandboxPlan) -> impl Iterator<Item = NetworkId> {
    plan.bridges
        .iter()
        .map(|attachment| attachment.network.clone())
}

fn ensure(inner: &Inner, plan: SandboxPlan) -> Result<Ensured, NetworkError> {
    let owner = plan.spec.owner.clone();
    let slot = inner.sandbox_slot(&owner);
    let mut slot = slot.lock();
    let mut bridges: Vec<NetworkId> = bridges_of(&plan).collect();
    let (mut live, old) = match slot.take() {
        Some(live) => {
            bridges.extend(bridges_of(&live.plan));
            let old = live.plan.clone();
            (live, Some(old))
        }
        None => (new_sandbox(inner, plan.clone())?, None),
    };
    let changed = old.as_ref().is_some_and(|old| *old != plan);
    let replanned = if changed {
        inner.replan(&mut live, plan)
    } else {
        Ok(())
    };
    match (replanned.and_then(|()| inner.build(&mut live)), old) {
        (Ok(()), old) => {
            let ensured = Ensured {
                sandbox: inner.describe(&live),
                names: inner.sandbox_dns(&live),
                bridges,
                existed: old.is_some(),
            };
            *slot = Some(live);
            Ok(ensured)
        }
        // Keep the sandbox despite the error: a running container may need what still works.
        (Err(error), Some(old)) => {
            if changed
                && let Err(undo) = inner
                    .replan(&mut live, old)
                    .and_then(|()| inner.build(&mut live))
            {
                tracing::warn!(%owner, error = %undo, "cannot roll back a sandbox update");
            }
            *slot = Some(live);
            Err(error)
        }
        (Err(error), None) => {
            if let Err(undo) = inner.destroy_sandbox(live) {
                tracing::warn!(%owner, error = %undo, "cannot remove a partially created sandbox");
            }
            Err(error)
        }
    }
}

fn new_sandbox(inner: &Inner, plan: SandboxPlan) -> Result<LiveSandbox, NetworkError> {
    let path = inner.sandbox_path(&plan.spec.owner);
    let step = format!("create the namespace of {}", plan.spec.owner.describe());
    LiveSandbox::open_or_create(&path, plan).map_err(failed_to(step))
}
