//! Host bridges: they carry containers' egress traffic and the traffic of host-published ports.
//!
//! The host's namespace holds the bridge networks of standalone containers, and the gateway
//! bridge, which provides egress for sandboxes that have only overlay networks or none. A bridge
//! has one veth pair per sandbox. All bridges share one nftables table ([`rules`]) with the
//! published ports ([`publish`]). Nothing is stored on disk: addresses and ports are read back from
//! the kernel ([`adopt`]). Changes made by other programs are reverted ([`repair`]).

pub(super) mod adopt;
mod publish;
pub(super) mod repair;
pub(super) mod rules;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use swarm_proto::NetworkId;
use swarm_proto::id::docker_id;
use swarm_sys::owner::Owner;

use super::bridges::{BridgePlan, FAMILY, check_subnet};
use super::host::Host;
use super::host::family::Family;
use super::host::netns::{self, Netns};
use super::host::nft::Value;
use super::host::route::{Link, Mac, VethEnd};
use super::host::settings::{self, HostSettings};
use super::host_port::{Binding, Target};
use super::ingress::LINK as INGRESS;
use super::overlay::{SANDBOX_LINKS, mac_of, short};
use super::sandbox::BridgeAttachment;
use super::{BRIDGE, NetworkError, failed_to};

/// Interface group (`IFLA_GROUP`) that marks the bridges of bridge networks.
const BRIDGE_NETWORK_GROUP: u32 = 43;
/// Name prefix of the host-side veth interfaces of standalone containers.
const STANDALONE_VETH_PREFIX: &str = "swb";
/// Name prefix of the host-side veth interfaces of tasks.
const TASK_VETH_PREFIX: &str = "swg";

/// A sandbox's addresses and names on a bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lease {
    pub(super) addr: Ipv4Addr,
    pub(super) mac: Mac,
    /// The sandbox's DNS names on this bridge.
    pub(super) names: Vec<String>,
}

/// A host bridge and its address leases.
#[derive(Debug)]
pub(super) struct Bridge {
    pub(super) plan: BridgePlan,
    /// The interface index; 0 while the interface is missing.
    pub(super) index: u32,
    pub(super) leases: BTreeMap<Owner, Lease>,
    /// Addresses of tasks from a previous process, reserved until `reconcile` adopts those tasks.
    reserved: BTreeSet<Ipv4Addr>,
    /// Offset in the range at which the search for a free address starts.
    next: u32,
}

impl Bridge {
    fn new(plan: BridgePlan, index: u32) -> Self {
        Self {
            plan,
            index,
            leases: BTreeMap::new(),
            reserved: BTreeSet::new(),
            next: 0,
        }
    }

    /// Returns or allocates a sandbox's lease. Unless an address is requested, allocation is
    /// round-robin, so that a released address is not reused immediately.
    fn lease(&mut self, owner: &Owner, wanted: &BridgeAttachment) -> Result<Lease, NetworkError> {
        let net = self.plan.addr;
        let known = self.leases.get(owner).map(|lease| lease.addr);
        let addr = match (wanted.addr, known) {
            (Some(addr), known) if known == Some(addr) => addr,
            (None, Some(addr)) => addr,
            (Some(addr), _) => {
                if !net.contains(&addr) || addr == net.network() || addr == net.broadcast() {
                    return Err(NetworkError::Invalid(format!(
                        "invalid address {addr}: it does not belong to any of this network's subnets"
                    )));
                }
                if addr == net.addr() || self.is_taken(addr) {
                    return Err(NetworkError::AddressTaken);
                }
                addr
            }
            (None, None) => self.free().ok_or_else(|| {
                NetworkError::Invalid(format!(
                    "no address left on {} ({})",
                    self.plan.link,
                    net.trunc()
                ))
            })?,
        };
        let lease = Lease {
            addr,
            mac: wanted.mac.unwrap_or_else(|| mac_of(addr.into())),
            names: wanted.names.clone(),
        };
        self.leases.insert(owner.clone(), lease.clone());
        Ok(lease)
    }

