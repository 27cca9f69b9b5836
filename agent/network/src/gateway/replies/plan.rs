//! Computes the reply paths of a host, with their routes and routing rules, without any I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use swarm_proto::defaults::INGRESS_LINK as INGRESS;

use super::routing::{MAIN, Routing, TABLES};
use crate::host::family::Family;
use crate::host::marks;
use crate::host::route::{Link, Mac, NextHop, RoutingRule};

/// The number of paths in each address family. Each takes one conntrack label.
pub const PATHS_MAX: usize = 31;
/// The priority of our last routing rules, unless the host has an earlier rule. It is not lower,
/// because a rule that is added without a priority needs room ahead of all others.
const PRIORITY: u32 = 100;
/// The routing table with the subnets of our own interfaces.
const CONTAINERS: u32 = TABLES.start;

/// An interface's name, and one of its routers if it has several.
type PathId = (String, Option<IpAddr>);

/// The numbering of the paths. Connections refer to a path by its slot, so it keeps that slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slots(Option<Vec<PathId>>);

impl Slots {
    /// Whether a plan has ever been made with these slots.
    pub fn is_used(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the slot of each path in `wanted`, as far as there are slots. A path that is missing
    /// may return, so its slot is reused last.
    fn assign(&mut self, wanted: &[PathId]) -> Vec<u8> {
        let wanted = &wanted[..wanted.len().min(PATHS_MAX)];
        let slots = self.0.get_or_insert_default();
        slots.truncate(PATHS_MAX);
        for id in wanted {
            if slots.contains(id) {
                continue;
            }
            if slots.len() < PATHS_MAX {
                slots.push(id.clone());
            } else if let Some(unused) = slots.iter_mut().find(|old| !wanted.contains(old)) {
                unused.clone_from(id);
            }
        }
        let slot = |id| slots.iter().position(|known| known == id);
        wanted
            .iter()
            .map_while(slot)
            .map(|slot| slot as u8)
            .collect()
    }
}

/// How a request is recognised as having come along a path. The most certain test is first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Evidence {
    /// The path's router has sent the frame.
    Sender(Mac),
    /// The host's rules send packets from the called address to the path's router. This covers a
    /// router that sends from another MAC address than it receives on, as with VRRP.
    Called(IpNet),
    /// The request has arrived on the path's interface.
    Interface,
}

/// A path on which requests arrive and replies leave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Path {
    pub slot: u8,
    pub link: String,
    /// The VRF device that `link` belongs to. Routing rules see it as the input interface.
    pub vrf: Option<String>,
    /// The interface's MTU.
    pub mtu: u32,
    pub evidence: Vec<Evidence>,
    /// The subnets to which the path has a route.
    pub clients: Vec<IpNet>,
}

/// The desired state for the replies of one address family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub paths: Vec<Path>,
    /// The routes in all our tables.
    pub routes: BTreeSet<NextHop>,
    /// The names of our own interfaces.
    pub own_links: Vec<String>,
    /// The subnets on our own interfaces.
    pub own_subnets: Vec<IpNet>,
    /// The addresses on our own interfaces that the kernel does not forward from or to.
    pub own_addresses: BTreeSet<IpAddr>,
    /// Whether the replies of the IPv6 proxy are steered too.
    pub has_proxy: bool,
    /// The priority of our last routing rules; `None` = no rules.
    priority: Option<u32>,
    /// For each extra table that the host selects by a packet mark, the interface to which it sends
    /// all packets; `None` if there is no such interface.
    marked_uplinks: BTreeSet<Option<String>>,
    /// Whether the main table has a default route.
    has_default_route: bool,
}

