//! Compares the kernel state of networks and sandboxes with the endpoints that the managers sent.
//!
//! The audit repairs state that only the data plane should change: a network's namespace and our
//! nftables rules in a sandbox. It reports but does not undo changes to a container's interfaces,
//! addresses and routes, because the application may have made them on purpose.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::network::Driver;
use swarm_proto::v1::{Hop, HopKind};

use crate::error::{NetworkError, failed_to};
use crate::host::route::{Mac, Route};
use crate::model::{NetworkView, endpoint_addr};
use crate::naming::{mac_of, mac_text};
use crate::overlay::Overlays;
use crate::sandbox::{LiveSandbox, Sandboxes, lb};
use crate::tables::Tables;
use crate::underlay::DataPath;

const REPAIRED_ADVICE: &str =
    "no action needed; if it happens again, find the program that makes the change";
const BROKEN_ADVICE: &str = "undo the change in the container, or replace the service's tasks: `swarm service update --force SERVICE`";
/// Interface index of loopback.
const LOOPBACK: u32 = 1;

/// Audits all overlays, and returns the faults found or repaired.
pub fn overlays(overlays: &Overlays) -> Vec<Hop> {
    let mut found = Vec::new();
    overlays.audit(|view, changes| {
        let hop = match changes {
            // Report only the first difference found in the kernel: it usually causes the rest.
            Ok(changes) => changes.first().map(|first| {
                let text = format!(
                    "network {}: {first}; swarmd repaired it",
                    view.network.name()
                );
                HopKind::Forwarding.repaired(text, REPAIRED_ADVICE)
            }),
            Err(error) => Some(failed(HopKind::Forwarding, &error)),
        };
        found.extend(hop.map(|hop| hop.on(&NetworkId::from(&view.network.id))));
    });
    found
}

/// Audits all sandboxes, and returns the faults found or repaired.
pub fn sandboxes(sandboxes: &Sandboxes, tables: &Tables, data_path: &DataPath) -> Vec<Hop> {
    let mut found = Vec::new();
    sandboxes.for_each(|live| match sandbox(live, tables, data_path) {
        Ok(hops) => found.extend(hops),
        Err(error) => found.push(failed(HopKind::Link, &error)),
    });
    found
}

fn failed(kind: HopKind, error: &NetworkError) -> Hop {
    kind.broken(
        error.to_string(),
        "see swarmd's log on this node for details",
    )
}

fn sandbox(
    live: &mut LiveSandbox,
    tables: &Tables,
    data_path: &DataPath,
) -> Result<Vec<Hop>, NetworkError> {
    let (owner, mut found) = (live.plan.spec.owner.clone(), Vec::new());
    let name = live
        .plan
        .spec
        .name
        .trim_end_matches(&format!(".{owner}"))
        .to_owned();
    let failed = || failed_to(format!("read the network configuration of {name}"));
    let mut report_repair = |kind: HopKind, what: &str| {
        found.push(
            kind.repaired(
                format!(
                    "the nftables rules of {name} for {what} were changed; swarmd restored them"
                ),
                REPAIRED_ADVICE,
            )
            .of(owner.as_str()),
        );
    };
    for &family in live.plan.families() {
        if let Some(balance) = &live.balance
            && !lb::is_intact(&live.netns.nft, family, balance).map_err(failed())?
        {
            live.balance = None;
            live.sync_load_balancer(tables, &[])?;
            report_repair(HopKind::Balancer, "DNS and load balancing");
        }
    }
    if !live.filters_are_intact().map_err(failed())? {
        live.filters = None;
        live.sync_policy(tables)?;
        report_repair(HopKind::Policy, "the network policy");
    }
    if live.restore_port_rules(tables)? {
        report_repair(HopKind::Balancer, "published ports");
    }
    for (id, _) in live.plan.attachments.clone() {
        // Retry routes that could not be written. If this fails, `first_fault` reports the cause.
        let _ = live.sync_routes(&id, tables, data_path.underlay());
    }
    for (id, routed) in &live.routed {
        if let (Some(view), Some(link)) = (tables.view(id), live.links.get(id)) {
            let endpoint = EndpointAudit {
                route: &live.netns.route,
                view: &view,
                task: owner.as_str(),
                name: &name,
                link,
                own: live.plan.addrs(id),
                requested_mac: live.plan.requested_mac(id),
                subnets: &routed.subnets,
            };
            found.extend(
                endpoint
                    .first_fault()
                    .map_err(failed())?
                    .map(|hop| hop.on(id)),
            );
        }
    }
    Ok(found)
}

/// The expected state of one sandbox's endpoint on one network.
struct EndpointAudit<'a> {
    route: &'a Route,
    view: &'a NetworkView,
    task: &'a str,
    /// The display name, such as "web.1".
    name: &'a str,
    link: &'a str,
    own: Vec<IpNet>,
    requested_mac: Option<Mac>,
    subnets: &'a [IpNet],
}