    /// Whether no address is still reserved for a task that has not been adopted yet.
    pub(super) fn is_claimed(&self) -> bool {
        self.reserved.is_empty()
    }

    fn is_reserved(&self, addr: Ipv4Addr) -> bool {
        self.reserved.contains(&addr) || self.plan.reserved.contains(&addr)
    }

    fn is_taken(&self, addr: Ipv4Addr) -> bool {
        self.is_reserved(addr) || self.leases.values().any(|lease| lease.addr == addr)
    }

    fn free(&mut self) -> Option<Ipv4Addr> {
        let (net, range) = (self.plan.addr, self.plan.range);
        let taken: BTreeSet<Ipv4Addr> = self.leases.values().map(|lease| lease.addr).collect();
        let first = u32::from(range.network());
        let count = u32::from(range.broadcast()) - first + 1;
        for step in 0..count {
            let number = (self.next + step) % count;
            let addr = Ipv4Addr::from(first + number);
            let special = [net.network(), net.broadcast(), net.addr()].contains(&addr);
            if !special && !taken.contains(&addr) && !self.is_reserved(addr) {
                self.next = (number + 1) % count;
                return Some(addr);
            }
        }
        None
    }
}

/// The host's bridges, their published ports, and the host settings they need.
#[derive(Debug, Default)]
pub struct Gateway {
    pub(super) bridges: BTreeMap<NetworkId, Bridge>,
    pub(super) bindings: BTreeMap<Owner, Vec<Binding>>,
    /// Published ports (nftables map elements) of tasks that `reconcile` has not adopted yet.
    pub(super) unclaimed: Vec<(&'static str, (Vec<u8>, Value))>,
    pub(super) settings: HostSettings,
    /// UDP port of the overlays, once it is known.
    pub(super) vxlan_port: Option<u16>,
}

/// Returns the pseudo network ID of the gateway bridge.
pub(super) fn gateway_id() -> NetworkId {
    BRIDGE.into()
}

/// Returns the name of the host-side veth interface that connects a sandbox to a bridge.
pub(super) fn port_name(bridge: &NetworkId, owner: &Owner) -> String {
    match owner {
        Owner::Container(_) => {
            let attachment = docker_id(&format!("{owner} on {bridge}"));
            format!("{STANDALONE_VETH_PREFIX}{}", short(&attachment))
        }
        _ => format!("{TASK_VETH_PREFIX}{}", short(owner.as_str())),
    }
}

impl Gateway {
    /// Returns the subnet of the gateway bridge, if the bridge exists.
    #[must_use]
    pub fn subnet(&self) -> Option<IpNet> {
        let bridge = self.bridges.get(BRIDGE)?;
        Some(IpNet::V4(bridge.plan.addr.trunc()))
    }

    /// Returns the subnets of all bridges.
    pub(super) fn subnets(&self) -> Vec<IpNet> {
        let bridges = self.bridges.values();
        bridges
            .map(|bridge| IpNet::V4(bridge.plan.addr.trunc()))
            .collect()
    }

    /// Returns the subnet of a bridge, if the bridge exists.
    pub(super) fn subnet_of(&self, bridge: &NetworkId) -> Option<IpNet> {
        let bridge = self.bridges.get(bridge)?;
        Some(IpNet::V4(bridge.plan.addr.trunc()))
    }

