//! IP address management: the subnets and VNIs of networks, their addresses, and the queues of
//! tasks and services that wait for an address.

mod addresses;
mod waiters;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use imbl::{OrdMap, OrdSet};
use ipnet::{IpNet, Ipv4Net};
use swarm_proto::defaults::{ADDRESS_POOL, SUBNET_PREFIX, SUBNETS_MAX, VNI_MAX, VNI_MIN};
use swarm_proto::id::docker_id;
use swarm_proto::network::is_ipv6;
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{Cluster, IpamPool, Network, NetworkSpec, Node, Rejection, SubnetState};
use swarm_proto::{NetworkId, NodeId, ServiceId, TaskId};

use super::ranges::FreeRanges;
use crate::rejection::reject;

/// The default subnet of the nodes' gateway bridge. Overlay networks are never allocated this
/// subnet, even before any node has reported a route to it.
const GATEWAY_BRIDGE: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(172, 18, 0, 0), 16));

/// Converts an address to an integer, so that both families share the same arithmetic.
fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u32::from(address).into(),
        IpAddr::V6(address) => address.into(),
    }
}

/// Converts an integer to an address in the family of `net`.
fn address(net: IpNet, number: u128) -> IpAddr {
    match net {
        // IPv4 addresses fit into 32 bits.
        IpNet::V4(_) => Ipv4Addr::from(number as u32).into(),
        IpNet::V6(_) => Ipv6Addr::from(number).into(),
    }
}

/// The state of all allocations.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Ipam {
    /// The address pools of each network, one per subnet, in the order of `Network.subnets`.
    pools: OrdMap<NetworkId, Vec<Pool>>,
    /// Maps each subnet's first address to its last address and network. Subnets do not overlap.
    subnets: OrdMap<IpAddr, (IpAddr, NetworkId)>,
    /// Maps each route destination (first address, prefix length) to the nodes with that route.
    routes: OrdMap<(IpAddr, u8), OrdSet<NodeId>>,
    vnis: FreeRanges,
    /// Static addresses of replica slots, each with a reference count. The service holds one
    /// reference, and so does each non-terminal task in the slot.
    fixed: OrdMap<(NetworkId, IpAddr), (Slot, u32)>,
    /// The tasks and services waiting for an address on each network, keyed by sequence number.
    waiting: OrdMap<NetworkId, OrdMap<u64, Waiter>>,
    turns: OrdMap<Waiter, (NetworkId, u64)>,
    /// The most recently assigned sequence number in the `waiting` queues.
    next_turn: u64,
}

/// One subnet of a network.
#[derive(Clone, Debug, PartialEq)]
struct Pool {
    subnet: IpNet,
    free: FreeRanges,
    /// The address at which the next search for a free address starts.
    next: u128,
    /// The range for dynamic allocation. Static addresses may be anywhere in the subnet.
    range: RangeInclusive<u128>,
    /// Addresses that are never allocated: network, broadcast, gateway and auxiliary addresses.
    reserved: OrdSet<u128>,
}

/// A replica slot: the service ID and the replica number.
pub(crate) type Slot<Id = ServiceId> = (Id, u64);

/// A task or service that is waiting for a free address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Waiter {
    Task(TaskId),
    Service(ServiceId),
}

/// The error for a network that has no free address.
#[derive(Debug)]
pub(crate) struct Exhausted(pub(crate) NetworkId);

impl Default for Ipam {
    fn default() -> Self {
        Self {
            pools: OrdMap::new(),
            subnets: OrdMap::new(),
            routes: OrdMap::new(),
            vnis: FreeRanges::new(VNI_MIN.into(), VNI_MAX.into()),
            fixed: OrdMap::new(),
            waiting: OrdMap::new(),
            turns: OrdMap::new(),
            next_turn: 0,
        }
    }
}

// --- Networks ---------------------------------------------------------------

