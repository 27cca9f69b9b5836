//! The shared state of the kernel data plane, and the steps that build and remove sandboxes and
//! networks.
//!
//! Every step inspects the existing state and is idempotent, so running it again also repairs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ipnet::{IpNet, Ipv4Net};
use parking_lot::Mutex;
use swarm_proto::network::{Driver, mesh_addr, tunnel_port};
use swarm_proto::v1::NetworkSpec;
use swarm_proto::{NetworkId, NodeId};
use swarm_sys::owner::Owner;
use tokio::sync::Notify;

use super::bridges::overlap;
use super::check::findings::Findings;
use super::config::DataplaneConfig;
use super::dns::client::DnsClient;
use super::gateway::{Gateway, Lease, gateway_id};
use super::host::{Host, netns};
use super::ingress::node::IngressEndpoint;
use super::ipv6::{self, Ipv6Gateway};
use super::mesh::Meshes;
use super::overlay::{Forwarding, Overlay, OverlayConfig, SANDBOX_LINKS, Underlay, short};
use super::sandbox::{BridgeAttachment, LiveSandbox, SandboxPlan, is_standalone, label};
use super::{BRIDGE, NetworkError, NetworkView, failed_to};

pub(super) const NETWORK_FILE: &str = "net-";
/// The MTU of the gateway bridge while the underlay is unknown.
const ETHERNET_MTU: u32 = 1500;

pub(super) type Slot<T> = Arc<Mutex<Option<T>>>;

/// Reachability and path MTU of other nodes, as they affect this node's networks.
#[derive(Debug, Default)]
pub(super) struct Reachability {
    /// The mesh (in-tunnel) addresses of the nodes with no WireGuard handshake yet.
    pub(super) without_handshake: BTreeSet<String>,
    /// The lowest path MTU of each network; see [`Meshes::mtus`].
    pub(super) mtus: HashMap<NetworkId, u32>,
    /// Networks to reprogram, because reachability or a path MTU changed or an update failed.
    pub(super) stale: BTreeSet<NetworkId>,
}

#[derive(Debug)]
pub(super) struct Inner {
    pub(super) config: DataplaneConfig,
    pub(super) host: Mutex<Host>,
    /// The configured node ID, data-path address and VXLAN port. The host may lack that address.
    pub(super) data_path: Mutex<Option<(NodeId, IpAddr, u16)>>,
    pub(super) underlay: Mutex<Option<Underlay>>,
    /// Set while some network has not been updated for the last change of `underlay`.
    pub(super) underlay_stale: AtomicBool,
    pub(super) views: Mutex<HashMap<NetworkId, Arc<NetworkView>>>,
    pub(super) networks: Mutex<HashMap<NetworkId, Slot<Overlay>>>,
    pub(super) sandboxes: Mutex<HashMap<Owner, Slot<LiveSandbox>>>,
    pub(super) gateway: Mutex<Gateway>,
    /// Serialises attaching the node to the ingress network and detaching it.
    pub(super) ingress_lock: Mutex<()>,
    /// The node's endpoint on the ingress network.
    pub(super) ingress: Mutex<IngressEndpoint>,
    /// Wakes the repair loop after a change of the desired state.
    pub(super) wake_repair: Notify,
    pub(super) dns: DnsClient,
    pub(super) ipv6: Mutex<Ipv6Gateway>,
    pub(super) meshes: Mutex<Meshes>,
    pub(super) reach: Mutex<Reachability>,
    /// Read-locked while one network is updated; write-locked while stale networks are reapplied.
    pub(super) applying: tokio::sync::RwLock<()>,
    /// Serialises WireGuard handshake polling.
    pub(super) handshake_lock: tokio::sync::Mutex<()>,
    /// Serialises probe rounds.
    pub(super) probing: tokio::sync::Mutex<()>,
    pub(super) findings: Mutex<Findings>,
}

impl Inner {
    pub(super) fn netns_dir(&self) -> PathBuf {
        self.config.run_dir.join("netns")
    }

    pub(super) fn network_path(&self, network: &NetworkId) -> PathBuf {
        self.netns_dir()
            .join(format!("{NETWORK_FILE}{}", short(network)))
    }

    pub(super) fn sandbox_path(&self, owner: &Owner) -> PathBuf {
        self.netns_dir().join(label(owner))
    }