    /// Chooses a sandbox's egress bridge as Docker does: by highest priority, then by name.
    /// Returns `None` if all its bridges are internal.
    pub(super) fn egress_bridge<'a>(
        &self,
        attachments: &'a [BridgeAttachment],
    ) -> Option<&'a NetworkId> {
        let open = attachments.iter().filter_map(|attachment| {
            let plan = &self.bridges.get(&attachment.network)?.plan;
            let order = (Reverse(attachment.priority), plan.name.as_str());
            (!plan.internal).then_some((order, &attachment.network))
        });
        open.min().map(|(_, bridge)| bridge)
    }

    /// Returns the host's address on a bridge, if the bridge exists.
    pub(super) fn host_addr(&self, bridge: &NetworkId) -> Option<IpAddr> {
        let bridge = self.bridges.get(bridge)?;
        Some(bridge.plan.addr.addr().into())
    }

    /// Returns the interface names of all bridges.
    pub(super) fn links(&self) -> Vec<String> {
        let bridges = self.bridges.values();
        bridges.map(|bridge| bridge.plan.link.clone()).collect()
    }

    /// Returns a sandbox's lease on a bridge.
    pub(super) fn lease(&self, bridge: &NetworkId, owner: &Owner) -> Option<&Lease> {
        self.bridges.get(bridge)?.leases.get(owner)
    }

    /// Creates the gateway bridge if it does not exist.
    pub(super) fn ensure_bridge(
        &mut self,
        host: &Host,
        pools: &[Ipv4Net],
        mtu: u32,
    ) -> Result<(), NetworkError> {
        if let Some(bridge) = self.bridges.get_mut(BRIDGE) {
            bridge.plan.mtu = mtu;
            return Ok(());
        }
        let routes = host
            .route
            .routes()
            .map_err(failed_to("list the host's routes"))?;
        let free = |pool: &&Ipv4Net| {
            let pool = IpNet::V4(**pool);
            !routes.iter().any(|(_, route)| {
                route.contains(&pool.network()) || pool.contains(&route.network())
            })
        };
        let pool = pools.iter().find(free).ok_or_else(|| {
            NetworkError::Invalid(
                "no subnet for the gateway bridge: routes of this host overlap all of them"
                    .to_owned(),
            )
        })?;
        let own = Ipv4Addr::from(u32::from(pool.network()) + 1);
        let addr = Ipv4Net::new(own, pool.prefix_len())
            .map_err(|error| NetworkError::Invalid(error.to_string()))?;
        self.add(host, BridgePlan::gateway(addr, mtu))
    }

    /// Creates a bridge with its host settings and rules. Succeeds if an identical one exists.
    pub(super) fn add(&mut self, host: &Host, plan: BridgePlan) -> Result<(), NetworkError> {
        let id = plan.id.clone();
        if let Some(there) = self.bridges.get_mut(&id) {
            if there.plan == plan {
                return Ok(());
            }
            return Err(NetworkError::Invalid(format!(
                "network {} already exists with a different configuration",
                plan.name
            )));
        }
        check_subnet(plan.addr.trunc(), &self.subnets())?;
        if self.links().contains(&plan.link) {
            return Err(NetworkError::Invalid(format!(
                "cannot create network {}: another network has the bridge {}",
                plan.name, plan.link
            )));
        }
        let what = match plan.is_gateway() {
            true => "the gateway bridge".to_owned(),
            false => format!("the bridge {}", plan.link),
        };
        let there = host
            .route
            .link(&plan.link)
            .map_err(failed_to(format!("look for {what}")))?;
        check_bridge(&plan, there.as_ref())?;
        let link = plan.link.clone();
        let made = create_bridge(host, &plan)
            .map_err(failed_to(format!("create {what}")))
            .and_then(|index| {
                self.bridges.insert(id.clone(), Bridge::new(plan, index));
                self.prepare_host(host)
            });
        if made.is_err() {
            self.bridges.remove(&id);
            let _ = self.sync_host_after_removal(host, &[&link]);
            let _ = host.route.remove_link(&link);
        }
        made
    }

    /// Removes a bridge that has no sandboxes. Succeeds if it is already gone.
    pub(super) fn remove(&mut self, host: &Host, id: &NetworkId) -> Result<(), NetworkError> {
        let Some(bridge) = self.bridges.get(id) else {
            return Ok(());
        };
        if !bridge.leases.is_empty() {
            return Err(NetworkError::InUse(bridge.plan.name.clone()));
        }
        let link = bridge.plan.link.clone();
        host.route
            .remove_link(&link)
            .map_err(failed_to(format!("remove the bridge {link}")))?;
        self.bridges.remove(id);
        self.sync_host_after_removal(host, &[&link])
    }

    /// Updates the host's rules and settings after the interfaces in `gone` were removed.
    fn sync_host_after_removal(&mut self, host: &Host, gone: &[&str]) -> Result<(), NetworkError> {
        let refused = failed_to("remove swarm's rules from the iptables FORWARD chain");
        let closed = Family::BOTH
            .into_iter()
            .try_for_each(|family| settings::forget_links(host, family, gone))
            .map_err(refused);
        if !self.bridges.is_empty() {
            return closed.and(self.prepare_host(host));
        }
        let withdrawn = self.settings.withdraw(host);
        self.settings = HostSettings::default();
        let cleared = host.nft.clear();
        closed
            .and(withdrawn.map_err(failed_to("restore the host's forwarding settings")))
            .and(cleared.map_err(failed_to("remove the host's nftables rules")))
    }

    /// Connects a sandbox to a bridge through its interface `name`, and assigns its address.
    pub(super) fn attach(
        &mut self,
        host: &Host,
        owner: &Owner,
        sandbox: &Netns,
        name: &str,
        attachment: &BridgeAttachment,
    ) -> Result<Ipv4Addr, NetworkError> {
        let bridge = self.bridges.get_mut(&attachment.network).ok_or_else(|| {
            NetworkError::Invalid(format!(
                "network {} does not exist on this node",
                attachment.network
            ))
        })?;
        let lease = bridge.lease(owner, attachment)?;
        let port = port_name(&attachment.network, owner);
        let (index, plan) = (bridge.index, &bridge.plan);
        (|| {
            let there = sandbox
                .route
                .link(name)?
                .is_some_and(|link| link.mac == Some(lease.mac));
            if !there || host.route.link(&port)?.is_none() {
                sandbox.route.remove_link(name)?;
                host.route.remove_link(&port)?;
                host.route.add_veth(
                    VethEnd {
                        name: &port,
                        mac: None,
                        netns: None,
                        master: Some(index),
                        group: 0,
                    },
                    VethEnd {
                        name,
                        mac: Some(lease.mac),
                        netns: Some(sandbox.fd()),
                        group: SANDBOX_LINKS,
                        master: None,
                    },
                    plan.mtu,
                )?;
            }
            let near = host.route.link(&port)?.ok_or(io::ErrorKind::NotFound)?;
            let (isolated, hairpin) = port_settings(host, plan.icc_disabled)?;
            host.route.set_port(near.index, isolated, hairpin)?;
            let far = sandbox.route.link(name)?.ok_or(io::ErrorKind::NotFound)?;
            let with_prefix = IpNet::new(lease.addr.into(), plan.addr.prefix_len())
                .map_err(|_| io::ErrorKind::InvalidInput)?;
            sandbox.route.add_address(far.index, with_prefix)?;
            sandbox.route.set_up(far.index)
        })()
        .map_err(failed_to(format!("attach the sandbox to {}", plan.link)))?;
        Ok(lease.addr)
    }

    /// Sets a sandbox's default route through its interface `name` on this bridge.
    pub(super) fn set_default_route(
        &self,
        sandbox: &Netns,
        name: &str,
        bridge: &NetworkId,
    ) -> Result<(), NetworkError> {
        let route = || -> io::Result<()> {
            let link = sandbox.route.link(name)?.ok_or(io::ErrorKind::NotFound)?;
            let gateway = self.host_addr(bridge);
            sandbox.route.set_route(link.index, FAMILY.all(), gateway)
        };
        route().map_err(failed_to("set the sandbox's default route"))
    }

    /// Returns the DNAT target of a sandbox's published ports. `bridge` must be its egress bridge.
    pub(super) fn target(&self, bridge: &NetworkId, owner: &Owner) -> Option<Target> {
        let bridge = self.bridges.get(bridge)?;
        Some(Target {
            addr: bridge.leases.get(owner)?.addr.into(),
            published_at: bridge.plan.published_at,
        })
    }

    /// Disconnects a sandbox from one bridge. Succeeds if it is not connected.
    pub(super) fn leave(
        &mut self,
        host: &Host,
        owner: &Owner,
        bridge: &NetworkId,
    ) -> Result<(), NetworkError> {
        let lease = self
            .bridges
            .get_mut(bridge)
            .and_then(|b| b.leases.remove(owner));
        if lease.is_none() {
            return Ok(());
        }
        let removed = host.route.remove_link(&port_name(bridge, owner));
        removed.map_err(failed_to("remove a veth interface from a bridge"))
    }

    /// Disconnects a sandbox from all bridges and unpublishes its ports. Idempotent.
    pub(super) fn detach(&mut self, host: &Host, owner: &Owner) -> Result<(), NetworkError> {
        let mut result = self.unpublish(host, owner);
        let bridges: Vec<NetworkId> = self.bridges.keys().cloned().collect();
        for bridge in bridges {
            result = result.and(self.leave(host, owner, &bridge));
        }
        result
    }

    /// Removes the gateway bridge, and the host's rules and settings if no other bridge is left.
    pub(super) fn teardown(&mut self, host: &Host) -> Result<(), NetworkError> {
        self.bridges.remove(BRIDGE);
        self.vxlan_port = None;
        self.unclaimed.clear();
        let settled = self.sync_host_after_removal(host, &[BRIDGE, INGRESS]);
        host.route
            .remove_link(BRIDGE)
            .map_err(failed_to("remove the gateway bridge"))
            .and(settled)
    }
}