impl Ipam {
    /// Chooses or validates the subnets of a new network and allocates a VNI for each.
    pub(crate) fn add_network(
        &mut self,
        network: &mut Network,
        cluster: Option<&Cluster>,
        names: &NameLookup<'_>,
    ) -> Result<(), Rejection> {
        let ipam = network.spec.as_ref().and_then(|spec| spec.ipam.clone());
        let ipam = ipam.unwrap_or_default();
        if !matches!(ipam.driver.as_str(), "" | "default") {
            let message = format!("unsupported IPAM driver {}: use \"default\"", ipam.driver);
            return Err(reject(Code::Invalid, message));
        }
        let mut wanted = ipam.configs;
        let has =
            |wanted: &[IpamPool], ipv6| wanted.iter().any(|pool| is_ipv6(&pool.subnet) == ipv6);
        if !network.is(|spec| spec.no_ipv4) && !has(&wanted, false) {
            wanted.insert(0, IpamPool::default());
        }
        // The ingress network derives its IPv6 addresses from its IPv4 addresses.
        if network.is(|spec| spec.ipv6 && !spec.ingress) && !has(&wanted, true) {
            wanted.push(IpamPool {
                subnet: unique_local(&network.id),
                ..IpamPool::default()
            });
        }
        network.subnets.clear();
        wanted
            .iter()
            .try_for_each(|config| self.add_subnet(network, config, cluster, names))
    }

    /// Chooses or validates an additional subnet and allocates its VNI. Changes nothing on error.
    pub(crate) fn add_subnet(
        &mut self,
        network: &mut Network,
        config: &IpamPool,
        cluster: Option<&Cluster>,
        names: &NameLookup<'_>,
    ) -> Result<(), Rejection> {
        let id = NetworkId::from(&network.id);
        let spec = network.spec.clone().unwrap_or_default();
        if network.subnets.len() >= SUBNETS_MAX {
            return Err(reject(
                Code::Invalid,
                format!("a network has at most {SUBNETS_MAX} subnets"),
            ));
        }
        let usual = subnet_prefix(cluster);
        let subnet = if config.subnet.is_empty() {
            if spec.ingress {
                match self.choose_large_subnet(cluster)? {
                    Some(subnet) => subnet,
                    None => self.choose_subnet(config, cluster, usual)?,
                }
            } else {
                self.choose_subnet(config, cluster, doubling(network, usual))
                    .or_else(|_| self.choose_subnet(config, cluster, usual))?
            }
        } else {
            self.check_subnet(&config.subnet, &id, &spec, names)?
        };
        let (pool, ip_pool) = Pool::new(subnet, config)?;
        let vni = self.vnis.take_from(VNI_MIN.into());
        let vni = vni.and_then(|vni| u32::try_from(vni).ok());
        let vni = vni.ok_or_else(|| reject(Code::PoolExhausted, "no VNI is left"))?;
        self.index_subnet(subnet, &id);
        self.pools.entry(id).or_default().push(pool);
        network.subnets.push(SubnetState {
            pool: Some(ip_pool),
            vni,
        });
        Ok(())
    }

    /// Restores the subnets and VNIs of a network from a snapshot.
    pub(crate) fn restore_network(&mut self, network: &Network) -> Result<(), Rejection> {
        let id = NetworkId::from(&network.id);
        let mut pools = Vec::with_capacity(network.subnets.len());
        for state in &network.subnets {
            let config = state.pool.clone().unwrap_or_default();
            let subnet = parse_subnet(&config.subnet)?;
            let (pool, _) = Pool::new(subnet, &config)?;
            let overlaps = !network.removing && self.first_overlap(subnet).is_some();
            if overlaps || !self.vnis.take(state.vni.into()) {
                let message = format!(
                    "network {} has a subnet or VNI that another network uses",
                    network.id
                );
                return Err(reject(Code::Invalid, message));
            }
            if !network.removing {
                self.index_subnet(subnet, &id);
            }
            pools.push(pool);
        }
        self.pools.insert(id, pools);
        Ok(())
    }

