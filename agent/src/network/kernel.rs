//! The dataplane on the Linux kernel.
//!
//! The thin shell around the pure parts: it remembers what it has made, and turns each call into a
//! comparison of what is wanted with what is there. Kernel calls run on threads that may block.
//!
//! Locks are taken in this order: `placing` or a sandbox, a network, `meshes` or `host`, `gateway`, `place` or `ipv6`. Under any
//! of them the others are held for a moment. Only `probing`, `settling` and then `applying` are held across an await.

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
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::bridges::{BridgePlan, DEFAULT, free_subnet};
use super::check;
pub use super::config::DataplaneConfig;
use super::drain::Drains;
use super::gateway::Gateway;
use super::host::Host;
use super::host::watcher::HostWatcher;
use super::ingress::is_ingress;
use super::inner::{Inner, Slot};
use super::ipv6::Ipv6Gateway;
use super::keeper::keep;
use super::mesh::Meshes;
use super::names::client::Names;
use super::names::wire::SandboxNames;
use super::sandbox::{LiveSandbox, SandboxPlan, is_persons};
use super::{Dataplane, NetworkError, NetworkView, Sandbox, SandboxSpec, failed_to};
use crate::owner::Owner;

/// Builds sandboxes and overlay networks over netlink.
#[derive(Debug)]
pub struct KernelDataplane {
    inner: Arc<Inner>,
    problems: watch::Receiver<Vec<String>>,
    tunnel_key: watch::Receiver<Bytes>,
    keeper: Mutex<Option<JoinHandle<()>>>,
    /// Held by whoever tells the name server of bridges.
    naming: tokio::sync::Mutex<()>,
    drains: Drains,
    /// Ends the keeper, at the latest with this.
    cancel: DropGuard,
}

impl KernelDataplane {
    /// Call it inside a tokio runtime, as root.
    ///
    /// # Errors
    /// The run directory or a netlink socket cannot be made.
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
        let meshes = Meshes::open(&mesh_dir, open_host()?, config.names_exe.clone());
        let meshes = meshes.map_err(failed_to(format!("open {}", mesh_dir.display())))?;
        let tunnel_key = meshes.tunnel.keys.announced();
        let watcher = HostWatcher::open(host.fd()).map_err(failed_to(
            "listen to changes of this host's network".to_owned(),
        ))?;
        let names = Names::new(&config);
        let inner = Arc::new(Inner {
            ipv6: Mutex::new(Ipv6Gateway::new(config.run_dir.join("ipv6-settings"))),
            config,
            host: Mutex::new(host),
            data_path: Mutex::default(),
            underlay: Mutex::default(),
            behind: AtomicBool::default(),
            views: Mutex::default(),
            networks: Mutex::default(),
            sandboxes: Mutex::default(),
            gateway: Mutex::new(Gateway {
                vxlan_port: meshes.vxlan_port(),
                ..Gateway::default()
            }),
            placing: Mutex::default(),
            place: Mutex::default(),
            look: Notify::new(),
            meshes: Mutex::new(meshes),
            reach: Mutex::default(),
            applying: Default::default(),
            probing: Default::default(),
            settling: Default::default(),
            findings: Mutex::default(),
            names,
        });
        let cancel = CancellationToken::new();
        let (sender, problems) = watch::channel(Vec::new());
        let keeper = keep(Arc::clone(&inner), watcher, sender, cancel.clone());
        let checks = check::run(Arc::clone(&inner), cancel.clone());
        let keeper = async {
            tokio::join!(keeper, checks);
        };
        Ok(Self {
            inner,
            tunnel_key,
            problems,
            keeper: Mutex::new(Some(tokio::spawn(keeper))),
            naming: tokio::sync::Mutex::default(),
            drains: Drains::default(),
            cancel: cancel.drop_guard(),
        })
    }

    /// Lets go of the name server and ends what runs in this process; everything in the kernel stays
    /// and works on. For a restart or an upgrade of this process.
    pub async fn close(&self) {
        self.cancel.token().cancel();
        let keeper = self.keeper.lock().take();
        if let Some(keeper) = keeper
            && let Err(error) = keeper.await
        {
            tracing::error!(%error, "the keeper of the host's network");
        }
        self.inner.names.close().await;
    }
}