impl EndpointAudit<'_> {
    fn first_fault(&self) -> io::Result<Option<Hop>> {
        let Self {
            route,
            name,
            link: link_name,
            ..
        } = self;
        let link = match route.link(link_name)? {
            None => {
                return self.broken(
                    HopKind::Link,
                    format!("interface {link_name} of {name} is gone"),
                );
            }
            Some(link) if !link.up => {
                return self.broken(
                    HopKind::Link,
                    format!("interface {link_name} of {name} is down"),
                );
            }
            Some(link) if !link.mac.is_some_and(|mac| self.is_own_mac(mac)) => {
                return self.broken(
                    HopKind::Link,
                    format!("the MAC address of interface {link_name} of {name} was changed"),
                );
            }
            Some(link) => link.index,
        };
        match self.address_fault(link)? {
            Some(fault) => Ok(Some(fault)),
            None => self.route_fault(link),
        }
    }

    fn is_own_mac(&self, mac: Mac) -> bool {
        let derived = self.own.first().map(|addr| mac_of(addr.addr()));
        Some(mac) == derived || (self.allows_any_mac() && Some(mac) == self.requested_mac)
    }

    /// Whether standalone containers may choose their MAC addresses on this network.
    fn allows_any_mac(&self) -> bool {
        self.view.network.kind() == Driver::Macvlan
    }

    /// Checks the sandbox's addresses, and its ARP entries on the interface with index `link`.
    fn address_fault(&self, link: u32) -> io::Result<Option<Hop>> {
        let Self {
            route, view, name, ..
        } = self;
        let addresses = route.addresses()?;
        if let Some(lost) = self
            .own
            .iter()
            .find(|addr| !addresses.contains(&(link, **addr)))
        {
            return self.broken(
                HopKind::Address,
                format!("{name} has lost its address {lost}"),
            );
        }
        for addr in addresses
            .iter()
            .map(|(_, addr)| addr.addr())
            .filter(|addr| self.is_peer_address(*addr))
        {
            if let Some(victim) = view.holder(addr) {
                let text = format!(
                    "{name} has taken the address {addr}, which belongs to {}",
                    view.short_name(victim)
                );
                return Ok(Some(
                    HopKind::Address
                        .broken(text, BROKEN_ADVICE)
                        .of(&victim.task_id),
                ));
            }
        }
        let neighbours = route.known_neighbours()?.into_iter();
        for (_, addr, mac) in neighbours
            .filter(|(on, addr, mac)| *on == link && addr.is_ipv4() && *mac != mac_of(*addr))
        {
            if let Some(victim) = view
                .holder(addr)
                .filter(|row| endpoint_addr(row) == Some(addr))
                .filter(|row| !(self.allows_any_mac() && row.service_id.is_empty()))
            {
                let text = format!(
                    "{name} sends traffic for {} ({addr}) to {}: wrong or spoofed ARP entry",
                    view.short_name(victim),
                    mac_text(mac)
                );
                return self.broken(HopKind::Address, text);
            }
        }
        Ok(None)
    }

    /// Checks that the network's addresses are routed directly through `link`.
    fn route_fault(&self, link: u32) -> io::Result<Option<Hop>> {
        let Self {
            route,
            name,
            link: link_name,
            ..
        } = self;
        // Look up the route for one sample address per subnet and per route destination.
        let routes = route
            .routes()?
            .into_iter()
            .map(|(_, to)| to)
            .chain(self.subnets.iter().copied());
        let samples = routes
            .filter_map(|to| to.hosts().take(3).last())
            .filter(|addr| self.is_peer_address(*addr));
        for addr in samples {
            match route.lookup_route(addr) {
                Some((by, None)) if by == link || by == LOOPBACK => {}
                Some((_, Some(gateway))) => {
                    return self.broken(
                        HopKind::Route,
                        format!(
                            "a route of {name} sends {addr} to {gateway} instead of directly through {link_name}"
                        ),
                    );
                }
                Some(_) => {
                    return self.broken(
                        HopKind::Route,
                        format!(
                            "a route of {name} sends {addr} through an interface other than {link_name}"
                        ),
                    );
                }
                None => {
                    return self.broken(
                        HopKind::Route,
                        format!("{name} has no route to {addr}, or the route drops packets"),
                    );
                }
            }
        }
        Ok(None)
    }

    fn broken(&self, kind: HopKind, text: String) -> io::Result<Option<Hop>> {
        Ok(Some(kind.broken(text, BROKEN_ADVICE).of(self.task)))
    }

    /// Whether `addr` is in this network but is not an address of the sandbox.
    fn is_peer_address(&self, addr: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(&addr))
            && self.own.iter().all(|own| own.addr() != addr)
    }
}