    /// Returns a network's latest desired state. On an encrypted network, a task counts as ready
    /// only after a WireGuard handshake with its node.
    pub(super) fn view(&self, network: &NetworkId) -> Option<Arc<NetworkView>> {
        let table = self.views.lock().get(network).cloned()?;
        let without_handshake = self.reach.lock().without_handshake.clone();
        if without_handshake.is_empty() || !table.network.is(NetworkSpec::is_encrypted) {
            return Some(table);
        }
        let mut view = NetworkView::clone(&table);
        for (task, _) in table
            .endpoints
            .iter()
            .filter(|(_, row)| without_handshake.contains(&row.vtep))
        {
            Arc::make_mut(&mut view.endpoints[task]).ready = false;
        }
        Some(Arc::new(view))
    }

    /// Returns the desired state of a sandbox's networks, in attachment order. Returns `None` if
    /// the state of any of them has not been received since the sandbox was adopted.
    pub(super) fn views_of(&self, plan: &SandboxPlan) -> Option<Vec<Arc<NetworkView>>> {
        plan.attachments
            .iter()
            .map(|(network, _)| self.view(network))
            .collect()
    }

    pub(super) fn known(&self, network: &NetworkId) -> Result<Arc<NetworkView>, NetworkError> {
        self.view(network).ok_or_else(|| {
            NetworkError::Invalid(format!("network {network} is not known on this node"))
        })
    }

    pub(super) fn path_mtu(&self, network: &NetworkId) -> Option<u32> {
        self.reach.lock().mtus.get(network).copied()
    }

    /// Records which peers lack a WireGuard handshake. If that set has changed, marks the encrypted
    /// networks for reprogramming.
    pub(super) fn update_reachability(&self, meshes: &Meshes) {
        let (without_handshake, mut reach) = (meshes.without_handshake(), self.reach.lock());
        if reach.without_handshake != without_handshake {
            reach.without_handshake = without_handshake;
            reach.stale.extend(meshes.encrypted_networks().cloned());
        }
    }

    pub(super) fn all_sandboxes(&self) -> Vec<Slot<LiveSandbox>> {
        self.sandboxes.lock().values().cloned().collect()
    }

    pub(super) fn all_networks(&self) -> Vec<(NetworkId, Slot<Overlay>)> {
        self.networks
            .lock()
            .iter()
            .map(|(id, slot)| (id.clone(), Arc::clone(slot)))
            .collect()
    }