#[async_trait::async_trait]
impl Dataplane for KernelDataplane {
    // The first step that failed is the error; the others are done all the same.
    async fn teardown(&self) -> Result<(), NetworkError> {
        // Or what they ask for would be put back.
        self.inner.views.lock().clear();
        let reconciled = self.reconcile(Vec::new()).await;
        self.inner.names.end().await;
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
                    .map_err(failed_to("make a new WireGuard key"));
                let host = inner.host.lock();
                let withdrawn = inner
                    .ipv6
                    .lock()
                    .withdraw(&host)
                    .map_err(failed_to("take back our settings of IPv6"));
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
        // Before the namespaces go, or the name server would keep them.
        self.inner.names.retain(&plans, false).await?;
        let reconcile = move |inner: &Inner| inner.reconcile(plans);
        self.adopt(false, Vec::new(), reconcile).await
    }

    async fn reconcile_own(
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
        self.inner.names.retain(&plans, true).await?;
        let ids: Vec<NetworkId> = bridges.iter().map(|bridge| bridge.id.clone()).collect();
        let reconcile = move |inner: &Inner| inner.reconcile_own(bridges, plans);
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
        self.inner.look.notify_one();
        self.tell_names(vec![id]).await?;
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
        self.inner.names.remove_network(id).await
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
        let _turn = self.inner.applying.read().await;
        self.inner.views.lock().remove(network);
        self.inner.reach.lock().mtus.remove(network);
        // It may have been the ingress network, and an earlier attempt may have failed.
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
        self.inner.names.remove_network(network).await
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
        // The tables first: a name server does not answer for networks of which it knows nothing.
        let mut named = self.tell_names(bridges).await;
        if named.is_ok() {
            named = self.inner.names.set_sandbox(names).await;
        }
        if let Err(error) = named {
            if !existed && let Err(undo) = self.remove_sandbox(&owner).await {
                tracing::warn!(%owner, error = %undo, "undoing a sandbox");
            }
            return Err(error);
        }
        // Its program may call at once, and finds only tasks on nodes that were heard.
        let mut views = spec
            .attachments
            .iter()
            .filter_map(|place| self.inner.view(&place.network_id));
        if views.any(|view| view.network.is(NetworkSpec::is_encrypted))
            && let Err(error) = self.inner.settle().await
        {
            tracing::warn!(%owner, %error, "networks do not follow their tunnels yet");
        }
        Ok(sandbox)
    }

    async fn callers_gone(&self, owner: &Owner, limit: Duration, say: &(dyn Fn(usize) + Sync)) {
        let netns = self.inner.sandbox_path(owner);
        if let Err(error) = self.drains.drain(owner, &netns, limit, say).await {
            tracing::warn!(%owner, %error, "cannot drain the container's connections");
        }
    }

    async fn remove_sandbox(&self, owner: &Owner) -> Result<(), NetworkError> {
        let netns = self.inner.sandbox_path(owner);
        if let Err(error) = self.drains.flush(owner, &netns).await {
            tracing::warn!(%owner, %error, "cannot wait for the container's last responses");
        }
        // Its sockets would keep the namespace.
        let named = self.inner.names.remove_sandbox(owner).await;
        let of = owner.clone();
        let removed = self
            .inner
            .blocking(move |inner| {
                let slot = inner.sandboxes.lock().get(&of).cloned();
                match slot.and_then(|slot| slot.lock().take()) {
                    Some(live) => {
                        let bridges = bridges_of(&live.plan).collect();
                        Ok((inner.dismantle(live), bridges))
                    }
                    None => Ok((Ok(()), Vec::new())),
                }
            })
            .await;
        self.forget_sandbox(owner);
        let (removed, bridges) = removed?;
        removed.and(named).and(self.tell_names(bridges).await)
    }

