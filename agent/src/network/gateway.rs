//! The bridges of this host: the ways of containers to the outside, and of published ports to them.
//!
//! They are in the host's namespace: the gateway bridge, which gives those a way out who have only overlay networks or
//! none, and the bridges that persons make. Each has one link per sandbox; all share one nftables table ([`super::rules`]) with
//! the published ports ([`super::publish`]). Keeps no file: addresses and ports are read back from the kernel. What other
//! programs change of it is put back ([`super::upkeep`]).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use swarm_proto::NetworkId;
use swarm_proto::id::docker_id;

use super::bridges::{BridgePlan, FAMILY, check_subnet};
use super::host::Host;
use super::host::family::Family;
use super::host::netns::{self, Netns};
use super::host::nft::Value;
use super::host::route::{Link, Mac, VethEnd};
use super::host::settings::{self, HostSettings};
use super::ingress::LINK as INGRESS;
use super::overlay::{SANDBOX_LINKS, mac_of, short};
use super::port::{Binding, PORTS, PORTS_AT, PublishedPort, Target};
use super::sandbox::BridgePlace;
use super::{BRIDGE, NetworkError, failed_to};
use crate::owner::Owner;

/// Group of the bridges that persons have made.
const PERSONS_BRIDGES: u32 = 43;
/// What the names of their links to sandboxes begin with,
const PERSONS_PORT: &str = "swb";
/// and those of tasks.
const TASKS_PORT: &str = "swg";

/// What a sandbox has on a bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lease {
    pub(super) addr: Ipv4Addr,
    pub(super) mac: Mac,
    /// By which others on the bridge find it.
    pub(super) names: Vec<String>,
}

/// A bridge and who is on it.
#[derive(Debug)]
pub(super) struct Bridge {
    pub(super) plan: BridgePlan,
    /// Number of its link; 0 while somebody has removed it.
    pub(super) index: u32,
    pub(super) leases: BTreeMap<Owner, Lease>,
    /// Addresses of tasks that an earlier process has left, until they are claimed.
    reserved: BTreeSet<Ipv4Addr>,
    /// Where the search for a free address begins.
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

    /// The address that a sandbox has, or gets: the one it wants, or the next one after the last given out, so that an
    /// address rests before it is used again.
    fn lease(&mut self, owner: &Owner, wanted: &BridgePlace) -> Result<Lease, NetworkError> {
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

    /// It is known whose each address is.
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

/// A sandbox that an earlier process has left.
#[derive(Clone, Copy, Debug)]
pub(super) struct Left<'a> {
    pub(super) owner: &'a Owner,
    pub(super) netns: &'a Netns,
    pub(super) places: &'a [BridgePlace],
    pub(super) ports: &'a [PublishedPort],
}

/// The bridges of this host, the ports that lead over them, and what the host needs for that.
#[derive(Debug, Default)]
pub struct Gateway {
    pub(super) bridges: BTreeMap<NetworkId, Bridge>,
    pub(super) bindings: BTreeMap<Owner, Vec<Binding>>,
    /// Published ports of tasks that an earlier process has left, until they are claimed.
    pub(super) unclaimed: Vec<(&'static str, (Vec<u8>, Value))>,
    pub(super) settings: HostSettings,
    /// UDP port of the overlays, once it is known.
    pub(super) vxlan_port: Option<u16>,
}

/// The gateway bridge, as a network.
pub(super) fn gateway_id() -> NetworkId {
    BRIDGE.into()
}

/// Name of the host's end of a sandbox's link to a bridge.
pub(super) fn port_name(bridge: &NetworkId, owner: &Owner) -> String {
    match owner {
        Owner::Container(_) => {
            let place = docker_id(&format!("{owner} on {bridge}"));
            format!("{PERSONS_PORT}{}", short(&place))
        }
        _ => format!("{TASKS_PORT}{}", short(owner.as_str())),
    }
}

impl Gateway {
    /// CIDR of the gateway bridge, once it is there.
    #[must_use]
    pub fn subnet(&self) -> Option<IpNet> {
        let bridge = self.bridges.get(BRIDGE)?;
        Some(IpNet::V4(bridge.plan.addr.trunc()))
    }