    /// Runs kernel calls on a thread that may block.
    pub(super) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, NetworkError> + Send + 'static,
    ) -> Result<T, NetworkError> {
        let inner = Arc::clone(self);
        tokio::task::spawn_blocking(move || work(&inner))
            .await
            .map_err(failed_to("run a kernel call"))?
    }

    pub(super) fn network_slot(&self, network: &NetworkId) -> Slot<Overlay> {
        Arc::clone(self.networks.lock().entry(network.clone()).or_default())
    }

    pub(super) fn sandbox_slot(&self, owner: &Owner) -> Slot<LiveSandbox> {
        Arc::clone(self.sandboxes.lock().entry(owner.clone()).or_default())
    }

    /// Updates a sandbox's load balancer. An adopted sandbox keeps its old rules until the endpoint
    /// tables of all its networks have been received.
    pub(super) fn sync_load_balancer(
        &self,
        live: &mut LiveSandbox,
        gone: &[IpAddr],
    ) -> Result<(), NetworkError> {
        let Some(views) = self.views_of(&live.plan) else {
            return Ok(());
        };
        let views: Vec<&NetworkView> = views.iter().map(AsRef::as_ref).collect();
        live.set_balance(&views, gone).map_err(failed_to(format!(
            "program load balancing of {}",
            live.plan.spec.owner.describe()
        )))
    }

    /// Syncs an existing overlay with its latest endpoint table.
    pub(super) fn sync_network(
        &self,
        overlay: &mut Overlay,
        network: &NetworkId,
    ) -> Result<(), NetworkError> {
        // Do not use `Self::view`: nodes with ready tasks must be probed even without a handshake.
        let view = self.views.lock().get(network).cloned();
        let (Some(view), Some(underlay)) = (view, *self.underlay.lock()) else {
            return Ok(());
        };
        let config = OverlayConfig::parse(&view, underlay)?;
        // Run every step, even if an earlier one fails.
        let made = self.sync_devices(overlay, &view, &config, underlay);
        let programs = overlay
            .attach_programs(view.network.policy().is_some())
            .map_err(failed_to(format!(
                "enable anti-spoofing on network {network} (needs cls_bpf)"
            )));
        let wanted = Forwarding::plan(
            view.endpoints.values().map(AsRef::as_ref),
            underlay.of(&view.network).addr,
        );
        let forwarded = overlay.forward(&if config.ipv6 {
            wanted
        } else {
            wanted.of_ipv4()
        });
        made.and(programs).and(forwarded.map_err(failed_to(format!(
            "program forwarding of network {network}"
        ))))
    }

    /// Syncs a network's VXLAN devices and, if it is encrypted, the WireGuard tunnel under them.
    fn sync_devices(
        &self,
        overlay: &mut Overlay,
        view: &NetworkView,
        config: &OverlayConfig,
        underlay: Underlay,
    ) -> Result<(), NetworkError> {
        let mut meshes = self.meshes.lock();
        let outside = meshes.join(view, underlay).map_err(failed_to(format!(
            "set up WireGuard at UDP port {}",
            tunnel_port(underlay.port)
        )))?;
        let made = overlay.ensure_devices(outside, config, underlay.of(&view.network));
        self.update_reachability(&meshes);
        made.map_err(|error| match error.kind() {
            // A permanent error: retrying would not help.
            io::ErrorKind::AlreadyExists => {
                NetworkError::Invalid(format!("network {}: {error}", config.id))
            }
            _ => failed_to(format!("create vxlan links of network {}", config.id))(error),
        })
    }

    /// Creates an overlay if needed, syncs it with its endpoint table, and runs `work` on it.
    pub(super) fn with_overlay<T>(
        &self,
        network: &NetworkId,
        work: impl FnOnce(&mut Overlay) -> Result<T, NetworkError>,
    ) -> Result<T, NetworkError> {
        let slot = self.network_slot(network);
        // Lock before reading the endpoint table, so that a concurrent update of the table waits
        // and is then applied to the new overlay.
        let mut slot = slot.lock();
        self.known(network)?;
        let overlay = match slot.take() {
            Some(overlay) => overlay,
            None => Overlay::open_or_create(&self.network_path(network)).map_err(failed_to(
                format!("create the namespace of network {network}"),
            ))?,
        };
        let overlay = slot.insert(overlay);
        self.sync_network(overlay, network)?;
        work(overlay)
    }

    pub(super) fn detach_network(
        &self,
        owner: &Owner,
        network: &NetworkId,
    ) -> Result<(), NetworkError> {
        let slot = self.network_slot(network);
        let mut slot = slot.lock();
        let Some(mut overlay) = slot.take() else {
            return Ok(());
        };
        let detached = overlay.detach(owner).map_err(failed_to(format!(
            "detach {} from network {network}",
            owner.describe()
        )));
        if overlay.users.is_empty() {
            detached.and(
                overlay
                    .destroy()
                    .and(self.meshes.lock().leave(network))
                    .map_err(failed_to(format!("remove network {network}"))),
            )
        } else {
            *slot = Some(overlay);
            detached
        }
    }

    /// Whether the sandbox needs the gateway bridge but is not attached to it. Returns `None` until
    /// the endpoint tables of its networks have been received.
    pub(super) fn lacks_gateway(&self, live: &LiveSandbox) -> Option<bool> {
        if live.gateway_addr.is_some() {
            return Some(false);
        }
        let mut networks = live.plan.attachments.iter();
        let known = networks.all(|(id, _)| self.view(id).is_some());
        known.then(|| self.needs_gateway(&live.plan))
    }

    /// Whether a sandbox needs the gateway bridge for egress. It does not if another bridge or a
    /// macvlan router provides egress, or if it is a standalone container without networks.
    pub(super) fn needs_gateway(&self, plan: &SandboxPlan) -> bool {
        if self.gateway.lock().egress_bridge(&plan.bridges).is_some() {
            return false;
        }
        if self.router_of(plan).is_some() {
            return false;
        }
        let is_task = !is_standalone(&plan.spec.owner);
        (is_task && plan.attachments.is_empty())
            || plan.attachments.iter().any(|(network, _)| {
                self.view(network)
                    .is_none_or(|view| !view.network.spec.as_ref().is_some_and(|s| s.internal))
            })
    }

    /// Returns the macvlan network whose router is the sandbox's default gateway. Returns `None`
    /// for a sandbox with published ports, because its responses must leave through this host.
    pub(super) fn router_of<'a>(&self, plan: &'a SandboxPlan) -> Option<&'a NetworkId> {
        let is_egress = |view: Arc<NetworkView>| {
            view.network
                .is(|spec| spec.kind() == Driver::Macvlan && !spec.internal)
        };
        let mut networks = plan.attachments.iter().map(|(network, _)| network);
        networks
            .find(|network| self.view(network).is_some_and(is_egress))
            .filter(|_| plan.host_ports.is_empty() && plan.ingress.is_none())
    }

    /// Returns the subnets of the cluster networks that this node knows.
    pub(super) fn overlay_subnets(&self) -> Vec<IpNet> {
        let views = self.views.lock();
        views
            .values()
            .flat_map(|view| view.network.cidrs())
            .collect()
    }

    /// Finds the interface with the data-path address and updates the networks to use it. Returns
    /// the address if no interface has it.
    pub(super) fn find_underlay(&self) -> Result<Option<IpAddr>, NetworkError> {
        let Some((node, addr, port)) = self.data_path.lock().clone() else {
            return Ok(None);
        };
        let found = {
            let host = self.host.lock();
            let step = || format!("find the link with address {addr}");
            let addresses = host.route.addresses().map_err(failed_to(step()))?;
            let links = host.route.links().map_err(failed_to(step()))?;
            let of = addresses.iter().find(|(_, found)| found.addr() == addr);
            let link = of.and_then(|(index, _)| links.iter().find(|l| l.index == *index));
            link.map(|link| Underlay {
                addr,
                port,
                link: link.index,
                mesh: mesh_addr(&node),
                mtu: link.mtu.min(u32::from(u16::MAX)),
            })
        };
        let Some(found) = found else {
            // Keep the existing networks: the address may come back.
            return Ok(Some(addr));
        };
        let same = self.underlay.lock().replace(found) == Some(found);
        if same && !self.underlay_stale.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let mut followed = Ok(());
        for (network, slot) in self.all_networks() {
            if let Some(overlay) = slot.lock().as_mut() {
                followed = followed.and(self.sync_network(overlay, &network));
                self.reach.lock().stale.insert(network);
            }
        }
        self.underlay_stale
            .store(followed.is_err(), Ordering::Relaxed);
        followed.map(|()| None)
    }

    /// Returns the candidate subnets for the gateway bridge that overlap no known network.
    pub(super) fn gateway_pools(&self) -> Vec<Ipv4Net> {
        let (taken, mut pools) = (self.overlay_subnets(), self.config.gateway_pools.clone());
        pools.retain(|pool| {
            !taken
                .iter()
                .any(|subnet| overlap(subnet, &IpNet::V4(*pool)))
        });
        pools
    }

    pub(super) fn gateway_mtu(&self) -> u32 {
        (*self.underlay.lock()).map_or(ETHERNET_MTU, |underlay| underlay.mtu)
    }

    /// Builds a sandbox's interfaces, routes and rules from its plan. Idempotent, so it also
    /// repairs.
    pub(super) fn build(&self, live: &mut LiveSandbox) -> Result<(), NetworkError> {
        let plan = live.plan.clone();
        // Assign interface names first, so that they follow the spec's order.
        for attachment in &plan.spec.attachments {
            let network = &attachment.network_id;
            match plan.attachments.iter().find(|(id, _)| id == network) {
                Some((_, own)) => {
                    let named = live.link_to(network, |addr| addr == own);
                    named.map_err(failed_to("choose an interface name in a sandbox"))?;
                }
                None => {
                    Self::bridge_link(live, &self.gateway.lock(), network)?;
                }
            }
        }
        // Install the network policy before the sandbox becomes reachable.
        self.filter(live)?;
        for (network, _) in &plan.attachments {
            self.attach_network(live, network)?;
        }
        self.attach_bridges(live)?;
        if let Some((network, addr)) = &plan.ingress {
            self.attach_ingress(live, network, *addr)?;
        }
        self.sync_load_balancer(live, &[])
    }

    /// Returns the name of a sandbox's interface on a bridge.
    fn bridge_link(
        live: &mut LiveSandbox,
        gateway: &Gateway,
        bridge: &NetworkId,
    ) -> Result<String, NetworkError> {
        let subnet = gateway.subnet_of(bridge);
        let its = |addr: &IpNet| subnet.is_some_and(|subnet| subnet.contains(&addr.addr()));
        live.link_to(bridge, its)
            .map_err(failed_to("choose an interface name in a sandbox"))
    }

    /// Attaches a sandbox to its host bridges, sets its default route, and publishes its host
    /// ports.
    pub(super) fn attach_bridges(&self, live: &mut LiveSandbox) -> Result<(), NetworkError> {
        let owner = live.plan.spec.owner.clone();
        let needs_gateway = self.needs_gateway(&live.plan);
        let ipv6 = self.ipv6_of(&live.plan);
        let host = self.host.lock();
        let mut gateway = self.gateway.lock();
        for attachment in live.plan.bridges.clone() {
            let name = Self::bridge_link(live, &gateway, &attachment.network)?;
            gateway.attach(&host, &owner, &live.netns, &name, &attachment)?;
        }
        let mut egress_bridge = gateway.egress_bridge(&live.plan.bridges).cloned();
        if needs_gateway {
            gateway.ensure_bridge(&host, &self.gateway_pools(), self.gateway_mtu())?;
            let mut subnets = live.plan.attachments.iter().map(|(_, addr)| addr.trunc());
            if let Some(own) = gateway.subnet()
                && let Some(subnet) = subnets.find(|subnet| overlap(subnet, &own))
            {
                return Err(NetworkError::Invalid(format!(
                    "subnet {subnet} overlaps {BRIDGE} ({own}), the gateway bridge of this node: create the network with another --subnet, or without one"
                )));
            }
            let attachment = BridgeAttachment::on(gateway_id());
            let name = Self::bridge_link(live, &gateway, &attachment.network)?;
            let addr = gateway.attach(&host, &owner, &live.netns, &name, &attachment)?;
            live.gateway_addr = Some(addr.into());
            if let Some(router) = gateway
                .host_addr(&attachment.network)
                .filter(|_| !ipv6.is_empty())
            {
                let routed = ipv6
                    .iter()
                    .find(|(_, routed)| **routed)
                    .map(|(addr, _)| *addr);
                ipv6::set_default_route(&live.netns, &name, addr.into(), router, routed)
                    .map_err(failed_to("set the sandbox's IPv6 default route"))?;
            }
            egress_bridge = Some(attachment.network);
        } else if live.gateway_addr.take().is_some() {
            gateway.leave(&host, &owner, &gateway_id())?;
            live.links.remove(BRIDGE);
        }
        let target = match &egress_bridge {
            Some(bridge) => {
                let name = Self::bridge_link(live, &gateway, bridge)?;
                gateway.set_default_route(&live.netns, &name, bridge)?;
                gateway.target(bridge, &owner)
            }
            None => None,
        };
        let ports = &live.plan.host_ports;
        live.bound = match target {
            Some(target) => gateway.publish(&host, &owner, target, ports)?,
            // Like Docker, silently ignore the ports of a standalone container without egress.
            None if is_standalone(&owner) => {
                gateway.unpublish(&host, &owner)?;
                Vec::new()
            }
            None if ports.is_empty() => Vec::new(),
            None => {
                return Err(NetworkError::Invalid(
                    "cannot publish a port of a task that has only internal networks".to_owned(),
                ));
            }
        };
        self.set_ipv6_user(
            &host,
            &gateway,
            &owner,
            Some(ipv6).filter(|_| needs_gateway),
        )
    }

    /// Returns a sandbox's IPv6 addresses, and whether each is routed (not NATed).
    pub(super) fn ipv6_of(&self, plan: &SandboxPlan) -> BTreeMap<IpAddr, bool> {
        let is_routed =
            |view: Arc<NetworkView>| view.network.is(|spec| spec.is_routed() && !spec.internal);
        plan.ipv6()
            .map(|(network, addr)| (addr, self.view(network).is_some_and(is_routed)))
            .collect()
    }

    /// Records the IPv6 addresses of a sandbox on the gateway bridge; `None` removes them.
    pub(super) fn set_ipv6_user(
        &self,
        host: &Host,
        gateway: &Gateway,
        owner: &Owner,
        addrs: Option<BTreeMap<IpAddr, bool>>,
    ) -> Result<(), NetworkError> {
        match addrs.filter(|addrs| !addrs.is_empty()) {
            Some(addrs) => drop(self.ipv6.lock().users.insert(owner.clone(), addrs)),
            None if self.ipv6.lock().users.remove(owner).is_none() => return Ok(()),
            None => {}
        }
        self.sync_ipv6(host, gateway)
    }

    pub(super) fn sync_ipv6(&self, host: &Host, gateway: &Gateway) -> Result<(), NetworkError> {
        let uplink = self.underlay.lock().map(|underlay| underlay.link);
        self.ipv6
            .lock()
            .sync(host, gateway, uplink)
            .map_err(failed_to("prepare this host for containers with IPv6"))
    }

    /// Replaces a sandbox's plan, and detaches it from networks that the new plan omits or lists
    /// with a different address.
    pub(super) fn replan(
        &self,
        live: &mut LiveSandbox,
        plan: SandboxPlan,
    ) -> Result<(), NetworkError> {
        let owner = plan.spec.owner.clone();
        let old = std::mem::replace(&mut live.plan, plan);
        if old.families() != live.plan.families() {
            (live.balance, live.filters) = (None, None);
        }
        let mut result = Ok(());
        for attachment in &old.attachments {
            let is_same = live.plan.addrs(&attachment.0) == old.addrs(&attachment.0);
            if !(is_same && live.plan.attachments.contains(attachment)) {
                result = result.and(self.detach_network(&owner, &attachment.0));
                for subnet in live
                    .routed
                    .remove(&attachment.0)
                    .into_iter()
                    .flat_map(|routed| routed.subnets)
                {
                    result = result.and(
                        live.netns
                            .route
                            .set_unreachable_route(subnet, false)
                            .map_err(failed_to("remove a route of a sandbox")),
                    );
                }
                if let Some(link) = live.links.remove(&attachment.0) {
                    result = result.and(
                        live.netns
                            .route
                            .remove_link(&link)
                            .map_err(failed_to("remove a link of a sandbox")),
                    );
                }
            }
        }
        let host = self.host.lock();
        let mut gateway = self.gateway.lock();
        for BridgeAttachment { network, .. } in &old.bridges {
            let lease = gateway.lease(network, &owner);
            let mut attachments = live.plan.bridges.iter();
            let stays = attachments.any(|attachment| {
                let same = |lease: &Lease| {
                    attachment.addr.is_none_or(|addr| addr == lease.addr)
                        && attachment.mac.is_none_or(|mac| mac == lease.mac)
                };
                attachment.network == *network && lease.is_some_and(same)
            });
            if !stays {
                result = result.and(gateway.leave(&host, &owner, network));
                live.links.remove(network);
            }
        }
        result
    }

    /// Removes a sandbox completely. Continues after failures and returns the first error.
    pub(super) fn destroy_sandbox(&self, live: LiveSandbox) -> Result<(), NetworkError> {
        let owner = live.plan.spec.owner.clone();
        let owner_name = owner.describe();
        // Deleting interfaces takes tens of milliseconds, so do it through the sandbox's own
        // netlink socket, which needs no shared lock.
        let mut result = live
            .netns
            .route
            .remove_group(SANDBOX_LINKS)
            .map_err(failed_to(format!("remove the links of {owner_name}")));
        {
            let host = self.host.lock();
            let mut gateway = self.gateway.lock();
            result = result
                .and(gateway.detach(&host, &owner))
                .and(self.set_ipv6_user(&host, &gateway, &owner, None));
        }
        for (network, _) in live.plan.attachments.iter().chain(&live.plan.ingress) {
            result = result.and(self.detach_network(&owner, network));
        }
        drop(live);
        result.and(
            netns::remove(&self.sandbox_path(&owner))
                .map_err(failed_to(format!("remove the namespace of {owner_name}"))),
        )
    }
}

/// Returns the message for a host that has lost its data-path address.
pub(super) fn no_data_path(addr: IpAddr) -> String {
    format!(
        "no interface of this node has its data-path address {addr}: restore the address, \
         or leave the swarm and rejoin with another --data-path-addr"
    )
}