impl Plan {
    /// Returns the routing rules.
    ///
    /// Both directions of a connection have the same mark, because the reverse path filter looks up
    /// the opposite direction with it. The input interface tells the two lookups apart.
    pub fn rules(&self, family: Family) -> Vec<RoutingRule<'_>> {
        let Some(last) = self.priority else {
            return Vec::new();
        };
        let rule = |mark, arrives_by: Option<_>, table| RoutingRule {
            family,
            priority: last.saturating_sub(arrives_by.is_some().into()),
            table,
            arrives_by,
            marked: Some(mark),
            protocol: None,
        };
        let mut rules = Vec::new();
        for path in &self.paths {
            let mark = marks::reply_path(path.slot);
            rules.extend(path.inputs().map(|link| rule(mark, Some(link), CONTAINERS)));
            rules.push(rule(mark, None, table_of(path.slot)));
        }
        rules.push(rule(marks::UNRECORDED, None, CONTAINERS));
        if self.own_links.iter().any(|link| link == INGRESS) {
            rules.extend([
                rule(marks::UNRECORDED, Some(INGRESS), MAIN),
                rule(marks::INGRESS, None, CONTAINERS),
            ]);
        }
        rules
    }

    /// Returns the routing rules that give the proxy's sockets a route along any path.
    pub fn proxy_rules(&self) -> Vec<RoutingRule<'_>> {
        let Some(priority) = self.priority.filter(|_| self.has_proxy) else {
            return Vec::new();
        };
        let rule = |path: &Path| RoutingRule {
            family: Family::V6,
            priority,
            table: table_of(path.slot),
            arrives_by: None,
            marked: Some(marks::PROXY),
            protocol: None,
        };
        self.paths.iter().map(rule).collect()
    }

    /// Returns the interfaces on which the kernel filters marked packets by their reverse path.
    pub fn inputs(&self) -> impl Iterator<Item = &str> {
        let own = self.own_links.iter().map(String::as_str);
        self.paths.iter().flat_map(Path::inputs).chain(own)
    }

    /// Whether to enable `src_valid_mark` on `link`, which has this value of `rp_filter`.
    ///
    /// It stays off if a mark of the host can select a route through another interface, because the
    /// filter would then drop the host's own marked packets.
    pub fn needs_mark_in_filter(&self, link: &str, rp_filter: &str) -> bool {
        let mut uplinks = self.marked_uplinks.iter();
        uplinks.all(|uplink| uplink.as_deref() == Some(link))
            && (rp_filter == "1" || (rp_filter == "2" && !self.has_default_route))
    }
}

impl Path {
    fn inputs(&self) -> impl Iterator<Item = &str> {
        self.vrf.iter().chain([&self.link]).map(String::as_str)
    }
}

fn table_of(slot: u8) -> u32 {
    CONTAINERS + 1 + u32::from(slot)
}

/// Computes the reply paths of a host, and gives each new one a slot.
pub fn plan(routing: &Routing, slots: &mut Slots) -> Plan {
    let mut candidates = Vec::new();
    let shared = routing.routers_sharing_a_link();
    for link in routing.links.values() {
        let routes = routing.routes_through(link.index);
        let routers = shared.iter().filter(|(index, _)| *index == link.index);
        for router in routers.map(|(_, router)| Some(*router)).chain([None]) {
            let chosen = choose_routes(routing, &routes, router);
            if let Some(shortest) = chosen.keys().map(IpNet::prefix_len).min() {
                let evidence = evidence(routing, link, &routes, router);
                candidates.push(((shortest, router.is_some()), link, router, chosen, evidence));
            }
        }
    }
    // If there are too many paths, prefer those that reach the most clients.
    candidates.sort_by_key(|(rank, ..)| *rank);
    let ids = candidates
        .iter()
        .map(|(_, link, router, ..)| (link.name.clone(), *router));
    let slots = slots.assign(&ids.collect::<Vec<_>>());

    let mut plan = without_paths(routing);
    for (slot, (_, link, _, routes, evidence)) in slots.into_iter().zip(candidates) {
        let table = table_of(slot);
        plan.has_default_route |= routes
            .values()
            .any(|hop| hop.table == MAIN && hop.destination.prefix_len() == 0);
        plan.routes
            .extend(routes.values().map(|hop| NextHop { table, ..*hop }));
        let master = link.master.and_then(|master| routing.links.get(&master));
        plan.paths.push(Path {
            slot,
            link: link.name.clone(),
            vrf: master
                .filter(|it| it.kind == "vrf")
                .map(|it| it.name.clone()),
            mtu: link.mtu,
            evidence,
            clients: IpNet::aggregate(&routes.into_keys().collect()),
        });
    }
    plan
}

