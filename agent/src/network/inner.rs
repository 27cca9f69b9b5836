//! What is built on this host, and the steps that build and remove it.
//!
//! Every step finds out by itself what is there already, so each is also the way to repair.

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
use tokio::sync::Notify;

use super::bridges::overlap;
use super::check::findings::Findings;
use super::config::DataplaneConfig;
use super::gateway::{Gateway, Lease, gateway_id};
use super::host::Host;
use super::host::netns;
use super::ingress::node::NodePlace;
use super::ipv6::{self, Ipv6Gateway};
use super::mesh::Meshes;
use super::names::client::Names;
use super::overlay::{Forwarding, Overlay, SANDBOX_LINKS, Shape, Underlay, short};
use super::sandbox::{BridgePlace, LiveSandbox, SandboxPlan, is_persons, label};
use super::{BRIDGE, NetworkError, NetworkView, failed_to};
use crate::owner::Owner;

pub(super) const NETWORK_FILE: &str = "net-";
/// Of the gateway bridge while the underlay is not known.
const ETHERNET_MTU: u32 = 1500;

pub(super) type Slot<T> = Arc<Mutex<Option<T>>>;

/// What the ways to other nodes mean for networks.
#[derive(Debug, Default)]
pub(super) struct Reach {
    /// See [`Meshes::unheard`].
    pub(super) unheard: BTreeSet<String>,
    /// See [`Meshes::mtus`].
    pub(super) mtus: HashMap<NetworkId, u32>,
    /// Networks whose sandboxes have not followed a change of these yet.
    pub(super) stale: BTreeSet<NetworkId>,
}

#[derive(Debug)]
pub(super) struct Inner {
    pub(super) config: DataplaneConfig,
    pub(super) host: Mutex<Host>,
    /// What it is to be; the address may not be on this host yet, or no more.
    pub(super) data_path: Mutex<Option<(NodeId, IpAddr, u16)>>,
    pub(super) underlay: Mutex<Option<Underlay>>,
    /// A network has not followed the last change of `underlay` yet.
    pub(super) behind: AtomicBool,
    pub(super) views: Mutex<HashMap<NetworkId, Arc<NetworkView>>>,
    pub(super) networks: Mutex<HashMap<NetworkId, Slot<Overlay>>>,
    pub(super) sandboxes: Mutex<HashMap<Owner, Slot<LiveSandbox>>>,
    pub(super) gateway: Mutex<Gateway>,
    /// Held by whoever gives the node its place on the ingress network, or takes it.
    pub(super) placing: Mutex<()>,
    /// The node's own, on the ingress network.
    pub(super) place: Mutex<NodePlace>,
    /// What is wanted has changed: the keeper looks again.
    pub(super) look: Notify,
    pub(super) names: Names,
    pub(super) ipv6: Mutex<Ipv6Gateway>,
    pub(super) meshes: Mutex<Meshes>,
    pub(super) reach: Mutex<Reach>,
    /// Tables of different networks are applied side by side; whoever applies them again is alone.
    pub(super) applying: tokio::sync::RwLock<()>,
    /// Held by the one who looks for handshakes; the others wait.
    pub(super) settling: tokio::sync::Mutex<()>,
    /// Held for a round of probes.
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

    /// A network's newest table. On an encrypted one a task is ready only when its node and this one have heard each other.
    pub(super) fn view(&self, network: &NetworkId) -> Option<Arc<NetworkView>> {
        let told = self.views.lock().get(network).cloned()?;
        let unheard = self.reach.lock().unheard.clone();
        if unheard.is_empty() || !told.network.is(NetworkSpec::is_encrypted) {
            return Some(told);
        }
        let mut view = NetworkView::clone(&told);
        for (task, _) in told
            .endpoints
            .iter()
            .filter(|(_, row)| unheard.contains(&row.vtep))
        {
            Arc::make_mut(&mut view.endpoints[task]).ready = false;
        }
        Some(Arc::new(view))
    }

    /// The tables of all networks of a sandbox, in order. `None`: it was adopted, and some are yet to come.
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