/// Creates a bridge interface with its address, if it does not exist, and returns its index.
pub(super) fn create_bridge(host: &Host, plan: &BridgePlan) -> io::Result<u32> {
    // Set a fixed MAC address; otherwise it would change as ports are added and removed.
    let mac = mac_of(plan.addr.addr().into());
    let group = if plan.is_gateway() {
        0
    } else {
        BRIDGE_NETWORK_GROUP
    };
    host.route
        .add_bridge_to(group, &plan.link, plan.mtu, Some(mac))?;
    let set_up = || -> io::Result<u32> {
        let link = host
            .route
            .link(&plan.link)?
            .ok_or(io::ErrorKind::NotFound)?;
        // A kernel without IPv6 has no such setting.
        let _ = host.run(|| netns::sysctl(&format!("ipv6/conf/{}/disable_ipv6", plan.link), "1"));
        host.route.add_address(link.index, IpNet::V4(plan.addr))?;
        Ok(link.index)
    };
    let made = set_up();
    if made.is_err() {
        let _ = host.route.remove_link(&plan.link);
    }
    made
}

/// Returns the (isolated, hairpin) flags of a bridge port. Even with `icc_disabled`, containers
/// must reach their own and each other's published ports.
///
/// With br_netfilter on, a packet to a published port is DNATed inside the bridge and goes from
/// port to port (possibly the same one). The bridge must allow that, and nftables rules block other
/// traffic. With br_netfilter off, such a packet is routed through the host, so bridge ports can be
/// isolated. The br_netfilter setting is left unchanged because other programs rely on it.
pub(super) fn port_settings(host: &Host, icc_disabled: bool) -> io::Result<(bool, bool)> {
    let filtered = host.run(|| {
        let setting = netns::read_sysctl("bridge/bridge-nf-call-iptables");
        Ok(setting.is_ok_and(|setting| setting == "1"))
    })?;
    Ok((icc_disabled && !filtered, filtered))
}

/// Fails if an interface with the bridge's name is not a bridge or belongs to another program.
pub(super) fn check_bridge(plan: &BridgePlan, link: Option<&Link>) -> Result<(), NetworkError> {
    let name = &plan.link;
    match link {
        Some(link) if link.kind != "bridge" => Err(NetworkError::Invalid(format!(
            "the host interface {name} is not a bridge, and containers need that name: \
             remove or rename it (ip link set {name} name other)"
        ))),
        Some(link) if !plan.is_gateway() && link.group != BRIDGE_NETWORK_GROUP => {
            Err(NetworkError::Invalid(format!(
                "the bridge {name} of this host belongs to another program: \
                 choose another bridge name for the network, or remove that bridge (ip link del {name})"
            )))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
