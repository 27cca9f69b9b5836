//! The [`Dataplane`] implementation for the Linux kernel, composed of the crate's parts.
//!
//! Kernel calls run on blocking threads. Different sandboxes and overlays are built in parallel;
//! changes to the host's namespace are serialised.
//!
//! # Lock order
//!
//! | Rank | Lock | Held across an await |
//! |---|---|---|
//! | 1 | `Checker::probing`, `Updater::handshakes` or `KernelDataplane::bridge_dns` | yes |
//! | 2 | `Updater::applying` | yes |
//! | 3 | One slot of `Sandboxes`, or `Ingress::membership` | no |
//! | 4 | One slot of `Overlays` | no |
//! | 5 | `Meshes::state`, or the shared `Host` | no |
//! | 6 | `Gateway::state` | no |
//! | 7 | `Gateway::ipv6`, `Gateway::replies`, `Ingress::endpoint` or `Ingress::resets` | no |
//! | 8 | `Proxy::listeners` or `Https::state` | no |
//!
//! Take a lock only while holding locks of a lower rank. All other locks, such as those of `Tables`
//! and `DataPath`, are held briefly and may be taken under any of these.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ipnet::IpNet;
use parking_lot::Mutex;
use swarm_proto::network::{Driver, GATEWAY_IPV6, INGRESS_IPV6, RELAY_TABLE};
use swarm_proto::task_model::Port;
use swarm_proto::v1::{
    BridgeNetwork, CheckNodeResponse, Denial, EncryptionReport, Hop, HostCertificates, Network,
    NetworkSpec, ProxyMetrics, Trial,
};
use swarm_proto::{NetworkId, NodeId};
use swarm_sys::owner::Owner;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::check::{Checker, Subjects};
pub use crate::config::DataplaneConfig;
use crate::dns::client::DnsClient;
use crate::error::{NetworkError, failed_to};
use crate::failover::EndpointStates;
use crate::gateway::{BridgePlan, Gateway, GatewayState};
use crate::host::Host;
use crate::host::watcher::HostWatcher;
use crate::https::Https;
use crate::ingress::Ingress;
use crate::mesh::Meshes;
use crate::model::{Connection, Families, NetworkView, Sandbox, SandboxSpec};
use crate::naming::{NetnsDir, is_standalone};
use crate::overlay::Overlays;
use crate::proxy::Proxy;
use crate::reconcile::{Adopter, Repairer, Targets, Updater};
use crate::sandbox::{Drains, SandboxBuilder, SandboxPlan, Sandboxes, connect, listening_ports};
use crate::sync::blocking;
use crate::tables::Tables;
use crate::underlay::DataPath;
use crate::{Dataplane, Routed, bridges};

/// Builds sandboxes and overlay networks over netlink.
#[derive(Debug)]
pub struct KernelDataplane {
    tables: Arc<Tables>,
    data_path: Arc<DataPath>,
    dns: Arc<DnsClient>,
    meshes: Arc<Meshes>,
    overlays: Arc<Overlays>,
    ingress: Arc<Ingress>,
    gateway: Arc<Gateway>,
    sandboxes: Arc<Sandboxes>,
    drains: Drains,
    adopter: Arc<Adopter>,
    repairer: Arc<Repairer>,
    updater: Arc<Updater>,
    checker: Arc<Checker>,
    https: Arc<Https>,
    /// Serialises updates of the bridges' DNS records.
    bridge_dns: tokio::sync::Mutex<()>,
    tunnel_key: watch::Receiver<Bytes>,
    background: Background,
}

/// The repair loop, the check loops and the loops that restart the proxies.
#[derive(Debug)]
struct Background {
    /// The host problems that the repair loop has found.
    problems: watch::Receiver<Vec<String>>,
    handle: Mutex<Option<JoinHandle<()>>>,
    /// Cancels the loops when this struct is dropped, unless they were stopped earlier.
    cancel: DropGuard,
}

impl Background {
    fn start(
        repairer: Arc<Repairer>,
        watcher: HostWatcher,
        checker: Arc<Checker>,
        proxy: Arc<Proxy>,
        https: Arc<Https>,
    ) -> Self {
        let cancel = CancellationToken::new();
        let (sender, problems) = watch::channel(Vec::new());
        let (mut https_problems, reporter) = (https.problems(), repairer.clone());
        let reports = cancel.clone().run_until_cancelled_owned(async move {
            while https_problems.changed().await.is_ok() {
                reporter.wake();
            }
        });
        let routes = https.run(cancel.clone());
        let repairs = repairer.run(watcher, sender, cancel.clone());
        let checks = checker.run(cancel.clone());
        let restarts = proxy.run(cancel.clone());
        let handle = tokio::spawn(async {
            tokio::join!(repairs, checks, restarts, routes, reports);
        });
        Self {
            problems,
            handle: Mutex::new(Some(handle)),
            cancel: cancel.drop_guard(),
        }
    }

