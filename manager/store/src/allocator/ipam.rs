//! Subnets and VNIs of networks, addresses on them, and who waits for one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use imbl::{OrdMap, OrdSet};
use ipnet::{IpNet, Ipv4Net};
use swarm_proto::defaults::{ADDRESS_POOL, SUBNET_PREFIX, SUBNETS_MAX, VNI_MAX, VNI_MIN};
use swarm_proto::id::docker_id;
use swarm_proto::network::{is_ipv6, without_prefix};
use swarm_proto::v1::rejection::Code;
use swarm_proto::v1::{Cluster, IpamPool, Network, NetworkSpec, Node, Rejection, SubnetState};
use swarm_proto::{NetworkId, NodeId, ServiceId, TaskId};

use super::ranges::FreeRanges;
use crate::rejection::refuse;

/// Where nodes put their gateway bridge unless it is taken: not chosen for an
/// overlay, whether or not a node has told of the bridge yet.
const GATEWAY_BRIDGE: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(172, 18, 0, 0), 16));

/// An address as a number: addresses of one family are counted, compared and added to alike.
fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u32::from(address).into(),
        IpAddr::V6(address) => address.into(),
    }
}

/// The address of this number, in the family of `net`.
fn address(net: IpNet, number: u128) -> IpAddr {
    match net {
        // Below 2^32, as all numbers of its family.
        IpNet::V4(_) => Ipv4Addr::from(number as u32).into(),
        IpNet::V6(_) => Ipv6Addr::from(number).into(),
    }
}

/// Everything that is handed out.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Ipam {
    /// The subnets of each network, in the order of its `subnets`.
    pools: OrdMap<NetworkId, Vec<Pool>>,
    /// First address → last address and owner. They do not overlap.
    subnets: OrdMap<IpAddr, (IpAddr, NetworkId)>,
    /// Destinations of the nodes' routes, by first address and prefix length → who has it.
    routes: OrdMap<(IpAddr, u8), OrdSet<NodeId>>,
    vnis: FreeRanges,
    /// Addresses of slots, and how many hold each: the service, and those of its tasks that have not ended.
    fixed: OrdMap<(NetworkId, IpAddr), (Slot, u32)>,
    /// Who waits for an address of which network, in the order of their turns.
    waiting: OrdMap<NetworkId, OrdMap<u64, Waiter>>,
    turns: OrdMap<Waiter, (NetworkId, u64)>,
    /// The next turn to give out: rises with each new waiter.
    next_turn: u64,
}

/// One subnet of a network.
#[derive(Clone, Debug, PartialEq)]
struct Pool {
    subnet: IpNet,
    free: FreeRanges,
    /// Where the next search starts.
    next: u128,
    /// Addresses are chosen from these. A slot may ask for others of the subnet.
    range: RangeInclusive<u128>,
    /// For nobody: the first and the last, the gateway, auxiliary addresses.
    reserved: OrdSet<u128>,
}

/// A service and the number of one of its replicas.
pub(crate) type Slot<Id = ServiceId> = (Id, u64);

/// Somebody for whom there was no address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Waiter {
    Task(TaskId),
    Service(ServiceId),
}