    async fn held_networks(&self) -> BTreeMap<NetworkId, Network> {
        self.inner
            .blocking(|inner| {
                let built = inner
                    .all_networks()
                    .into_iter()
                    .filter(|(_, slot)| slot.lock().is_some())
                    .map(|(network, _)| network);
                // Of these only their containers have anything.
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

    fn own_subnets(&self) -> Vec<String> {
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

    /// Has `reconcile` adopt sandboxes of tasks, or of persons, puts right what was changed while nobody watched, and has the
    /// name server serve them and tell of these bridges, whether or not it has outlived us.
    async fn adopt(
        &self,
        persons: bool,
        bridges: Vec<NetworkId>,
        reconcile: impl FnOnce(&Inner) -> Result<(), NetworkError> + Send + 'static,
    ) -> Result<(), NetworkError> {
        let (adopted, mut result) = self
            .inner
            .blocking(move |inner| {
                let result = reconcile(inner);
                // A failure is told, and tried again by the keeper.
                if let Err(error) = inner.mend() {
                    tracing::warn!(%error, "mending this host's network");
                }
                let mut adopted = Vec::new();
                for slot in inner.all_sandboxes() {
                    if let Some(live) = slot.lock().as_ref()
                        && is_persons(&live.plan.spec.owner) == persons
                    {
                        adopted.push(inner.names_of(live));
                    }
                }
                Ok((adopted, result))
            })
            .await?;
        result = result.and(self.tell_names(bridges).await);
        for names in adopted {
            result = result.and(self.inner.names.set_sandbox(names).await);
        }
        result
    }

    /// Tells the name server who is on these bridges now.
    async fn tell_names(&self, bridges: Vec<NetworkId>) -> Result<(), NetworkError> {
        // Read and told by one at a time, so that the newest is told last.
        let _turn = self.naming.lock().await;
        for bridge in bridges.iter().filter(|bridge| bridge.as_str() != DEFAULT) {
            if let Some(names) = self.inner.names_on(bridge) {
                self.inner.names.set_network(names).await?;
            }
        }
        Ok(())
    }

    /// Forgets a sandbox's slot, unless someone has begun to make it again.
    fn forget_sandbox(&self, owner: &Owner) {
        let mut sandboxes = self.inner.sandboxes.lock();
        if sandboxes.get(owner).is_some_and(unused) {
            sandboxes.remove(owner);
        }
    }
}

/// Nothing is in it, and nobody but the map holds it: it is only ever cloned under the map's lock.
fn unused<T>(slot: &Slot<T>) -> bool {
    Arc::strong_count(slot) == 1 && slot.lock().is_none()
}

/// A sandbox as `ensure_sandbox` has made or changed it.
struct Ensured {
    sandbox: Sandbox,
    names: SandboxNames,
    /// On which others have to learn of it.
    bridges: Vec<NetworkId>,
    existed: bool,
}

fn bridges_of(plan: &SandboxPlan) -> impl Iterator<Item = NetworkId> {
    plan.bridges.iter().map(|place| place.network.clone())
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
                names: inner.names_of(&live),
                bridges,
                existed: old.is_some(),
            };
            *slot = Some(live);
            Ok(ensured)
        }
        // A container may be running in it: better a part of its network than none.
        (Err(error), Some(old)) => {
            if changed
                && let Err(undo) = inner
                    .replan(&mut live, old)
                    .and_then(|()| inner.build(&mut live))
            {
                tracing::warn!(%owner, error = %undo, "undoing a change of a sandbox");
            }
            *slot = Some(live);
            Err(error)
        }
        (Err(error), None) => {
            if let Err(undo) = inner.dismantle(live) {
                tracing::warn!(%owner, error = %undo, "undoing a sandbox");
            }
            Err(error)
        }
    }
}

fn new_sandbox(inner: &Inner, plan: SandboxPlan) -> Result<LiveSandbox, NetworkError> {
    let path = inner.sandbox_path(&plan.spec.owner);
    let step = format!("create the namespace of {}", plan.spec.owner.in_words());
    LiveSandbox::open_or_create(&path, plan).map_err(failed_to(step))
}
