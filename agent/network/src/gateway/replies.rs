//! Sends each reply of a published port back through the interface and router of its request.
//!
//! The kernel routes a reply while its source is still the container's address, so the host's own
//! rules would often choose another path. Instead, the first packet labels its connection with a
//! path, and each packet is marked with that path while it is routed ([`rules`]). The mark selects
//! a table with copies of the host's routes along the path ([`plan`]).
//!
//! The replies of the IPv6 proxy are routed twice. The mark of its sockets selects any path that
//! leads to the client, because the kernel needs a route before it runs nftables chains. The last
//! output chain then replaces that mark with the connection's path.
//!
//! All inputs are read from the kernel, so nothing has to be adopted after a restart except the
//! numbering of the paths, which is in a file.

mod plan;
mod routing;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Instant;
use std::{fs, io};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use swarm_proto::defaults::INGRESS_LINK as INGRESS;
use swarm_proto::network::{GATEWAY_IPV6, embed};
use swarm_sys::owner::Owner;

use self::plan::{Plan, Slots, plan};
use self::routing::{Routing, is_own_table};
use super::bridge::BRIDGE_NETWORK_GROUP;
use super::host_port::{PORTS, PORTS_AT};
use crate::OWN_LINKS;
use crate::host::Host;
use crate::host::family::Family;
use crate::host::firewall::Rule;
use crate::host::netlink::ignore_gone;
use crate::host::netns::{self, Netns};
use crate::host::nft::{Batch, REPLIES_TABLE};
use crate::host::route::{Link, Mac, NextHop, RoutingRule};
use crate::timing::RECONCILE_INTERVAL;

/// A host with more routes than this has them read once per [`RECONCILE_INTERVAL`], and when its
/// addresses change, instead of after each change of a route.
const WATCHED_ROUTES_MAX: usize = 10_000;

/// Pairs of a container's address and a subnet that it reaches through another interface.
type Overlaps = BTreeSet<(IpAddr, IpNet)>;

/// The state that a later `swarmd` process needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Saved {
    /// The paths of IPv4 and of IPv6.
    slots: [Slots; 2],
    /// The interfaces on which we enabled `src_valid_mark`.
    filtering_by_mark: BTreeSet<String>,
}

/// The host's routing tables, rules and nftables table for the replies of published ports.
#[derive(Debug)]
pub struct ReplyPaths {
    file: PathBuf,
    /// The content of `file`, which exists while any of our objects may be in the kernel.
    saved: Option<Saved>,
    overlaps: BTreeMap<Owner, Overlaps>,
    plans: BTreeMap<Family, Plan>,
    /// The last known MAC address of each router. The kernel forgets those that it does not use.
    routers: BTreeMap<(u32, IpAddr), Mac>,
    /// When the routes were read and which addresses the host had, if it has very many routes.
    throttled: Option<(Instant, Vec<(u32, IpNet)>)>,
    /// The inputs of each nftables table, and its rules as listed after writing them.
    written: BTreeMap<Family, (Plan, Overlaps, Vec<Rule>)>,
    /// Whether the kernel has refused the rules for the IPv6 proxy, which need `nft_socket`.
    skips_proxy: bool,
}

impl ReplyPaths {
    /// Continues with the state in `file`, if a previous `swarmd` process has left it.
    pub fn new(file: PathBuf) -> Self {
        let text = fs::read(&file).ok();
        Self {
            saved: text.map(|text| serde_json::from_slice(&text).unwrap_or_default()),
            file,
            overlaps: BTreeMap::new(),
            plans: BTreeMap::new(),
            routers: BTreeMap::new(),
            throttled: None,
            written: BTreeMap::new(),
            skips_proxy: false,
        }
    }

    /// Whether replies are currently steered.
    pub fn is_on(&self) -> bool {
        !self.written.is_empty()
    }

    /// Records the subnets that a sandbox with host ports reaches through other interfaces than the
    /// one with the address `target`. Returns whether they have changed.
    pub fn set_sandbox(
        &mut self,
        owner: &Owner,
        netns: &Netns,
        target: IpAddr,
    ) -> io::Result<bool> {
        let (mut overlaps, addresses) = (Overlaps::new(), netns.route.addresses()?);
        for target in [target, embed(GATEWAY_IPV6, target).addr()] {
            // An address without a subnet, such as that on the ingress network, has no route.
            let single = addresses.iter().map(|(_, own)| *own).filter(|own| {
                Family::of(own.addr()) == Family::of(target)
                    && own.prefix_len() == own.max_prefix_len()
                    && !own.addr().is_loopback()
            });
            overlaps.extend(single.map(|own| (target, own)));
            netns.route.visit_hops(Family::of(target), |hop, _| {
                if hop.router.is_none() && !routing::is_link_local(hop.destination) {
                    overlaps.insert((target, hop.destination));
                }
            })?;
        }
        overlaps.retain(|(target, subnet)| !subnet.contains(target));
        let before = self.overlaps.insert(owner.clone(), overlaps.clone());
        Ok(before.unwrap_or_default() != overlaps)
    }