fn without_paths(routing: &Routing) -> Plan {
    let is_standard = |table| [0, MAIN, libc::RT_TABLE_DEFAULT.into()].contains(&table);
    // Rules with priority 0, such as the one for local addresses, cannot be preceded.
    let ahead = routing
        .foreign_rules()
        .filter_map(|rule| rule.priority.checked_sub(1));
    let to_container = |(&destination, &link): (&IpNet, &u32)| NextHop {
        table: CONTAINERS,
        destination,
        link,
        ..NextHop::default()
    };
    Plan {
        routes: routing.own_subnets.iter().map(to_container).collect(),
        own_links: routing
            .own_links
            .values()
            .map(|link| link.name.clone())
            .collect(),
        own_subnets: routing.own_subnets.keys().copied().collect(),
        own_addresses: routing.own_addresses.clone(),
        priority: ahead.chain([PRIORITY]).min(),
        marked_uplinks: routing
            .foreign_rules()
            .filter(|rule| rule.marked.is_some() && !rule.inverted && !is_standard(rule.table))
            .map(|rule| Some(routing.only_uplink(rule.table)?.name.clone()))
            .collect(),
        ..Plan::default()
    }
}

/// Merges the `routes` through one interface from all tables, and keeps only direct routes and
/// those through `router` if it is set.
///
/// As in the kernel, a table hides the routes of later tables within its prefixes. The tables that
/// apply to all packets come first. Direct routes of the main table are never hidden.
fn choose_routes(
    routing: &Routing,
    routes: &[NextHop],
    router: Option<IpAddr>,
) -> BTreeMap<IpNet, NextHop> {
    let general = routing
        .foreign_rules()
        .filter(|rule| rule.marked.is_none() && rule.source.is_none() && rule.arrives_by.is_none());
    let general: Vec<u32> = general.map(|rule| rule.table).collect();
    let mut routes = routes.to_vec();
    routes.retain(|hop| router.is_none() || hop.router.is_none() || hop.router == router);
    routes.sort_by_key(|hop| {
        let position = general.iter().position(|table| *table == hop.table);
        (position.unwrap_or(usize::MAX), hop.table)
    });
    let mut chosen: BTreeMap<IpNet, NextHop> = BTreeMap::new();
    for hop in routes {
        let hides =
            |it: &NextHop| it.table != hop.table && it.destination.contains(&hop.destination);
        if (hop.table == MAIN && hop.router.is_none()) || !chosen.values().any(hides) {
            chosen.entry(hop.destination).or_insert(hop);
        }
    }
    chosen
}

fn evidence(
    routing: &Routing,
    link: &Link,
    routes: &[NextHop],
    router: Option<IpAddr>,
) -> Vec<Evidence> {
    let Some(router) = router else {
        return vec![Evidence::Interface];
    };
    let router_of = |table| {
        routes
            .iter()
            .filter(|hop| hop.table == table)
            .find_map(|hop| hop.router)
    };
    let called = routing
        .foreign_rules()
        .filter(|rule| !rule.inverted && router_of(rule.table) == Some(router))
        .filter_map(|rule| rule.source.map(Evidence::Called));
    let sender = routing.macs.get(&(link.index, router)).copied();
    sender
        .map(Evidence::Sender)
        .into_iter()
        .chain(called)
        .collect()
}

#[cfg(test)]
mod tests;