    /// Returns the address families of a network, IPv4 first, as `false` (IPv4) or `true` (IPv6).
    pub(crate) fn families(&self, network: &str) -> &'static [bool] {
        let has = |ipv6| self.pools_of(network, ipv6).next().is_some();
        match (has(false), has(true)) {
            (true, true) => &[false, true],
            (false, true) => &[true],
            (_, false) => &[false],
        }
    }

    fn pools_of(&self, network: &str, ipv6: bool) -> impl Iterator<Item = &Pool> {
        let pools = self.pools.get(network).into_iter().flatten();
        pools.filter(move |pool| pool.subnet.addr().is_ipv6() == ipv6)
    }

    /// Returns a network's used and total address counts, for the family with fewer free addresses.
    pub(crate) fn usage(&self, network: &str) -> (u128, u128) {
        let families = self
            .families(network)
            .iter()
            .map(|ipv6| self.usage_of(network, *ipv6));
        families
            .min_by_key(|(used, all)| all - used)
            .unwrap_or_default()
    }

    /// Returns a network's used and total address counts for one family.
    pub(crate) fn usage_of(&self, network: &str, ipv6: bool) -> (u128, u128) {
        self.pools_of(network, ipv6)
            .fold((0, 0), |(used, all), pool| {
                (
                    used + pool.size().saturating_sub(pool.free.count()),
                    all + pool.size(),
                )
            })
    }

    fn index_subnet(&mut self, subnet: IpNet, id: &NetworkId) {
        let (first, last) = (subnet.network(), subnet.broadcast());
        self.subnets.insert(first, (last, id.clone()));
    }

    /// Releases the network's subnets for reuse. The network keeps its VNIs, so its traffic stays
    /// isolated from networks that reuse the subnets.
    pub(crate) fn free_subnets(&mut self, network: &str) {
        for pool in self.pools.get(network).into_iter().flatten() {
            self.subnets.remove(&pool.subnet.network());
        }
    }

    /// Removes the network and releases its VNIs. Call [`Ipam::free_subnets`] first.
    pub(crate) fn remove_network(&mut self, network: &Network) {
        self.pools.remove(network.id.as_str());
        for subnet in &network.subnets {
            self.vnis.release(subnet.vni.into());
        }
    }

    fn choose_subnet(
        &self,
        config: &IpamPool,
        cluster: Option<&Cluster>,
        prefix: u8,
    ) -> Result<IpNet, Rejection> {
        if !config.gateway.is_empty() || !config.ip_range.is_empty() {
            let message = "a gateway or an IP range needs a subnet";
            return Err(reject(Code::Invalid, message));
        }
        let pools = address_pools(cluster)?;
        for pool in &pools {
            let size = 1 << (pool.max_prefix_len() - prefix);
            let end = number(pool.broadcast());
            let mut at = Some(number(pool.network()));
            while let Some(first) = at
                && let Some(last) = first.checked_add(size - 1).filter(|last| *last <= end)
            {
                let subnet = IpNet::new_assert(address(*pool, first), prefix);
                let Some(taken_to) = self.conflict(subnet) else {
                    return Ok(subnet);
                };
                let next = number(taken_to).max(last).checked_add(1);
                at = next.and_then(|next| next.checked_next_multiple_of(size));
            }
        }
        let listed: Vec<String> = pools.iter().map(ToString::to_string).collect();
        let message = format!(
            "no /{prefix} subnet is left in the address pools {} that overlaps no network and no \
             route of a node; give one with --subnet or remove unused networks",
            listed.join(", ")
        );
        Err(reject(Code::PoolExhausted, message))
    }

    /// Chooses a subnet for the ingress network, which needs an address for every node and every
    /// task with ingress ports. Takes a sixteenth of an address pool, but no more than a /16.
    /// Searches from the end of the pool, so that user networks get the low subnets, as expected.
    fn choose_large_subnet(&self, cluster: Option<&Cluster>) -> Result<Option<IpNet>, Rejection> {
        for pool in address_pools(cluster)? {
            let prefix = (pool.prefix_len() + 4).max(16).min(subnet_prefix(cluster));
            let size = 1 << (pool.max_prefix_len() - prefix);
            let mut first = number(pool.broadcast()) + 1 - size;
            loop {
                let subnet = IpNet::new_assert(address(pool, first), prefix);
                if self.conflict(subnet).is_none() {
                    return Ok(Some(subnet));
                }
                if first < number(pool.network()) + size {
                    break;
                }
                first -= size;
            }
        }
        Ok(None)
    }

    /// Returns the last address of a subnet or route that overlaps `subnet`, if any.
    fn conflict(&self, subnet: IpNet) -> Option<IpAddr> {
        if overlap(subnet, GATEWAY_BRIDGE) {
            return Some(GATEWAY_BRIDGE.broadcast());
        }
        if let Some((_, end, _)) = self.first_overlap(subnet) {
            return Some(end);
        }
        let route = self.route_overlap(subnet);
        route.map(|(route, _)| route.broadcast())
    }

    fn check_subnet(
        &self,
        text: &str,
        id: &NetworkId,
        spec: &NetworkSpec,
        names: &NameLookup<'_>,
    ) -> Result<IpNet, Rejection> {
        let subnet = parse_subnet(text)?;
        if subnet.addr().is_ipv6() && !spec.ipv6 {
            return Err(reject(
                Code::Invalid,
                format!("invalid subnet {subnet}: the network has no IPv6"),
            ));
        }
        if let Some((first, last, owner)) = self.first_overlap(subnet) {
            let size = number(last) - number(first) + 1;
            let prefix = subnet.max_prefix_len() - size.trailing_zeros() as u8;
            let other = IpNet::new_assert(first, prefix);
            let message = if owner == id {
                format!("subnet {subnet} overlaps subnet {other} of the same network")
            } else {
                format!(
                    "subnet {subnet} overlaps subnet {other} of network {}",
                    (names.network)(owner)
                )
            };
            return Err(reject(Code::SubnetOverlap, message));
        }
        if let Some((route, nodes)) = self.route_overlap(subnet).filter(|_| !spec.shares(subnet)) {
            let node = nodes
                .get_min()
                .map(|node| (names.node)(node))
                .unwrap_or_default();
            let message = format!("subnet {subnet} overlaps route {route} of node {node}");
            return Err(reject(Code::SubnetOverlap, message));
        }
        Ok(subnet)
    }

    fn first_overlap(&self, subnet: IpNet) -> Option<(IpAddr, IpAddr, &NetworkId)> {
        // Stored subnets are disjoint, so only the last one that starts before the end of `subnet`
        // can overlap it. All IPv4 addresses sort before all IPv6 addresses.
        let (&first, (last, owner)) = self.subnets.get_prev(&subnet.broadcast())?;
        (*last >= subnet.network()).then_some((first, *last, owner))
    }

    /// Returns a route that overlaps the subnet, and the nodes that have the route.
    pub(crate) fn route_overlap(&self, subnet: IpNet) -> Option<(IpNet, &OrdSet<NodeId>)> {
        // Check the routes that contain the subnet's first address...
        for prefix in 1..=subnet.max_prefix_len() {
            let route = IpNet::new_assert(subnet.network(), prefix).trunc();
            if let Some(nodes) = self.routes.get(&(route.network(), prefix)) {
                return Some((route, nodes));
            }
        }
        // ...and then the routes that start inside the subnet.
        let (&(first, prefix), nodes) = self.routes.get_next(&(subnet.network(), 0))?;
        (first <= subnet.broadcast()).then(|| (IpNet::new_assert(first, prefix), nodes))
    }
}