    /// Forgets a sandbox that has no host ports.
    pub fn forget_sandbox(&mut self, owner: &Owner) {
        self.overlaps.remove(owner);
    }

    /// Brings our objects in line with the host's routing. Removes them if no port is published.
    /// `has_proxy` tells whether the IPv6 proxy has a port.
    pub fn sync(&mut self, host: &Host, has_proxy: bool) -> io::Result<()> {
        if !publishes(host)? {
            return self.withdraw(host);
        }
        let addresses = host.route.addresses()?;
        let had_proxy = self.plans.values().any(|plan| plan.has_proxy);
        let same_proxy = had_proxy == (has_proxy && !self.skips_proxy);
        let throttled = self.throttled.as_ref().filter(|_| same_proxy);
        if throttled.is_some_and(|(at, old)| at.elapsed() < RECONCILE_INTERVAL && *old == addresses)
        {
            return self.write_tables(host);
        }
        let links = host.route.links()?;
        let mut saved = self.saved.clone().unwrap_or_default();
        let mut found = Vec::new();
        self.plans.clear();
        for (family, slots) in Family::BOTH.into_iter().zip(&mut saved.slots) {
            let mut routing = Routing::new(family, links.clone(), is_own_link, &addresses);
            let has_proxy = has_proxy && family == Family::V6 && !self.skips_proxy;
            if routing.own_addresses.is_empty() && !has_proxy && !slots.is_used() {
                continue;
            }
            let installed = self.read(host, &mut routing)?;
            let mut plan = plan(&routing, slots);
            plan.has_proxy = has_proxy;
            self.plans.insert(family, plan);
            found.push((routing, installed));
        }
        let routes: usize = found.iter().map(|(routing, _)| routing.routes_seen).sum();
        self.save(saved)?;

        // Add before removing, so that every mark in use always has its rule and routes.
        for (routing, installed) in &found {
            add_routing(host, &self.plans[&routing.family], routing, installed)?;
        }
        self.filter_by_mark(host)?;
        self.write_tables(host)?;
        for (routing, installed) in &found {
            let plan = &self.plans[&routing.family];
            // These come last: without the nftables rules, they would select an arbitrary path.
            add_rules(host, routing, plan.proxy_rules())?;
            remove_routing(host, plan, routing, installed)?;
        }
        self.throttled = (routes > WATCHED_ROUTES_MAX).then(|| (Instant::now(), addresses));
        Ok(())
    }

    /// Reads the host's rules, routes and routers into `routing`. Returns the routes in our tables.
    fn read(&mut self, host: &Host, routing: &mut Routing) -> io::Result<BTreeSet<NextHop>> {
        let mut installed = BTreeSet::new();
        routing.rules = host.route.routing_rules(routing.family)?;
        host.route.visit_hops(routing.family, |hop, metric| {
            if is_own_table(hop.table) {
                installed.insert(hop);
            } else {
                routing.add(hop, metric);
            }
        })?;
        let routers = routing.routers_sharing_a_link();
        self.routers
            .retain(|key, _| Family::of(key.1) != routing.family || routers.contains(key));
        if routers.is_empty() {
            return Ok(installed);
        }
        let known = host.route.known_neighbours()?.into_iter();
        let known: BTreeMap<_, _> = known.map(|(link, addr, mac)| ((link, addr), mac)).collect();
        for key @ (link, addr) in routers {
            match known.get(&key) {
                Some(mac) => drop(self.routers.insert(key, *mac)),
                // The next pass reads the answer. Until then, requests use the link's default path.
                None => drop(host.route.resolve_neighbour(link, addr)),
            }
        }
        routing.macs.clone_from(&self.routers);
        Ok(installed)
    }

    fn write_tables(&mut self, host: &Host) -> io::Result<()> {
        for (&family, plan) in &mut self.plans {
            let overlaps = self.overlaps.values().flatten().copied();
            let overlaps: Overlaps = overlaps.filter(|it| Family::of(it.0) == family).collect();
            let list = || host.nft.rules(family.number(), REPLIES_TABLE);
            let (found, written) = (list()?, self.written.get(&family));
            if written.is_none_or(|it| (&it.0, &it.1, &it.2) != (&*plan, &overlaps, &found)) {
                let write = |plan: &Plan| host.nft.commit(rules::table(family, plan, &overlaps));
                match write(plan) {
                    Err(error) if plan.has_proxy && error.kind() == io::ErrorKind::NotFound => {
                        plan.has_proxy = false;
                        write(plan)?;
                        self.skips_proxy = true;
                        tracing::warn!(
                            "the host's own routing rules apply to replies of the IPv6 proxy, because the kernel lacks the nft_socket module"
                        );
                    }
                    written => written?,
                }
                self.written
                    .insert(family, (plan.clone(), overlaps, list()?));
            }
        }
        Ok(())
    }