    async fn stop(&self) {
        self.cancel.token().cancel();
        let handle = self.handle.lock().take();
        if let Some(handle) = handle
            && let Err(error) = handle.await
        {
            tracing::error!(%error, "the network repair and check loops failed");
        }
    }
}

impl KernelDataplane {
    /// Creates the data plane and starts its background loops. Needs root and a tokio runtime.
    ///
    /// # Errors
    /// Fails if the run directory cannot be created or a netlink socket cannot be opened.
    pub fn new(config: DataplaneConfig) -> Result<Self, NetworkError> {
        let (dir, mesh_dir) = (NetnsDir::new(&config.run_dir), config.run_dir.join("mesh"));
        create_private_dir(dir.path())?;
        create_private_dir(&mesh_dir)?;
        let host = open_host(&config)?;
        let watcher = HostWatcher::open(host.fd())
            .map_err(failed_to("subscribe to the host's network changes"))?;
        let host = Arc::new(Mutex::new(host));

        let tables = Arc::new(Tables::default());
        let data_path = Arc::new(DataPath::new(host.clone()));
        let meshes = Arc::new(Meshes::open(
            &mesh_dir,
            open_host(&config)?,
            &config,
            tables.clone(),
        )?);
        let dns = Arc::new(DnsClient::new(&config));
        let overlays = Arc::new(Overlays::new(
            dir.clone(),
            tables.clone(),
            data_path.clone(),
            meshes.clone(),
        ));
        let proxy = Arc::new(Proxy::new(&config));
        let https = Arc::new(Https::new(&config));
        let gateway = Arc::new(Gateway::new(
            &config,
            meshes.vxlan_port(),
            host.clone(),
            tables.clone(),
            data_path.clone(),
            proxy.clone(),
        ));
        let ingress = Arc::new(Ingress::new(
            host.clone(),
            tables.clone(),
            data_path.clone(),
            overlays.clone(),
            gateway.clone(),
            proxy.clone(),
            https.clone(),
        ));
        let builder = SandboxBuilder::new(
            host.clone(),
            tables.clone(),
            data_path.clone(),
            overlays.clone(),
            gateway.clone(),
        );
        let sandboxes = Arc::new(Sandboxes::new(
            dir.clone(),
            config.resolv_conf,
            builder,
            tables.clone(),
            gateway.clone(),
        ));
        let adopter = Arc::new(Adopter::new(
            dir,
            meshes.clone(),
            overlays.clone(),
            gateway.clone(),
            ingress.clone(),
            sandboxes.clone(),
        ));
        let repairer = Arc::new(Repairer::new(
            host,
            overlays.clone(),
            gateway.clone(),
            ingress.clone(),
            sandboxes.clone(),
        ));
        let targets = Targets {
            overlays: overlays.clone(),
            ingress: ingress.clone(),
            sandboxes: sandboxes.clone(),
            dns: dns.clone(),
        };
        let updater = Arc::new(Updater::new(
            tables.clone(),
            data_path.clone(),
            meshes.clone(),
            repairer.clone(),
            targets,
        ));
        let subjects = Subjects {
            meshes: meshes.clone(),
            overlays: overlays.clone(),
            sandboxes: sandboxes.clone(),
            dns: dns.clone(),
        };
        let checker = Arc::new(Checker::new(
            &config.run_dir,
            tables.clone(),
            data_path.clone(),
            updater.clone(),
            subjects,
        ));
        Ok(Self {
            tunnel_key: meshes.tunnel_key(),
            background: Background::start(
                repairer.clone(),
                watcher,
                checker.clone(),
                proxy,
                https.clone(),
            ),
            https,
            ingress,
            drains: Drains::default(),
            bridge_dns: tokio::sync::Mutex::default(),
            tables,
            data_path,
            dns,
            meshes,
            overlays,
            gateway,
            sandboxes,
            adopter,
            repairer,
            updater,
            checker,
        })
    }

    /// Stops the background loops and disconnects from the DNS server, for a restart or an upgrade.
    /// Kernel state and the DNS server keep working.
    pub async fn close(&self) {
        self.background.stop().await;
        self.dns.close().await;
    }