/// Returns the prefix length of an additional subnet that would double the network's IPv4 size,
/// limited to the range from 16 to `usual`, the cluster's default prefix length.
fn doubling(network: &Network, usual: u8) -> u8 {
    let subnets = network.cidrs().filter(|subnet| subnet.addr().is_ipv4());
    let size: u64 = subnets.map(|subnet| 1 << (32 - subnet.prefix_len())).sum();
    let bits = size.checked_ilog2().unwrap_or(0).min(16) as u8;
    (32 - bits).min(usual)
}

/// Returns a /64 of unique local addresses (RFC 4193), with random bits from the network's ID.
fn unique_local(network: &str) -> String {
    let digits = docker_id(network);
    format!(
        "fd{}:{}:{}::/64",
        &digits[..2],
        &digits[2..6],
        &digits[6..10]
    )
}

fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other.network()) || other.contains(&one.network())
}

/// Functions that look up network and node names, for error messages.
pub(crate) struct NameLookup<'a> {
    pub(crate) network: &'a dyn Fn(&NetworkId) -> String,
    pub(crate) node: &'a dyn Fn(&NodeId) -> String,
}

/// Returns the address pools from which subnets are allocated.
pub(crate) fn address_pools(cluster: Option<&Cluster>) -> Result<Vec<IpNet>, Rejection> {
    let listed = cluster.map_or(&[][..], |cluster| &cluster.default_addr_pool);
    let default = [ADDRESS_POOL.to_owned()];
    let listed = if listed.is_empty() { &default } else { listed };
    let prefix = subnet_prefix(cluster);
    let pools = listed.iter().map(|text| {
        let pool = parse_subnet(text)?;
        if pool.addr().is_ipv4() && pool.prefix_len() <= prefix && prefix <= 29 {
            Ok(pool)
        } else {
            let message = format!("no /{prefix} subnet can be allocated from address pool {pool}");
            Err(reject(Code::Invalid, message))
        }
    });
    pools.collect()
}

fn subnet_prefix(cluster: Option<&Cluster>) -> u8 {
    match cluster.map_or(0, |cluster| cluster.subnet_size) {
        0 => SUBNET_PREFIX,
        size => u8::try_from(size).unwrap_or(u8::MAX),
    }
}