/// This network has no free address.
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
    /// Chooses or checks the subnets of a new network and gives each a VNI.
    pub(crate) fn add_network(
        &mut self,
        network: &mut Network,
        cluster: Option<&Cluster>,
        names: &Names<'_>,
    ) -> Result<(), Rejection> {
        let ipam = network.spec.as_ref().and_then(|spec| spec.ipam.clone());
        let ipam = ipam.unwrap_or_default();
        if !matches!(ipam.driver.as_str(), "" | "default") {
            let message = format!(
                "IPAM driver {} is not supported, only default is",
                ipam.driver
            );
            return Err(refuse(Code::Invalid, message));
        }
        let mut wanted = ipam.configs;
        let has =
            |wanted: &[IpamPool], ipv6| wanted.iter().any(|pool| is_ipv6(&pool.subnet) == ipv6);
        if !network.is(|spec| spec.no_ipv4) && !has(&wanted, false) {
            wanted.insert(0, IpamPool::default());
        }
        // On the ingress network IPv6 addresses follow from those of IPv4.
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

    /// Chooses or checks one more subnet of a network and gives it a VNI. Changes nothing if it refuses.
    pub(crate) fn add_subnet(
        &mut self,
        network: &mut Network,
        config: &IpamPool,
        cluster: Option<&Cluster>,
        names: &Names<'_>,
    ) -> Result<(), Rejection> {
        let id = NetworkId::from(&network.id);
        let spec = network.spec.clone().unwrap_or_default();
        if network.subnets.len() >= SUBNETS_MAX {
            return Err(refuse(
                Code::Invalid,
                format!("a network has at most {SUBNETS_MAX} subnets"),
            ));
        }
        let usual = subnet_prefix(cluster);
        let subnet = match config.subnet.is_empty() {
            true if spec.ingress => match self.choose_large_subnet(cluster)? {
                Some(subnet) => subnet,
                None => self.choose_subnet(config, cluster, usual)?,
            },
            true => (self.choose_subnet(config, cluster, doubling(network, usual)))
                .or_else(|_| self.choose_subnet(config, cluster, usual))?,
            false => self.check_subnet(&config.subnet, &id, &spec, names)?,
        };
        let (pool, ip_pool) = Pool::new(subnet, config)?;
        let vni = self.vnis.take_from(VNI_MIN.into());
        let vni = vni.and_then(|vni| u32::try_from(vni).ok());
        let vni = vni.ok_or_else(|| refuse(Code::PoolExhausted, "no VNI is left"))?;
        self.note_subnet(subnet, &id);
        self.pools.entry(id).or_default().push(pool);
        network.subnets.push(SubnetState {
            pool: Some(ip_pool),
            vni,
        });
        Ok(())
    }

    /// A network whose subnets were chosen before, as a snapshot has it.
    pub(crate) fn restore_network(&mut self, network: &Network) -> Result<(), Rejection> {
        let id = NetworkId::from(&network.id);
        let mut pools = Vec::with_capacity(network.subnets.len());
        for state in &network.subnets {
            let config = state.pool.clone().unwrap_or_default();
            let subnet = parse_subnet(&config.subnet)?;
            let (pool, _) = Pool::new(subnet, &config)?;
            let overlaps = !network.removing && self.first_overlap(subnet).is_some();
            if overlaps || !self.vnis.take(state.vni.into()) {
                let message = format!("network {} holds what another one holds", network.id);
                return Err(refuse(Code::Invalid, message));
            }
            if !network.removing {
                self.note_subnet(subnet, &id);
            }
            pools.push(pool);
        }
        self.pools.insert(id, pools);
        Ok(())
    }

    /// For each family of a network, IPv4 first: whether it is IPv6.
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

    /// Addresses of a network that somebody has, and all that it gives out: of the family with fewer left.
    pub(crate) fn usage(&self, network: &str) -> (u128, u128) {
        let families = self
            .families(network)
            .iter()
            .map(|ipv6| self.usage_of(network, *ipv6));
        families
            .min_by_key(|(used, all)| all - used)
            .unwrap_or_default()
    }

    /// The same of one family.
    pub(crate) fn usage_of(&self, network: &str, ipv6: bool) -> (u128, u128) {
        self.pools_of(network, ipv6)
            .fold((0, 0), |(used, all), pool| {
                (
                    used + pool.size().saturating_sub(pool.free.count()),
                    all + pool.size(),
                )
            })
    }

    fn note_subnet(&mut self, subnet: IpNet, id: &NetworkId) {
        let (first, last) = (subnet.network(), subnet.broadcast());
        self.subnets.insert(first, (last, id.clone()));
    }

    /// Others may have the network's subnets. Its VNIs still keep it apart from them.
    pub(crate) fn free_subnets(&mut self, network: &str) {
        for pool in self.pools.get(network).into_iter().flatten() {
            self.subnets.remove(&pool.subnet.network());
        }
    }

    /// After [`Ipam::free_subnets`]: forgets the network.
    pub(crate) fn remove_network(&mut self, network: &Network) {
        self.pools.remove(network.id.as_str());
        for subnet in &network.subnets {
            self.vnis.give(subnet.vni.into());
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
            return Err(refuse(Code::Invalid, message));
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
        Err(refuse(Code::PoolExhausted, message))
    }

    /// For the ingress network, where every node and every published task has an address: a sixteenth of a pool, at most
    /// a /16. From the end, where people do not look for the subnets of their networks.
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

    /// The last address of something that overlaps the subnet.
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
        names: &Names<'_>,
    ) -> Result<IpNet, Rejection> {
        let subnet = parse_subnet(text)?;
        if subnet.addr().is_ipv6() && !spec.ipv6 {
            return Err(refuse(
                Code::Invalid,
                format!("invalid subnet {subnet}: the network has no IPv6"),
            ));
        }
        if let Some((first, last, owner)) = self.first_overlap(subnet) {
            let size = number(last) - number(first) + 1;
            let prefix = subnet.max_prefix_len() - size.trailing_zeros() as u8;
            let other = IpNet::new_assert(first, prefix);
            let message = match owner == id {
                true => format!("subnet {subnet} overlaps subnet {other} of the same network"),
                false => format!(
                    "subnet {subnet} overlaps subnet {other} of network {}",
                    (names.network)(owner)
                ),
            };
            return Err(refuse(Code::SubnetOverlap, message));
        }
        if let Some((route, nodes)) = self.route_overlap(subnet).filter(|_| !spec.shares(subnet)) {
            let node = nodes
                .get_min()
                .map(|node| (names.node)(node))
                .unwrap_or_default();
            let message = format!("subnet {subnet} overlaps route {route} of node {node}");
            return Err(refuse(Code::SubnetOverlap, message));
        }
        Ok(subnet)
    }

    fn first_overlap(&self, subnet: IpNet) -> Option<(IpAddr, IpAddr, &NetworkId)> {
        // Subnets do not overlap each other: of those that begin before the end, the last one is the only
        // candidate that can reach furthest. Every IPv4 address is less than every IPv6 address.
        let (&first, (last, owner)) = self.subnets.get_prev(&subnet.broadcast())?;
        (*last >= subnet.network()).then_some((first, *last, owner))
    }

    /// A route that overlaps the subnet, and the nodes that have it.
    pub(crate) fn route_overlap(&self, subnet: IpNet) -> Option<(IpNet, &OrdSet<NodeId>)> {
        // Those that hold the first address...
        for prefix in 1..=subnet.max_prefix_len() {
            let route = IpNet::new_assert(subnet.network(), prefix).trunc();
            if let Some(nodes) = self.routes.get(&(route.network(), prefix)) {
                return Some((route, nodes));
            }
        }
        // ...and those that begin further on.
        let (&(first, prefix), nodes) = self.routes.get_next(&(subnet.network(), 0))?;
        (first <= subnet.broadcast()).then(|| (IpNet::new_assert(first, prefix), nodes))
    }
}