    /// Runs the closure `adopt` to take over existing sandboxes, and reverts external changes made
    /// while no agent ran. Then registers the sandboxes and `bridges` with the DNS server.
    async fn adopt(
        &self,
        standalone: bool,
        bridges: &[NetworkId],
        adopt: impl FnOnce(&Adopter) -> Result<(), NetworkError> + Send + 'static,
    ) -> Result<(), NetworkError> {
        let mut result = blocking(&self.adopter, move |adopter| Ok(adopt(adopter))).await?;
        // Only log a failure; the repair loop retries.
        if let Err(error) = blocking(&self.repairer, Repairer::repair).await {
            tracing::warn!(%error, "cannot repair this host's network");
        }
        let adopted = blocking(&self.sandboxes, move |sandboxes| {
            Ok(sandboxes.dns_configs(|owner| is_standalone(owner) == standalone))
        });
        let adopted = adopted.await?;
        result = result.and(self.sync_bridge_dns(bridges).await);
        for config in adopted {
            result = result.and(self.dns.set_sandbox(config).await);
        }
        result
    }

    /// Sends the current DNS records of these bridges to the DNS server.
    async fn sync_bridge_dns(&self, ids: &[NetworkId]) -> Result<(), NetworkError> {
        // Read and send under one lock, so that the newest records are sent last.
        let _guard = self.bridge_dns.lock().await;
        for id in ids.iter().filter(|id| id.as_str() != bridges::DEFAULT) {
            if let Some(records) = self.gateway.dns_records(id) {
                self.dns.set_network(records).await?;
            }
        }
        Ok(())
    }
}

#[async_trait::async_trait]
impl Dataplane for KernelDataplane {
    async fn reconcile(&self, sandboxes: Vec<SandboxSpec>) -> Result<(), NetworkError> {
        let plans = sandboxes.iter().map(|spec| self.sandboxes.plan(spec));
        let plans = plans.collect::<Result<Vec<_>, _>>()?;
        // Close DNS sockets first, because they would keep removed namespaces alive.
        self.dns.retain(&sandboxes, false).await?;
        self.adopt(false, &[], |adopter| adopter.adopt_tasks(plans))
            .await
    }

    async fn reconcile_standalone(
        &self,
        bridges: Vec<BridgeNetwork>,
        sandboxes: Vec<SandboxSpec>,
    ) -> Result<(), NetworkError> {
        let bridges = bridges.iter().map(BridgePlan::parse);
        let bridges = bridges.collect::<Result<Vec<_>, _>>()?;
        let ids: Vec<NetworkId> = bridges.iter().map(|bridge| bridge.id.clone()).collect();
        let plans = sandboxes
            .iter()
            .map(|spec| SandboxPlan::parse(spec, |id| ids.contains(id)));
        let plans = plans.collect::<Result<Vec<_>, _>>()?;
        self.dns.retain(&sandboxes, true).await?;
        self.adopt(true, &ids, |adopter| {
            adopter.adopt_standalone(bridges, plans)
        })
        .await
    }

    async fn ensure_bridge(&self, bridge: &BridgeNetwork) -> Result<BridgeNetwork, NetworkError> {
        let bridge = bridge.clone();
        let bridge = blocking(&self.gateway, |gateway| gateway.ensure_bridge(bridge)).await?;
        self.repairer.wake();
        self.sync_bridge_dns(&[NetworkId::from(&bridge.id)]).await?;
        Ok(bridge)
    }

    async fn remove_bridge(&self, id: &NetworkId) -> Result<(), NetworkError> {
        let bridge = id.clone();
        blocking(&self.gateway, move |gateway| gateway.remove_bridge(&bridge)).await?;
        self.dns.remove_network(id).await
    }

    async fn set_underlay(
        &self,
        node: &NodeId,
        addr: IpAddr,
        port: u16,
    ) -> Result<(), NetworkError> {
        self.data_path.configure(node.clone(), addr, port);
        // Do both updates in one blocking call, so cancellation cannot leave the firewall rules on
        // the old VXLAN port.
        let overlays = Arc::clone(&self.overlays);
        let meshes = Arc::clone(&self.meshes);
        let node = node.clone();
        blocking(&self.gateway, move |gateway| {
            meshes.assign_keys(&node);
            overlays.follow_underlay()?;
            gateway.set_vxlan_port(port)
        })
        .await
    }