    /// CIDRs of all bridges that are there.
    pub(super) fn subnets(&self) -> Vec<IpNet> {
        let bridges = self.bridges.values();
        bridges
            .map(|bridge| IpNet::V4(bridge.plan.addr.trunc()))
            .collect()
    }

    /// CIDR of a bridge that is there.
    pub(super) fn subnet_of(&self, bridge: &NetworkId) -> Option<IpNet> {
        let bridge = self.bridges.get(bridge)?;
        Some(IpNet::V4(bridge.plan.addr.trunc()))
    }

    /// The bridge by which a sandbox with these places gets out, as Docker chooses it: the one with the highest priority, then
    /// the first by name. `None`: they are all internal.
    pub(super) fn way_out<'a>(&self, places: &'a [BridgePlace]) -> Option<&'a NetworkId> {
        let open = places.iter().filter_map(|place| {
            let plan = &self.bridges.get(&place.network)?.plan;
            let order = (Reverse(place.priority), plan.name.as_str());
            (!plan.internal).then_some((order, &place.network))
        });
        open.min().map(|(_, bridge)| bridge)
    }

    /// The host's address on a bridge that is there.
    pub(super) fn host_addr(&self, bridge: &NetworkId) -> Option<IpAddr> {
        let bridge = self.bridges.get(bridge)?;
        Some(bridge.plan.addr.addr().into())
    }

    /// Names of the links of all bridges.
    pub(super) fn links(&self) -> Vec<String> {
        let bridges = self.bridges.values();
        bridges.map(|bridge| bridge.plan.link.clone()).collect()
    }

    /// What a sandbox has on a bridge.
    pub(super) fn lease(&self, bridge: &NetworkId, owner: &Owner) -> Option<&Lease> {
        self.bridges.get(bridge)?.leases.get(owner)
    }

