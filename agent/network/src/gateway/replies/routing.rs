//! A bounded description of the host's routing in one address family.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;

use ipnet::IpNet;
use swarm_proto::defaults::INGRESS_LINK as INGRESS;

use crate::host::family::Family;
use crate::host::marks;
use crate::host::route::{Link, ListedRule, Mac, NextHop, RoutingRule};
use crate::migrations;

/// The number of direct routes, and of routes through routers, that are kept for each interface.
/// The shortest prefixes are kept.
pub const ROUTES_MAX: usize = 128;
/// The numbers of our routing tables, chosen to be far from those in common use.
pub const TABLES: Range<u32> = 1_398_210_000..1_398_210_100;
/// The number of the main routing table.
pub const MAIN: u32 = libc::RT_TABLE_MAIN as u32;

/// A route's prefix length and metric, by which the routes of an interface are ordered.
type Rank = (u8, u32);

/// The host's interfaces, routes and rules.
#[derive(Debug)]
pub struct Routing {
    pub family: Family,
    /// Our bridges and the ingress interface, by index.
    pub own_links: BTreeMap<u32, Link>,
    /// All other interfaces, by index.
    pub links: BTreeMap<u32, Link>,
    /// The addresses on `own_links` that the kernel treats as local or as broadcast addresses.
    pub own_addresses: BTreeSet<IpAddr>,
    /// The subnets on `own_links`, with the index of their interface.
    pub own_subnets: BTreeMap<IpNet, u32>,
    /// The rules of all programs.
    pub rules: Vec<ListedRule>,
    /// The MAC addresses of routers, by interface index and IP address.
    pub macs: BTreeMap<(u32, IpAddr), Mac>,
    /// The number of routes that were added, including those that were not kept.
    pub routes_seen: usize,
    /// The routes through `links`, by interface index and by whether they have a router.
    routes: BTreeMap<(u32, bool), BTreeSet<(Rank, NextHop)>>,
}

impl Routing {
    /// Describes a host that has no routes and rules yet.
    pub fn new(
        family: Family,
        links: Vec<Link>,
        is_own: fn(&Link) -> bool,
        addresses: &[(u32, IpNet)],
    ) -> Self {
        let links = links.into_iter().filter(|link| link.name != "lo");
        let (own_links, links): (BTreeMap<_, _>, _) = links
            .map(|link| (link.index, link))
            .partition(|(_, link)| is_own(link));
        let own_addresses = addresses
            .iter()
            .filter(|(link, net)| own_links.contains_key(link) && Family::of(net.addr()) == family)
            .flat_map(|(_, net)| [net.addr(), net.network(), net.broadcast()])
            .collect();
        Self {
            family,
            own_links,
            links,
            own_addresses,
            own_subnets: BTreeMap::new(),
            rules: Vec::new(),
            macs: BTreeMap::new(),
            routes_seen: 0,
            routes: BTreeMap::new(),
        }
    }

    /// Adds a route from one of the host's tables.
    pub fn add(&mut self, hop: NextHop, metric: u32) {
        self.routes_seen += 1;
        let length = hop.destination.prefix_len();
        if is_link_local(hop.destination) {
            return;
        }
        if self.links.contains_key(&hop.link) {
            let routes = self
                .routes
                .entry((hop.link, hop.router.is_some()))
                .or_default();
            routes.insert(((length, metric), hop));
            if routes.len() > ROUTES_MAX {
                routes.pop_last();
            }
        } else if self.own_links.contains_key(&hop.link) && hop.router.is_none() && length > 0 {
            self.own_subnets.insert(hop.destination, hop.link);
        }
    }

    /// Returns the routes through an interface, by ascending prefix length and metric.
    pub fn routes_through(&self, link: u32) -> Vec<NextHop> {
        let both = self.routes.range((link, false)..=(link, true));
        let sorted: BTreeSet<_> = both.flat_map(|(_, routes)| routes).collect();
        sorted.into_iter().map(|(_, hop)| *hop).collect()
    }

    /// Returns the interface of a table's default route, if all its other routes use it too.
    pub fn only_uplink(&self, table: u32) -> Option<&Link> {
        let hops = self.routes.values().flatten().map(|(_, hop)| hop);
        let mut hops = hops.filter(|hop| hop.table == table);
        let default = hops.clone().find(|hop| hop.destination.prefix_len() == 0)?;
        let is_only = hops.all(|hop| hop.link == default.link);
        self.links.get(&default.link).filter(|_| is_only)
    }

    /// Returns the routers on the interfaces that have more than one, with the interface's index.
    pub fn routers_sharing_a_link(&self) -> BTreeSet<(u32, IpAddr)> {
        let by_link = self.routes.values().map(|routes| {
            let routers = routes
                .iter()
                .filter_map(|(_, hop)| Some((hop.link, hop.router?)));
            routers.collect::<BTreeSet<_>>()
        });
        by_link
            .filter(|routers| routers.len() > 1)
            .flatten()
            .collect()
    }

    /// Returns the routing rules for reply paths that are in the kernel.
    pub fn own_rules(&self) -> impl Iterator<Item = RoutingRule<'_>> {
        let own = self.rules.iter().filter(|rule| is_own_rule(rule));
        own.map(|rule| rule.as_rule(self.family))
    }

    /// Returns the rules of other programs, and the ingress rule for ICMP, which follows `main`.
    pub fn foreign_rules(&self) -> impl Iterator<Item = &ListedRule> {
        let rules = self.rules.iter();
        rules.filter(|rule| !is_own_rule(rule) && rule.marked != Some(marks::INGRESS))
    }
}

pub fn is_own_table(table: u32) -> bool {
    TABLES.contains(&table)
}

fn is_own_rule(rule: &ListedRule) -> bool {
    let is_for_the_mesh = rule.arrives_by.as_deref() == Some(INGRESS) && rule.table == MAIN;
    let is_ours =
        rule.marked == Some(marks::UNRECORDED) || migrations::is_unmarked_ingress_rule(rule);
    is_own_table(rule.table) || (is_for_the_mesh && is_ours)
}

/// Whether packets for `net` are never forwarded.
pub fn is_link_local(net: IpNet) -> bool {
    net.addr().is_multicast() || matches!(net, IpNet::V6(net) if net.addr().is_unicast_link_local())
}