fn parse_subnet(text: &str) -> Result<IpNet, Rejection> {
    let invalid = |why: &str| reject(Code::Invalid, format!("invalid subnet {text}: {why}"));
    match text.parse::<IpNet>() {
        Ok(net) if net.trunc() != net => Err(invalid(&format!("it should be {}", net.trunc()))),
        Ok(net) if net.prefix_len() == 0 => Err(invalid("it is the whole Internet")),
        Ok(net) => Ok(net),
        Err(_) => Err(invalid("it should look like 10.50.1.0/24")),
    }
}

impl Pool {
    /// Creates the pool of a subnet. Also returns `config` with the subnet and gateway filled in.
    fn new(subnet: IpNet, config: &IpamPool) -> Result<(Self, IpamPool), Rejection> {
        let invalid = |message: String| Err(reject(Code::Invalid, message));
        let smallest = subnet.max_prefix_len() - 3;
        if subnet.prefix_len() > smallest {
            return invalid(format!(
                "subnet {subnet} is too small: the smallest is a /{smallest}"
            ));
        }
        // Exclude the network address and the broadcast address.
        let (mut from, mut to) = (number(subnet.network()) + 1, number(subnet.broadcast()) - 1);
        let gateway = match config.gateway.as_str() {
            "" => address(subnet, from),
            text => text.parse().map_err(|_| {
                let message = format!("invalid gateway {text}: it should look like 10.50.1.1");
                reject(Code::Invalid, message)
            })?,
        };
        if !subnet.contains(&gateway) || !(from..=to).contains(&number(gateway)) {
            return invalid(format!(
                "gateway {gateway} is not a host address of subnet {subnet}"
            ));
        }
        if !config.ip_range.is_empty() {
            let range = parse_subnet(&config.ip_range).map_err(|rejection| Rejection {
                message: rejection
                    .message
                    .replace("invalid subnet", "invalid IP range"),
                ..rejection
            })?;
            if !subnet.contains(&range) {
                return invalid(format!("IP range {range} is not in subnet {subnet}"));
            }
            from = from.max(number(range.network()));
            to = to.min(number(range.broadcast()));
        }
        let mut reserved =
            OrdSet::from_iter([subnet.network(), subnet.broadcast(), gateway].map(number));
        for (name, text) in &config.auxiliary_addresses {
            match text.parse::<IpAddr>() {
                Ok(address) if subnet.contains(&address) => reserved.insert(number(address)),
                _ => return invalid(format!("no matching subnet for aux-address {name}={text}")),
            };
        }
        let mut free = FreeRanges::new(from, to);
        for number in &reserved {
            free.take(*number);
        }
        let pool = Self {
            subnet,
            free,
            next: from,
            range: from..=to,
            reserved,
        };
        let config = IpamPool {
            subnet: subnet.to_string(),
            gateway: gateway.to_string(),
            ..config.clone()
        };
        Ok((pool, config))
    }

    /// Returns the number of allocatable addresses.
    fn size(&self) -> u128 {
        let reserved = self
            .reserved
            .iter()
            .filter(|number| self.range.contains(number));
        (self.range.end() + 1).saturating_sub(self.range.start() + reserved.count() as u128)
    }
}

// --- Routes of nodes -----------------------------------------------------------

impl Ipam {
    /// Updates the route index after a node has changed from `old` to `new`.
    pub(crate) fn index_routes(&mut self, id: &NodeId, old: Option<&Node>, new: Option<&Node>) {
        let listed = |node: Option<&Node>| {
            let description = node.and_then(|node| node.description.as_ref());
            description
                .map_or(&[][..], |description| &description.routes[..])
                .to_vec()
        };
        let (old, new) = (listed(old), listed(new));
        if old == new {
            return;
        }
        for key in old.iter().filter_map(|text| route_key(text)) {
            if let Some(nodes) = self.routes.get_mut(&key) {
                nodes.remove(id);
                if nodes.is_empty() {
                    self.routes.remove(&key);
                }
            }
        }
        for key in new.iter().filter_map(|text| route_key(text)) {
            match self.routes.get_mut(&key) {
                Some(nodes) => {
                    nodes.insert(id.clone());
                }
                None => {
                    self.routes.insert(key, OrdSet::unit(id.clone()));
                }
            }
        }
    }
}

/// Parses a route's destination. Returns `None` for default routes and unparsable text, which never
/// conflict with a subnet.
fn route_key(text: &str) -> Option<(IpAddr, u8)> {
    let net = text
        .parse()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    let net = net.ok().filter(|net| net.prefix_len() > 0)?;
    Some((net.network(), net.prefix_len()))
}