    /// Notes with whom there has been a handshake.
    pub(super) fn note_unheard(&self, meshes: &Meshes) {
        let (unheard, mut reach) = (meshes.unheard(), self.reach.lock());
        if reach.unheard != unheard {
            reach.unheard = unheard;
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

    /// With an adopted sandbox, the tables of all its networks may not have come yet: then its rules stay as they are.
    pub(super) fn balance_one(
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
            live.plan.spec.owner.in_words()
        )))
    }

    /// Brings a network that exists here up to date with its table.
    pub(super) fn sync_network(
        &self,
        overlay: &mut Overlay,
        network: &NetworkId,
    ) -> Result<(), NetworkError> {
        // As it was told: who is ready must answer probes, heard or not.
        let view = self.views.lock().get(network).cloned();
        let (Some(view), Some(underlay)) = (view, *self.underlay.lock()) else {
            return Ok(());
        };
        let shape = Shape::parse(&view, underlay)?;
        // A step that fails must not keep the others from following the table.
        let made = self.sync_devices(overlay, &view, &shape, underlay);
        let wired = overlay
            .wire(view.network.policy().is_some())
            .map_err(failed_to(format!(
                "check senders on network {network} (needs cls_bpf)"
            )));
        let wanted = Forwarding::plan(
            view.endpoints.values().map(AsRef::as_ref),
            underlay.of(&view.network).addr,
        );
        let forwarded = overlay.forward(&if shape.ipv6 { wanted } else { wanted.of_ipv4() });
        made.and(wired).and(forwarded.map_err(failed_to(format!(
            "program forwarding of network {network}"
        ))))
    }

    /// The VXLAN devices of a network, and the tunnel under them.
    fn sync_devices(
        &self,
        overlay: &mut Overlay,
        view: &NetworkView,
        shape: &Shape,
        underlay: Underlay,
    ) -> Result<(), NetworkError> {
        let mut meshes = self.meshes.lock();
        let outside = meshes.join(view, underlay).map_err(failed_to(format!(
            "set up WireGuard at UDP port {}",
            tunnel_port(underlay.port)
        )))?;
        let made = overlay.ensure_devices(outside, shape, underlay.of(&view.network));
        self.note_unheard(&meshes);
        made.map_err(|error| match error.kind() {
            // Trying again would not help.
            io::ErrorKind::AlreadyExists => {
                NetworkError::Invalid(format!("network {}: {error}", shape.id))
            }
            _ => failed_to(format!("create vxlan links of network {}", shape.id))(error),
        })
    }

    /// Builds a network if it is not there, brings it up to date, and lets `work` add to it.
    pub(super) fn with_overlay<T>(
        &self,
        network: &NetworkId,
        work: impl FnOnce(&mut Overlay) -> Result<T, NetworkError>,
    ) -> Result<T, NetworkError> {
        let slot = self.network_slot(network);
        // Its table is read under the lock: a newer one then waits for us, and finds the network.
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
            owner.in_words()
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

    /// Whether the sandbox should have a way out and has none; `None` = not known before the tables come.
    pub(super) fn lacks_gateway(&self, live: &LiveSandbox) -> Option<bool> {
        if live.gateway_addr.is_some() {
            return Some(false);
        }
        let mut networks = live.plan.attachments.iter();
        let known = networks.all(|(id, _)| self.view(id).is_some());
        known.then(|| self.needs_gateway(&live.plan))
    }

    /// A bridge of its own is as good a way out. A person's container without any network has none.
    pub(super) fn needs_gateway(&self, plan: &SandboxPlan) -> bool {
        if self.gateway.lock().way_out(&plan.bridges).is_some() {
            return false;
        }
        if self.router_of(plan).is_some() {
            return false;
        }
        let is_task = !is_persons(&plan.spec.owner);
        (is_task && plan.attachments.is_empty())
            || plan.attachments.iter().any(|(network, _)| {
                self.view(network)
                    .is_none_or(|view| !view.network.spec.as_ref().is_some_and(|s| s.internal))
            })
    }

    /// The macvlan network whose router is the sandbox's way out. One that publishes ports must answer by way of its node.
    pub(super) fn router_of<'a>(&self, plan: &'a SandboxPlan) -> Option<&'a NetworkId> {
        let leads_out = |view: Arc<NetworkView>| {
            view.network
                .is(|spec| spec.kind() == Driver::Macvlan && !spec.internal)
        };
        let mut networks = plan.attachments.iter().map(|(network, _)| network);
        networks
            .find(|network| self.view(network).is_some_and(leads_out))
            .filter(|_| plan.host_ports.is_empty() && plan.ingress.is_none())
    }

    /// Subnets of the cluster's networks, as far as they are known here.
    pub(super) fn overlay_subnets(&self) -> Vec<IpNet> {
        let views = self.views.lock();
        views
            .values()
            .flat_map(|view| view.network.cidrs())
            .collect()
    }

    /// Finds the link with the data-path address, and has the networks follow it. Its address, if no link has it.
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
            // Networks that exist stay: the address may come back.
            return Ok(Some(addr));
        };
        let same = self.underlay.lock().replace(found) == Some(found);
        if same && !self.behind.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let mut followed = Ok(());
        for (network, slot) in self.all_networks() {
            if let Some(overlay) = slot.lock().as_mut() {
                followed = followed.and(self.sync_network(overlay, &network));
                self.reach.lock().stale.insert(network);
            }
        }
        self.behind.store(followed.is_err(), Ordering::Relaxed);
        followed.map(|()| None)
    }

    /// Subnets for the gateway bridge that no network here has.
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

    /// Every step finds out by itself what is there already, so this is also the way to repair.
    pub(super) fn build(&self, live: &mut LiveSandbox) -> Result<(), NetworkError> {
        let plan = live.plan.clone();
        // In the order of the spec, whatever is made first.
        for place in &plan.spec.attachments {
            let network = &place.network_id;
            match plan.attachments.iter().find(|(id, _)| id == network) {
                Some((_, own)) => {
                    let named = live.link_to(network, |addr| addr == own);
                    named.map_err(failed_to("name a link of a sandbox"))?;
                }
                None => {
                    Self::bridge_link(live, &self.gateway.lock(), network)?;
                }
            }
        }
        // Before anybody can call.
        self.filter(live)?;
        for (network, _) in &plan.attachments {
            self.attach_network(live, network)?;
        }
        self.attach_bridges(live)?;
        if let Some((network, addr)) = &plan.ingress {
            self.attach_ingress(live, network, *addr)?;
        }
        self.balance_one(live, &[])
    }

    /// Name of a sandbox's link to a bridge.
    fn bridge_link(
        live: &mut LiveSandbox,
        gateway: &Gateway,
        bridge: &NetworkId,
    ) -> Result<String, NetworkError> {
        let subnet = gateway.subnet_of(bridge);
        let its = |addr: &IpNet| subnet.is_some_and(|subnet| subnet.contains(&addr.addr()));
        live.link_to(bridge, its)
            .map_err(failed_to("name a link of a sandbox"))
    }

    /// Gives the sandbox its places on bridges of this host, its way out, and its ports.
    pub(super) fn attach_bridges(&self, live: &mut LiveSandbox) -> Result<(), NetworkError> {
        let owner = live.plan.spec.owner.clone();
        let needs_gateway = self.needs_gateway(&live.plan);
        let ipv6 = self.ipv6_of(&live.plan);
        let host = self.host.lock();
        let mut gateway = self.gateway.lock();
        for place in live.plan.bridges.clone() {
            let name = Self::bridge_link(live, &gateway, &place.network)?;
            gateway.attach(&host, &owner, &live.netns, &name, &place)?;
        }
        let mut way_out = gateway.way_out(&live.plan.bridges).cloned();
        if needs_gateway {
            gateway.ensure_bridge(&host, &self.gateway_pools(), self.gateway_mtu())?;
            let mut subnets = live.plan.attachments.iter().map(|(_, addr)| addr.trunc());
            if let Some(own) = gateway.subnet()
                && let Some(subnet) = subnets.find(|subnet| overlap(subnet, &own))
            {
                return Err(NetworkError::Invalid(format!(
                    "subnet {subnet} overlaps {BRIDGE} ({own}), the way out on this node: make the network with another --subnet, or without one"
                )));
            }
            let place = BridgePlace::on(gateway_id());
            let name = Self::bridge_link(live, &gateway, &place.network)?;
            let addr = gateway.attach(&host, &owner, &live.netns, &name, &place)?;
            live.gateway_addr = Some(addr.into());
            if let Some(router) = gateway
                .host_addr(&place.network)
                .filter(|_| !ipv6.is_empty())
            {
                let routed = ipv6
                    .iter()
                    .find(|(_, routed)| **routed)
                    .map(|(addr, _)| *addr);
                ipv6::lead_out(&live.netns, &name, addr.into(), router, routed)
                    .map_err(failed_to("give the sandbox its way out over IPv6"))?;
            }
            way_out = Some(place.network);
        } else if live.gateway_addr.take().is_some() {
            gateway.leave(&host, &owner, &gateway_id())?;
            live.links.remove(BRIDGE);
        }
        let target = match &way_out {
            Some(bridge) => {
                let name = Self::bridge_link(live, &gateway, bridge)?;
                gateway.lead_out(&live.netns, &name, bridge)?;
                gateway.target(bridge, &owner)
            }
            None => None,
        };
        let ports = &live.plan.host_ports;
        live.bound = match target {
            Some(target) => gateway.publish(&host, &owner, target, ports)?,
            // As with Docker, where nobody is told.
            None if is_persons(&owner) => {
                gateway.unpublish(&host, &owner)?;
                Vec::new()
            }
            None if ports.is_empty() => Vec::new(),
            None => {
                return Err(NetworkError::Invalid(
                    "a port cannot be published from internal networks alone".to_owned(),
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

    /// A sandbox's IPv6 addresses, and whether each is routed.
    pub(super) fn ipv6_of(&self, plan: &SandboxPlan) -> BTreeMap<IpAddr, bool> {
        let is_routed =
            |view: Arc<NetworkView>| view.network.is(|spec| spec.is_routed() && !spec.internal);
        plan.ipv6()
            .map(|(network, addr)| (addr, self.view(network).is_some_and(is_routed)))
            .collect()
    }

    /// A sandbox has these IPv6 addresses behind the gateway bridge from now on.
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

    /// Has a sandbox leave the networks that `plan` does not list, or not with the same address; the rest stays as it is.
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
        for place in &old.attachments {
            let is_same = live.plan.addrs(&place.0) == old.addrs(&place.0);
            if !(is_same && live.plan.attachments.contains(place)) {
                result = result.and(self.detach_network(&owner, &place.0));
                for subnet in live
                    .routed
                    .remove(&place.0)
                    .into_iter()
                    .flat_map(|routed| routed.subnets)
                {
                    result = result.and(
                        live.netns
                            .route
                            .set_dead_end(subnet, false)
                            .map_err(failed_to("remove a route of a sandbox")),
                    );
                }
                if let Some(link) = live.links.remove(&place.0) {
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
        for BridgePlace { network, .. } in &old.bridges {
            let lease = gateway.lease(network, &owner);
            let mut places = live.plan.bridges.iter();
            let stays = places.any(|place| {
                let same = |lease: &Lease| {
                    place.addr.is_none_or(|addr| addr == lease.addr)
                        && place.mac.is_none_or(|mac| mac == lease.mac)
                };
                place.network == *network && lease.is_some_and(same)
            });
            if !stays {
                result = result.and(gateway.leave(&host, &owner, network));
                live.links.remove(network);
            }
        }
        result
    }

    /// Removes all of a sandbox, going on after failures; the first is the result.
    pub(super) fn dismantle(&self, live: LiveSandbox) -> Result<(), NetworkError> {
        let owner = live.plan.spec.owner.clone();
        let whose = owner.in_words();
        // From the inside, with no lock held that others need: the kernel takes some ten milliseconds for it.
        let mut result = live
            .netns
            .route
            .remove_group(SANDBOX_LINKS)
            .map_err(failed_to(format!("remove the links of {whose}")));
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
                .map_err(failed_to(format!("remove the namespace of {whose}"))),
        )
    }
}

/// What people are told when the host's address has changed.
pub(super) fn no_data_path(addr: IpAddr) -> String {
    format!(
        "no link of this node has its data-path address {addr}: give it back, \
         or let the node leave and join again with another (--data-path-addr)"
    )
}
