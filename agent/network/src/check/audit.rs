//! Compares the kernel state of networks and sandboxes with the endpoint tables.
//!
//! The audit repairs state that only the data plane should change: a network's namespace and our
//! nftables rules in a sandbox. It reports but does not undo changes to a container's interfaces,
//! addresses and routes, because the application may have made them on purpose.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::v1::{Hop, HopKind};

use crate::host::route::Route;
use crate::inner::Inner;
use crate::overlay::{Overlay, endpoint_addr, mac_of, mac_text};
use crate::sandbox::LiveSandbox;
use crate::{NetworkError, NetworkView, failed_to, lb};

const REPAIRED_ADVICE: &str =
    "no action needed; if it happens again, find the program that changes it";
const BROKEN_ADVICE: &str = "undo the change in the container, or replace the service's tasks: `swarm service update --force SERVICE`";
/// Interface index of loopback.
const LOOPBACK: u32 = 1;

/// Audits all networks and sandboxes, and returns the faults found or repaired.
pub fn all(inner: &Inner) -> Vec<Hop> {
    let mut found = Vec::new();
    let failed = |kind: HopKind, error: NetworkError| {
        vec![kind.broken(
            error.to_string(),
            "see swarmd's log on this node for details",
        )]
    };
    for (id, slot) in inner.all_networks() {
        if let (Some(overlay), Some(view)) = (slot.lock().as_mut(), inner.view(&id)) {
            let hops = network(inner, overlay, &id, view.network.name())
                .unwrap_or_else(|error| failed(HopKind::Forwarding, error));
            found.extend(hops.into_iter().map(|hop| hop.on(&id)));
        }
    }
    for slot in inner.all_sandboxes() {
        if let Some(live) = slot.lock().as_mut() {
            found.extend(sandbox(inner, live).unwrap_or_else(|error| failed(HopKind::Link, error)));
        }
    }
    found
}

fn network(
    inner: &Inner,
    overlay: &mut Overlay,
    id: &NetworkId,
    name: &str,
) -> Result<Vec<Hop>, NetworkError> {
    let changed = overlay
        .read_back()
        .map_err(failed_to(format!("read the network {name}")))?;
    inner.sync_network(overlay, id)?;
    // Report only the first change: it usually causes the others.
    let first_change = changed.first().map(|first| {
        HopKind::Forwarding.repaired(
            format!("network {name}: {first}; swarmd repaired it"),
            REPAIRED_ADVICE,
        )
    });
    Ok(first_change.into_iter().collect())
}

fn sandbox(inner: &Inner, live: &mut LiveSandbox) -> Result<Vec<Hop>, NetworkError> {
    let (owner, mut found) = (live.plan.spec.owner.clone(), Vec::new());
    let name = live
        .plan
        .spec
        .name
        .trim_end_matches(&format!(".{owner}"))
        .to_owned();
    let failed = || failed_to(format!("read the network of {name}"));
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
            inner.sync_load_balancer(live, &[])?;
            report_repair(HopKind::Balancer, "DNS and load balancing");
        }
    }
    if !live.filters_are_intact().map_err(failed())? {
        live.filters = None;
        inner.filter(live)?;
        report_repair(HopKind::Policy, "the network policy");
    }
    for (id, _) in live.plan.attachments.clone() {
        // Retry routes that could not be written. If this fails, `first_fault` reports the cause.
        let _ = inner.route(live, &id);
    }
    for (id, routed) in &live.routed {
        if let (Some(view), Some(link)) = (inner.view(id), live.links.get(id)) {
            let endpoint = EndpointAudit {
                route: &live.netns.route,
                view: &view,
                task: owner.as_str(),
                name: &name,
                link,
                own: live.plan.addrs(id),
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
    subnets: &'a [IpNet],
}

impl EndpointAudit<'_> {
    fn first_fault(&self) -> io::Result<Option<Hop>> {
        let Self {
            route,
            view,
            name,
            link: link_name,
            ..
        } = self;
        let broken =
            |kind: HopKind, text: String| Ok(Some(kind.broken(text, BROKEN_ADVICE).of(self.task)));
        let link = match route.link(link_name)? {
            None => {
                return broken(
                    HopKind::Link,
                    format!("interface {link_name} of {name} is gone"),
                );
            }
            Some(link) if !link.up => {
                return broken(
                    HopKind::Link,
                    format!("interface {link_name} of {name} is down"),
                );
            }
            Some(link) if link.mac != self.own.first().map(|addr| mac_of(addr.addr())) => {
                return broken(
                    HopKind::Link,
                    format!("the MAC address of interface {link_name} of {name} was changed"),
                );
            }
            Some(link) => link.index,
        };
        let addresses = route.addresses()?;
        if let Some(lost) = self
            .own
            .iter()
            .find(|addr| !addresses.contains(&(link, **addr)))
        {
            return broken(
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
            {
                let text = format!(
                    "{name} sends traffic for {} ({addr}) to {}: wrong or spoofed ARP entry",
                    view.short_name(victim),
                    mac_text(mac)
                );
                return broken(HopKind::Address, text);
            }
        }
        // Test routing with one sample address from each subnet and from each route's destination.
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
                    return broken(
                        HopKind::Route,
                        format!(
                            "a route of {name} sends {addr} to {gateway} instead of directly through {link_name}"
                        ),
                    );
                }
                Some(_) => {
                    return broken(
                        HopKind::Route,
                        format!(
                            "a route of {name} sends {addr} through an interface other than {link_name}"
                        ),
                    );
                }
                None => {
                    return broken(
                        HopKind::Route,
                        format!("{name} has no route to {addr}, or one that drops its packets"),
                    );
                }
            }
        }
        Ok(None)
    }

    /// Whether `addr` is in this network but is not an address of the sandbox.
    fn is_peer_address(&self, addr: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(&addr))
            && self.own.iter().all(|own| own.addr() != addr)
    }
}