    /// Adopts what an earlier process left for these sandboxes of tasks: the gateway bridge, addresses and ports; removes the
    /// links and ports of all other tasks.
    pub(super) fn adopt(
        &mut self,
        host: &Host,
        sandboxes: &[Left<'_>],
    ) -> Result<(), NetworkError> {
        let links = self.find_gateway(host, sandboxes)?;
        self.unclaimed.clear();
        for bridge in self.bridges.values_mut() {
            bridge.reserved.clear();
        }
        if self.bridges.is_empty() {
            return Ok(());
        }
        self.claim(host, sandboxes)?;
        self.remove_strangers(host, &links, TASKS_PORT)?;
        let ours = self.links();
        self.settings
            .adopt(host, &ours)
            .map_err(failed_to("read our settings of the host"))?;
        self.prepare_host(host)
    }

    /// The same for persons' bridges and containers. `tasks`: addresses that sandboxes of tasks have.
    pub(super) fn adopt_own(
        &mut self,
        host: &Host,
        plans: Vec<BridgePlan>,
        sandboxes: &[Left<'_>],
        tasks: &[IpAddr],
    ) -> Result<(), NetworkError> {
        let links = self.find_gateway(host, sandboxes)?;
        // One that cannot be had must not take the others with it.
        let (mut result, mut missing) = (Ok(()), Vec::new());
        for plan in plans {
            let link = links.iter().find(|link| link.name == plan.link);
            if let Err(error) = check_bridge(&plan, link) {
                result = result.and(Err(error));
                continue;
            }
            match link {
                Some(link) => {
                    let bridge = Bridge::new(plan, link.index);
                    self.bridges.insert(bridge.plan.id.clone(), bridge);
                }
                None => missing.push(plan),
            }
        }
        let mine = self.links();
        for link in &links {
            if link.group == PERSONS_BRIDGES && !mine.contains(&link.name) {
                let removed = host.route.remove_link(&link.name);
                removed.map_err(failed_to(format!("remove the bridge {}", link.name)))?;
            }
        }
        // The host has been started again, or somebody has removed them.
        for plan in missing {
            let id = plan.id.clone();
            match make(host, &plan) {
                Ok(index) => {
                    self.bridges.insert(id, Bridge::new(plan, index));
                }
                Err(error) => {
                    let step = format!("make the bridge {}", plan.link);
                    result = result.and(Err(failed_to(step)(error)));
                }
            }
        }
        if let Some(gateway) = self.bridges.get_mut(BRIDGE) {
            let net = gateway.plan.addr;
            let tasks = tasks.iter().filter_map(|addr| match addr {
                IpAddr::V4(addr) => Some(*addr),
                IpAddr::V6(_) => None,
            });
            gateway.reserved = tasks.filter(|addr| net.contains(addr)).collect();
            let reserved = gateway.reserved.clone();
            for map in [PORTS, PORTS_AT] {
                let known = host.nft.elements(FAMILY, map);
                let known = known.map_err(failed_to("read the published ports"))?;
                let unclaimed = known.into_iter().filter(|(_, to)| {
                    let addr = to.get(..4).and_then(|addr| <[u8; 4]>::try_from(addr).ok());
                    addr.is_some_and(|addr| reserved.contains(&addr.into()))
                });
                let unclaimed = unclaimed.map(|(key, to)| (map, (key, Value::Data(to))));
                self.unclaimed.extend(unclaimed);
            }
        }
        if self.bridges.is_empty() {
            return result;
        }
        self.claim(host, sandboxes)?;
        self.remove_strangers(host, &links, PERSONS_PORT)?;
        let ours = self.links();
        self.settings
            .adopt(host, &ours)
            .map_err(failed_to("read our settings of the host"))?;
        self.prepare_host(host).and(result)
    }

    /// Finds the gateway bridge, unless it is known. Returns the host's links.
    fn find_gateway(
        &mut self,
        host: &Host,
        sandboxes: &[Left<'_>],
    ) -> Result<Vec<Link>, NetworkError> {
        let links = host
            .route
            .links()
            .map_err(failed_to("list the host's links"))?;
        if self.bridges.contains_key(BRIDGE) {
            return Ok(links);
        }
        let addresses = host
            .route
            .addresses()
            .map_err(failed_to("list the host's addresses"))?;
        let link = links.iter().find(|link| link.name == BRIDGE);
        let on_host = addresses
            .iter()
            .find(|(of, _)| link.is_some_and(|link| link.index == *of));
        // Removed by somebody: the containers still know its address.
        let addr = on_host.map(|(_, addr)| *addr).or_else(|| {
            let of_gateway = sandboxes.iter().filter(|left| left.places.is_empty());
            let mut ways = of_gateway.map(|left| way_out(left.netns));
            ways.find_map(|way| way.ok().flatten())
        });
        if let Some(IpNet::V4(addr)) = addr {
            let mtu = link.map_or(1500, |link| link.mtu);
            let bridge = Bridge::new(
                BridgePlan::gateway(addr, mtu),
                link.map_or(0, |link| link.index),
            );
            self.bridges.insert(gateway_id(), bridge);
        }
        Ok(links)
    }

    /// Reads addresses and ports of these sandboxes back from the kernel.
    fn claim(&mut self, host: &Host, sandboxes: &[Left<'_>]) -> Result<(), NetworkError> {
        let mut known = Vec::new();
        for map in [PORTS, PORTS_AT] {
            let elements = host.nft.elements(FAMILY, map);
            known.extend(elements.map_err(failed_to("read the published ports"))?);
        }
        for left in sandboxes {
            let inside = left
                .netns
                .route
                .addresses()
                .map_err(failed_to("list a sandbox's addresses"))?;
            let links = left
                .netns
                .route
                .links()
                .map_err(failed_to("list a sandbox's links"))?;
            let mut places = left.places.to_vec();
            places.push(BridgePlace::on(gateway_id()));
            for place in places {
                let Some(bridge) = self.bridges.get_mut(&place.network) else {
                    continue;
                };
                let found = inside.iter().find_map(|(link, addr)| match addr.addr() {
                    IpAddr::V4(addr) if bridge.plan.addr.contains(&addr) => Some((*link, addr)),
                    _ => None,
                });
                let Some((link, addr)) = found else { continue };
                let link = links.iter().find(|found| found.index == link);
                let lease = Lease {
                    addr,
                    mac: link
                        .and_then(|link| link.mac)
                        .unwrap_or_else(|| mac_of(addr.into())),
                    names: place.names,
                };
                bridge.leases.insert(left.owner.clone(), lease);
            }
            let way_out = self.way_out(left.places).cloned();
            let way_out = way_out.unwrap_or_else(gateway_id);
            if let Some(target) = self.target(&way_out, left.owner) {
                self.adopt_ports(host, &known, left.owner, target, left.ports);
            }
        }
        Ok(())
    }

    fn remove_strangers(
        &self,
        host: &Host,
        links: &[Link],
        prefix: &str,
    ) -> Result<(), NetworkError> {
        let mut mine = BTreeSet::new();
        for (id, bridge) in &self.bridges {
            mine.extend(bridge.leases.keys().map(|owner| port_name(id, owner)));
        }
        for link in links.iter().filter(|link| link.name.starts_with(prefix)) {
            if !mine.contains(&link.name) {
                host.route
                    .remove_link(&link.name)
                    .map_err(failed_to("remove a link nobody owns"))?;
            }
        }
        Ok(())
    }

    /// Makes the gateway bridge, if it is not there.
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

    /// Makes a bridge with all that the host needs for it. There already is success.
    pub(super) fn add(&mut self, host: &Host, plan: BridgePlan) -> Result<(), NetworkError> {
        let id = plan.id.clone();
        if let Some(there) = self.bridges.get_mut(&id) {
            if there.plan == plan {
                return Ok(());
            }
            return Err(NetworkError::Invalid(format!(
                "network {} is there already, and is another one",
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
        let made = make(host, &plan)
            .map_err(failed_to(format!("create {what}")))
            .and_then(|index| {
                self.bridges.insert(id.clone(), Bridge::new(plan, index));
                self.prepare_host(host)
            });
        if made.is_err() {
            self.bridges.remove(&id);
            let _ = self.settle(host, &[&link]);
            let _ = host.route.remove_link(&link);
        }
        made
    }

    /// Removes a bridge on which nobody is. Already gone is success.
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
        self.settle(host, &[&link])
    }

    /// Makes rules and settings fit the bridges that are left; `gone` are links of ours that are not.
    fn settle(&mut self, host: &Host, gone: &[&str]) -> Result<(), NetworkError> {
        let refused = failed_to("take back our rules in iptables' FORWARD");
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
            .and(withdrawn.map_err(failed_to("take back our settings of the host")))
            .and(cleared.map_err(failed_to("remove the host's packet rules")))
    }

    /// Gives a sandbox its link `name` to a bridge, with its address there.
    pub(super) fn attach(
        &mut self,
        host: &Host,
        owner: &Owner,
        sandbox: &Netns,
        name: &str,
        place: &BridgePlace,
    ) -> Result<Ipv4Addr, NetworkError> {
        let bridge = self.bridges.get_mut(&place.network).ok_or_else(|| {
            NetworkError::Invalid(format!("network {} is not known here", place.network))
        })?;
        let lease = bridge.lease(owner, place)?;
        let port = port_name(&place.network, owner);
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
            let (isolated, hairpin) = port_settings(host, plan.apart)?;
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

    /// Has a sandbox send by this bridge, over its link `name`, what is for nobody near.
    pub(super) fn lead_out(
        &self,
        sandbox: &Netns,
        name: &str,
        bridge: &NetworkId,
    ) -> Result<(), NetworkError> {
        let way = || -> io::Result<()> {
            let link = sandbox.route.link(name)?.ok_or(io::ErrorKind::NotFound)?;
            let gateway = self.host_addr(bridge);
            sandbox.route.set_route(link.index, FAMILY.all(), gateway)
        };
        way().map_err(failed_to("give the sandbox its default route"))
    }

    /// Where the ports of a sandbox lead if this bridge is its way out.
    pub(super) fn target(&self, bridge: &NetworkId, owner: &Owner) -> Option<Target> {
        let bridge = self.bridges.get(bridge)?;
        Some(Target {
            addr: bridge.leases.get(owner)?.addr.into(),
            published_at: bridge.plan.published_at,
        })
    }

    /// Takes a sandbox off one bridge. Already gone is success.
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
        removed.map_err(failed_to("remove a link of a bridge"))
    }

    /// Takes a sandbox off all bridges, and its ports off the host. Already gone is success.
    pub(super) fn detach(&mut self, host: &Host, owner: &Owner) -> Result<(), NetworkError> {
        let mut result = self.unpublish(host, owner);
        let bridges: Vec<NetworkId> = self.bridges.keys().cloned().collect();
        for bridge in bridges {
            result = result.and(self.leave(host, owner, &bridge));
        }
        result
    }

    /// Removes the gateway bridge; and what the host has for bridges, unless persons have any.
    pub(super) fn teardown(&mut self, host: &Host) -> Result<(), NetworkError> {
        self.bridges.remove(BRIDGE);
        self.vxlan_port = None;
        self.unclaimed.clear();
        let settled = self.settle(host, &[BRIDGE, INGRESS]);
        host.route
            .remove_link(BRIDGE)
            .map_err(failed_to("remove the gateway bridge"))
            .and(settled)
    }
}

/// Makes the link of a bridge, with its address. Returns its number. Already there is success.
pub(super) fn make(host: &Host, plan: &BridgePlan) -> io::Result<u32> {
    // Its own Ethernet address, or it would change with the links on it.
    let mac = mac_of(plan.addr.addr().into());
    let group = if plan.is_gateway() {
        0
    } else {
        PERSONS_BRIDGES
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

/// The gateway bridge's address, as a sandbox knows it.
fn way_out(sandbox: &Netns) -> io::Result<Option<IpNet>> {
    let Some(gateway) = sandbox.route.default_gateway()? else {
        return Ok(None);
    };
    let inside = sandbox.route.addresses()?;
    let links = sandbox.route.links()?;
    // That of a macvlan network is somebody's router.
    let is_ours = |index: u32| {
        links
            .iter()
            .any(|link| link.index == index && link.kind == "veth")
    };
    let own = inside
        .iter()
        .find(|(link, addr)| addr.contains(&gateway) && is_ours(*link));
    Ok(own.and_then(|(_, addr)| IpNet::new(gateway, addr.prefix_len()).ok()))
}

/// How a port of a bridge is set: isolated, hairpin. Where containers are to be `apart`, they may still use each other's
/// published ports, and their own.
///
/// Where br_netfilter is on, a packet to a published port is translated while still in the bridge, and goes
/// from port to port (perhaps the same): that must be allowed, and the packet rules keep the rest apart. The setting is
/// the host's (other programs rely on it), so we go by it. Where it is off, such a packet takes the
/// way through the host, and ports can be isolated.
pub(super) fn port_settings(host: &Host, apart: bool) -> io::Result<(bool, bool)> {
    let filtered = host.run(|| {
        let setting = netns::read_sysctl("bridge/bridge-nf-call-iptables");
        Ok(setting.is_ok_and(|setting| setting == "1"))
    })?;
    Ok((apart && !filtered, filtered))
}

/// Refuses a link that has the bridge's name and is none, or somebody else's.
pub(super) fn check_bridge(plan: &BridgePlan, link: Option<&Link>) -> Result<(), NetworkError> {
    let name = &plan.link;
    match link {
        Some(link) if link.kind != "bridge" => Err(NetworkError::Invalid(format!(
            "this host has a link {name} that is no bridge, and containers need that name: \
             remove or rename it (ip link set {name} name other)"
        ))),
        Some(link) if !plan.is_gateway() && link.group != PERSONS_BRIDGES => {
            Err(NetworkError::Invalid(format!(
                "the bridge {name} of this host belongs to another program: \
                 give the network another name of its link, or remove that bridge (ip link del {name})"
            )))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