    /// Makes the reverse path filter use the packet mark on the interfaces where it would otherwise
    /// drop requests, and only there, because the setting also applies to the host's own marks.
    fn filter_by_mark(&mut self, host: &Host) -> io::Result<()> {
        let Some(mut saved) = self.saved.clone() else {
            return Ok(());
        };
        let (before, plan) = (saved.filtering_by_mark.clone(), self.plans.get(&Family::V4));
        let setting = |link: &str, name: &str| format!("ipv4/conf/{link}/{name}");
        let disabled = host.run(|| {
            let read = |link: &str, name: &str| {
                let both = [link, "all"].map(|link| netns::read_sysctl(&setting(link, name)).ok());
                both.into_iter().flatten().max().unwrap_or_default()
            };
            let filtered = plan.into_iter().flat_map(|plan| {
                let links = plan.inputs();
                links.filter(|link| plan.needs_mark_in_filter(link, &read(link, "rp_filter")))
            });
            let filtered: BTreeSet<&str> = filtered.collect();
            for link in before
                .iter()
                .filter(|link| !filtered.contains(link.as_str()))
            {
                // Ignore errors: the interface may no longer exist.
                let _ = netns::sysctl(&setting(link, "src_valid_mark"), "0");
                saved.filtering_by_mark.remove(link);
            }
            let disabled = filtered
                .into_iter()
                .filter(|link| read(link, "src_valid_mark") == "0");
            Ok(disabled.map(str::to_owned).collect::<Vec<_>>())
        })?;
        saved.filtering_by_mark.extend(disabled.iter().cloned());
        self.save(saved)?;
        disabled.iter().try_for_each(|link| {
            ignore_gone(host.run(|| netns::sysctl(&setting(link, "src_valid_mark"), "1")))
        })
    }

    fn save(&mut self, saved: Saved) -> io::Result<()> {
        if self.saved.as_ref() != Some(&saved) {
            let new = self.file.with_extension("new");
            fs::write(&new, serde_json::to_vec(&saved)?)?;
            fs::rename(new, &self.file)?;
            self.saved = Some(saved);
        }
        Ok(())
    }

    /// Removes all our objects from the host, and restores its settings.
    fn withdraw(&mut self, host: &Host) -> io::Result<()> {
        let Some(saved) = &self.saved else {
            return Ok(());
        };
        let has_ipv6 = saved.slots[1].is_used();
        (self.plans, self.written, self.throttled) = Default::default();
        for family in Family::BOTH
            .into_iter()
            .filter(|family| *family == Family::V4 || has_ipv6)
        {
            let mut batch = Batch::of(family, REPLIES_TABLE);
            batch.remove_table();
            ignore_gone(host.nft.commit(batch))?;
            let mut routing = Routing::new(family, Vec::new(), is_own_link, &[]);
            let installed = self.read(host, &mut routing)?;
            remove_routing(host, &Plan::default(), &routing, &installed)?;
        }
        self.filter_by_mark(host)?;
        self.saved = None;
        ignore_gone(fs::remove_file(&self.file))
    }
}

fn is_own_link(link: &Link) -> bool {
    OWN_LINKS.contains(&link.name.as_str())
        || (link.kind == "bridge" && link.group == BRIDGE_NETWORK_GROUP)
}

/// Whether the host is part of the routing mesh or has a host port.
fn publishes(host: &Host) -> io::Result<bool> {
    if host.route.link(INGRESS)?.is_some() {
        return Ok(true);
    }
    for family in Family::BOTH {
        for map in [PORTS, PORTS_AT] {
            if !host.nft.elements(family, map)?.is_empty() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Adds the routes and routing rules of `plan` that are missing.
fn add_routing(
    host: &Host,
    plan: &Plan,
    routing: &Routing,
    installed: &BTreeSet<NextHop>,
) -> io::Result<()> {
    for hop in plan.routes.difference(installed) {
        // The interface may just have gone down. Without the route, the host's own rules apply.
        if let Err(error) = host.route.set_hop(*hop) {
            tracing::debug!(?hop, %error, "cannot copy a route for the replies of published ports");
        }
    }
    add_rules(host, routing, plan.rules(routing.family))
}

/// Adds those of the `wanted` routing rules that are missing.
fn add_rules(host: &Host, routing: &Routing, wanted: Vec<RoutingRule<'_>>) -> io::Result<()> {
    let existing: Vec<RoutingRule<'_>> = routing.own_rules().collect();
    let mut missing = wanted.into_iter().filter(|rule| !existing.contains(rule));
    missing.try_for_each(|rule| host.route.add_routing_rule(rule))
}

/// Removes our routes and routing rules that `plan` does not have.
fn remove_routing(
    host: &Host,
    plan: &Plan,
    routing: &Routing,
    installed: &BTreeSet<NextHop>,
) -> io::Result<()> {
    let wanted = [plan.rules(routing.family), plan.proxy_rules()].concat();
    for rule in routing.own_rules().filter(|rule| !wanted.contains(rule)) {
        host.route.remove_routing_rule(rule)?;
    }
    let key = |hop: &NextHop| (hop.table, hop.destination);
    let wanted: BTreeSet<_> = plan.routes.iter().map(key).collect();
    let mut obsolete = installed.iter().filter(|hop| !wanted.contains(&key(hop)));
    obsolete.try_for_each(|hop| host.route.remove_hop(*hop))
}