    async fn set_network(&self, view: NetworkView) -> Result<Duration, NetworkError> {
        if view.network.id == RELAY_TABLE {
            let underlay = self.data_path.underlay();
            let set = move |meshes: &Meshes| {
                meshes.set_relays(view, underlay);
                Ok(Duration::ZERO)
            };
            return blocking(&self.meshes, set).await;
        }
        let view = self.data_path.through_nat(view.with_mesh_vteps());
        self.updater.set_network(view).await
    }

    fn set_failed_endpoints(&self, failed: EndpointStates) {
        self.tables.set_local_failures(failed);
    }

    async fn forget_network(&self, network: &NetworkId) -> Result<(), NetworkError> {
        if network.as_str() == RELAY_TABLE {
            return blocking(&self.meshes, Meshes::remove_relays).await;
        }
        self.updater.forget_network(network).await
    }

    async fn ensure_sandbox(&self, spec: &SandboxSpec) -> Result<Sandbox, NetworkError> {
        let (owner, plan) = (&spec.owner, self.sandboxes.plan(spec)?);
        let ensured = blocking(&self.sandboxes, |sandboxes| sandboxes.ensure(plan)).await?;
        // Send the records first: the DNS server fails queries for networks it does not know.
        let mut registered = self.sync_bridge_dns(&ensured.bridges).await;
        if registered.is_ok() {
            registered = self.dns.set_sandbox(ensured.dns).await;
        }
        if let Err(error) = registered {
            if !ensured.existed
                && let Err(undo) = self.remove_sandbox(owner).await
            {
                tracing::warn!(%owner, error = %undo, "cannot remove a partially created sandbox");
            }
            return Err(error);
        }
        // Wait for WireGuard handshakes, because the container may connect at once, and DNS and
        // load balancing omit the tasks on nodes that have not completed a handshake.
        let networks = spec
            .attachments
            .iter()
            .map(|attachment| &attachment.network_id);
        let is_encrypted = self
            .tables
            .snapshot(networks)
            .values()
            .any(|view| view.is_encrypted());
        if is_encrypted && let Err(error) = self.updater.await_handshakes().await {
            tracing::warn!(%owner, %error, "cannot update the networks after the WireGuard handshakes; will retry");
        }
        Ok(ensured.sandbox)
    }

    async fn sandbox(&self, owner: &Owner) -> Option<Sandbox> {
        let owner = owner.clone();
        let described = blocking(&self.sandboxes, move |sandboxes| {
            Ok(sandboxes.with(&owner, |live| sandboxes.describe(live)))
        });
        described.await.ok().flatten()
    }

    async fn connect(
        &self,
        owner: &Owner,
        port: u16,
        families: Families,
    ) -> io::Result<Box<dyn Connection>> {
        let netns = self.sandboxes.netns_path(owner);
        let stream = connect(netns, port, families).await?;
        Ok(Box::new(stream))
    }

    async fn drain_sandbox(
        &self,
        owner: &Owner,
        limit: Duration,
        on_wait: &(dyn Fn(usize) + Sync),
    ) {
        let netns = self.sandboxes.netns_path(owner);
        if let Err(error) = self.drains.drain(owner, &netns, limit, on_wait).await {
            tracing::warn!(%owner, %error, "cannot drain the container's connections");
        }
    }

    async fn drain_last_backend(
        &self,
        owner: &Owner,
        limit: Duration,
        routed: &Routed,
        on_wait: &(dyn Fn(usize) + Sync),
    ) {
        let netns = self.sandboxes.netns_path(owner);
        if let Err(error) = self
            .drains
            .drain_last(owner, &netns, limit, routed, on_wait)
            .await
        {
            tracing::warn!(%owner, %error, "cannot drain the container's connections");
        }
    }

    async fn listening_ports(&self, owner: &Owner) -> io::Result<BTreeSet<Port>> {
        listening_ports(self.sandboxes.netns_path(owner)).await
    }

    async fn remove_sandbox(&self, owner: &Owner) -> Result<(), NetworkError> {
        let netns = self.sandboxes.netns_path(owner);
        if let Err(error) = self.drains.flush(owner, &netns).await {
            tracing::warn!(%owner, %error, "cannot wait for the container's pending TCP data to be delivered");
        }
        // Close DNS sockets first, because they would keep the namespace alive.
        let unregistered = self.dns.remove_sandbox(owner).await;
        let owner = owner.clone();
        let removed = blocking(&self.sandboxes, move |sandboxes| {
            Ok(sandboxes.remove(&owner))
        })
        .await?;
        let bridges = self.sync_bridge_dns(&removed.bridges).await;
        removed.result.and(unregistered).and(bridges)
    }