/// Prefix length of a subnet that makes the network twice as large; at most a /16, at least the `usual` one.
fn doubling(network: &Network, usual: u8) -> u8 {
    let subnets = network.cidrs().filter(|subnet| subnet.addr().is_ipv4());
    let size: u64 = subnets.map(|subnet| 1 << (32 - subnet.prefix_len())).sum();
    let bits = size.checked_ilog2().unwrap_or(0).min(16) as u8;
    (32 - bits).min(usual)
}

/// A /64 of unique local addresses (RFC 4193). Its random bits come from the network's ID.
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

/// How people call what is in the way.
pub(crate) struct Names<'a> {
    pub(crate) network: &'a dyn Fn(&NetworkId) -> String,
    pub(crate) node: &'a dyn Fn(&NodeId) -> String,
}

/// The pools that subnets are cut from.
pub(crate) fn address_pools(cluster: Option<&Cluster>) -> Result<Vec<IpNet>, Rejection> {
    let listed = cluster.map_or(&[][..], |cluster| &cluster.default_addr_pool);
    let default = [ADDRESS_POOL.to_owned()];
    let listed = if listed.is_empty() { &default } else { listed };
    let prefix = subnet_prefix(cluster);
    let pools = listed.iter().map(|text| {
        let pool = parse_subnet(text)?;
        match pool.addr().is_ipv4() && pool.prefix_len() <= prefix && prefix <= 29 {
            true => Ok(pool),
            false => {
                let message = format!("no /{prefix} subnet can be cut from address pool {pool}");
                Err(refuse(Code::Invalid, message))
            }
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
    let invalid = |why: &str| refuse(Code::Invalid, format!("invalid subnet {text}: {why}"));
    match text.parse::<IpNet>() {
        Ok(net) if net.trunc() != net => Err(invalid(&format!("it should be {}", net.trunc()))),
        Ok(net) if net.prefix_len() == 0 => Err(invalid("it is the whole Internet")),
        Ok(net) => Ok(net),
        Err(_) => Err(invalid("it should look like 10.50.1.0/24")),
    }
}

impl Pool {
    /// The addresses that may be given out, and the configuration with nothing left open.
    fn new(subnet: IpNet, config: &IpamPool) -> Result<(Self, IpamPool), Rejection> {
        let invalid = |message: String| Err(refuse(Code::Invalid, message));
        let smallest = subnet.max_prefix_len() - 3;
        if subnet.prefix_len() > smallest {
            return invalid(format!(
                "subnet {subnet} is too small: the smallest is a /{smallest}"
            ));
        }
        // Neither the network's own address nor the broadcast address.
        let (mut from, mut to) = (number(subnet.network()) + 1, number(subnet.broadcast()) - 1);
        let gateway = match config.gateway.as_str() {
            "" => address(subnet, from),
            text => text.parse().map_err(|_| {
                let message = format!("invalid gateway {text}: it should look like 10.50.1.1");
                refuse(Code::Invalid, message)
            })?,
        };
        if !subnet.contains(&gateway) || !(from..=to).contains(&number(gateway)) {
            return invalid(format!(
                "gateway {gateway} is no host address of subnet {subnet}"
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

    /// How many addresses it gives out.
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
    /// A node's description has changed from `old` to `new`.
    pub(crate) fn note_routes(&mut self, id: &NodeId, old: Option<&Node>, new: Option<&Node>) {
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

/// A default route is in nobody's way; nor is what is not understood.
fn route_key(text: &str) -> Option<(IpAddr, u8)> {
    let net = text
        .parse()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    let net = net.ok().filter(|net| net.prefix_len() > 0)?;
    Some((net.network(), net.prefix_len()))
}

// --- Addresses ------------------------------------------------------------------

impl Ipam {
    /// An address of the network, with prefix length: from its first subnet
    /// with room. One who has waited (`late`) goes before those who come now.
    pub(crate) fn take_address(
        &mut self,
        network: &str,
        ipv6: bool,
        late: bool,
    ) -> Result<String, Exhausted> {
        let queue = !late && self.waiting.contains_key(network);
        let pools = self.pools.get_mut(network).filter(|_| !queue);
        for pool in pools.into_iter().flatten() {
            if pool.subnet.addr().is_ipv6() == ipv6
                && let Some(taken) = pool.free.take_from(pool.next)
            {
                pool.next = taken.saturating_add(1);
                let taken = address(pool.subnet, taken);
                return Ok(format!("{taken}/{}", pool.subnet.prefix_len()));
            }
        }
        Err(Exhausted(NetworkId::from(network)))
    }

    /// This address, with prefix length. It is free.
    pub(crate) fn take_exactly(
        &mut self,
        network: &str,
        address: &str,
    ) -> Result<String, Exhausted> {
        let mut taken = None;
        self.with_pool(network, address, |pool, number| {
            let free = pool.free.take(number);
            taken = free.then(|| format!("{address}/{}", pool.subnet.prefix_len()));
            free
        });
        taken.ok_or_else(|| Exhausted(NetworkId::from(network)))
    }

    /// Whether nobody has this address; `None` if it is not one of the network's.
    pub(crate) fn is_free(&self, network: &str, address: &str) -> Option<bool> {
        let address: IpAddr = address.parse().ok()?;
        let mut pools = self.pools.get(network).into_iter().flatten();
        let pool = pools.find(|pool| pool.subnet.contains(&address))?;
        Some(pool.free.clone().take(number(address)))
    }

    /// Takes exactly this address, as a snapshot has it; false if it is not free.
    pub(crate) fn restore_address(&mut self, network: &str, address: &str) -> bool {
        self.with_pool(network, address, |pool, number| pool.free.take(number))
    }

    /// One more holds the address of a slot. Returns it with its prefix length; `None` if it is somebody else's, or
    /// not of this network.
    pub(crate) fn hold(
        &mut self,
        network: &str,
        address: &str,
        (service, slot): Slot<&str>,
    ) -> Option<String> {
        let address: IpAddr = without_prefix(address).parse().ok()?;
        let mut pools = self.pools.get_mut(network)?.iter_mut();
        let pool = pools.find(|pool| pool.subnet.contains(&address))?;
        let (key, slot) = ((network.into(), address), (service.into(), slot));
        let number = number(address);
        let holders = match self.fixed.get(&key) {
            Some((owner, holders)) => (*owner == slot).then_some(*holders)?,
            None if pool.range.contains(&number) => pool.free.take(number).then_some(0)?,
            None => (!pool.reserved.contains(&number)).then_some(0)?,
        };
        self.fixed.insert(key, (slot, holders + 1));
        Some(format!("{address}/{}", pool.subnet.prefix_len()))
    }

    /// The address of a slot is free again when its last holder gives it back.
    pub(crate) fn give_address(&mut self, network: &str, address: &str) {
        let Ok(parsed) = without_prefix(address).parse() else {
            return;
        };
        let key = (network.into(), parsed);
        if let Some((_, holders @ 2..)) = self.fixed.get_mut(&key) {
            *holders -= 1;
            return;
        }
        self.fixed.remove(&key);
        self.with_pool(network, address, |pool, number| {
            pool.range.contains(&number) && pool.free.give(number)
        });
    }

    fn with_pool(
        &mut self,
        network: &str,
        address: &str,
        work: impl FnOnce(&mut Pool, u128) -> bool,
    ) -> bool {
        let Ok(address) = without_prefix(address).parse::<IpAddr>() else {
            return false;
        };
        let mut pools = self.pools.get_mut(network).into_iter().flatten();
        let pool = pools.find(|pool| pool.subnet.contains(&address));
        pool.is_some_and(|pool| work(pool, number(address)))
    }

    /// Forgets which addresses are taken.
    pub(crate) fn begin_afresh(&mut self) {
        let ids: Vec<NetworkId> = self.pools.keys().cloned().collect();
        for id in ids {
            for pool in self.pools.get_mut(&id).into_iter().flatten() {
                // Not the network's own address, nor its gateway, nor the broadcast address.
                let first = number(pool.subnet.network()) + 2;
                pool.free = FreeRanges::new(first, number(pool.subnet.broadcast()) - 1);
                pool.next = first;
            }
        }
    }

    /// Where the search in each subnet of each network starts next.
    pub(crate) fn cursors(&self) -> impl Iterator<Item = (&NetworkId, Vec<String>)> {
        let next = |pool: &Pool| address(pool.subnet, pool.next).to_string();
        let pools = self.pools.iter();
        pools.map(move |(id, pools)| (id, pools.iter().map(next).collect()))
    }

    /// As a snapshot has it.
    pub(crate) fn restore_cursors(&mut self, network: &str, cursors: &[String]) {
        let pools = self.pools.get_mut(network).into_iter().flatten();
        for (pool, next) in pools.zip(cursors) {
            if let Ok(next) = next.parse() {
                pool.next = number(next);
            }
        }
    }
}

// --- Waiting ---------------------------------------------------------------------

impl Ipam {
    /// Queues `who` for an address of `network`; one who waits already keeps its turn.
    pub(crate) fn wait(&mut self, who: Waiter, network: NetworkId) {
        let turn = match self.stop_waiting(&who) {
            Some(turn) => turn,
            None => {
                self.next_turn += 1;
                self.next_turn
            }
        };
        let alone = self.restore_waiting(who, network, turn);
        debug_assert!(
            alone,
            "its last turn was taken from it, and turns are given once"
        );
    }

    /// As a snapshot has it. False when it waits already, or the turn is another's or was never given.
    pub(crate) fn restore_waiting(&mut self, who: Waiter, network: NetworkId, turn: u64) -> bool {
        let before = self.turns.insert(who.clone(), (network.clone(), turn));
        let queue = self.waiting.entry(network).or_default();
        let other = queue.insert(turn, who);
        turn <= self.next_turn && before.is_none() && other.is_none()
    }

    /// As a snapshot has it.
    pub(crate) fn restore_next_turn(&mut self, turn: u64) {
        self.next_turn = turn;
    }

    pub(crate) fn next_turn(&self) -> u64 {
        self.next_turn
    }

    /// Takes `who` out of its queue. Returns its turn if it was in one.
    pub(crate) fn stop_waiting(&mut self, who: &Waiter) -> Option<u64> {
        let (network, turn) = self.turns.remove(who)?;
        if let Some(queue) = self.waiting.get_mut(&network) {
            queue.remove(&turn);
            if queue.is_empty() {
                self.waiting.remove(&network);
            }
        }
        Some(turn)
    }

    /// Whose turn it is when an address of the network is free.
    pub(crate) fn first_waiting(&self, network: &str) -> Option<&Waiter> {
        let queue = self.waiting.get(network)?;
        queue.get_min().map(|(_, who)| who)
    }

    /// The network that `who` waits for.
    pub(crate) fn waits_for(&self, who: &Waiter) -> Option<&NetworkId> {
        self.turns.get(who).map(|(network, _)| network)
    }

    /// All who wait, with network and turn.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = (&Waiter, &NetworkId, u64)> {
        self.turns
            .iter()
            .map(|(who, (network, turn))| (who, network, *turn))
    }
}