    // Runs every step and returns the first error.
    async fn teardown(&self) -> Result<(), NetworkError> {
        // Clear the desired state first, or the repair loop would recreate the networks.
        self.tables.clear();
        self.https.end().await;
        let sandboxes = self.reconcile(Vec::new()).await;
        // A repair that was in progress may have started the proxy again.
        self.https.end().await;
        self.dns.end().await;
        self.set_certificates(HostCertificates::default()).await;
        self.checker.clear();
        self.overlays.encryption.send_replace(None);
        // Run these steps in one blocking call, so that they finish even if the caller times out.
        let (meshes, ingress) = (Arc::clone(&self.meshes), Arc::clone(&self.ingress));
        let host = blocking(&self.gateway, move |gateway| {
            ingress.end_resets();
            let relays = meshes.remove_relays();
            gateway.teardown().and(relays)
        });
        sandboxes.and(host.await)
    }

    async fn forget_tunnel_key(&self) {
        let reset = blocking(&self.meshes, |meshes| {
            meshes.reset_keys();
            Ok(())
        });
        if let Err(error) = reset.await {
            tracing::warn!(%error, "cannot delete the WireGuard key");
        }
    }

    async fn held_networks(&self) -> BTreeMap<NetworkId, Network> {
        let existing = blocking(&self.overlays, |overlays| Ok(overlays.existing())).await;
        let existing = existing.unwrap_or_default();
        let all = self.tables.all().into_iter();
        all.map(|view| (NetworkId::from(&view.network.id), view.network.clone()))
            // Macvlan networks have no overlay namespace; they exist only inside their containers.
            .filter(|(id, network)| existing.contains(id) || network.kind() == Driver::Macvlan)
            .collect()
    }

    fn gateway_subnet(&self) -> Option<String> {
        self.gateway.subnet().map(|subnet| subnet.to_string())
    }

    fn local_subnets(&self) -> Vec<String> {
        let mut own = self.gateway.read(GatewayState::subnets);
        own.extend([GATEWAY_IPV6, INGRESS_IPV6].map(IpNet::V6));
        for view in self.tables.all() {
            let is_routed = view.network.is(NetworkSpec::is_routed);
            let is_local =
                |subnet: &IpNet| view.is_ingress() || (is_routed && subnet.addr().is_ipv6());
            own.extend(view.network.cidrs().filter(is_local));
        }
        own.iter().map(ToString::to_string).collect()
    }

    fn problems(&self) -> watch::Receiver<Vec<String>> {
        self.background.problems.clone()
    }

    fn tunnel_key(&self) -> watch::Receiver<Bytes> {
        self.tunnel_key.clone()
    }

    fn encryption(&self) -> watch::Receiver<Option<EncryptionReport>> {
        self.overlays.encryption.subscribe()
    }

    fn needs_relay(&self) -> watch::Receiver<bool> {
        self.meshes.needs_relay()
    }

    fn serves_routes(&self) -> bool {
        self.https.is_enabled()
    }

    async fn set_certificates(&self, certificates: HostCertificates) {
        let set = move |https: &Https| {
            https.set_certificates(certificates);
            Ok(())
        };
        // The proxy reports its failures as problems of the node.
        let _ = blocking(&self.https, set).await;
    }

    async fn certificates(&self) -> Option<HostCertificates> {
        let served = blocking(&self.https, |https| Ok(https.certificates()));
        served.await.ok().flatten()
    }

    fn route_problems(&self) -> Vec<String> {
        self.https.problems().borrow().clone()
    }

    async fn https_metrics(&self) -> Option<ProxyMetrics> {
        blocking(&self.https, |https| Ok(https.metrics()))
            .await
            .ok()?
    }

    fn faults(&self) -> Vec<Hop> {
        self.checker.faults()
    }

    async fn check(&self, trials: Vec<Trial>) -> Result<CheckNodeResponse, NetworkError> {
        self.checker.check(trials).await
    }

    async fn denials(&self) -> Result<Vec<Denial>, NetworkError> {
        self.checker.denials().await
    }
}

fn create_private_dir(path: &Path) -> Result<(), NetworkError> {
    let created = fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path);
    created.map_err(failed_to(format!("create {}", path.display())))
}

/// Opens a new set of netlink sockets in the host's namespace.
fn open_host(config: &DataplaneConfig) -> Result<Host, NetworkError> {
    let netns = config
        .host_netns
        .as_ref()
        .map(|path| fs::File::open(path).map_err(failed_to(format!("open {}", path.display()))));
    Host::open(netns.transpose()?).map_err(failed_to("open netlink sockets (requires root)"))
}
