//! Compares what the kernel has with the tables.
//!
//! What is ours alone is put back: a network's namespace, and our packet rules in a sandbox. A container's links, addresses
//! and routes are only named, since its program may have changed them on purpose.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::v1::{Hop, HopKind};

use crate::network::host::route::Route;
use crate::network::inner::Inner;
use crate::network::overlay::{Overlay, endpoint_addr, mac_of, mac_text};
use crate::network::sandbox::LiveSandbox;
use crate::network::{NetworkError, NetworkView, failed_to, lb};

const WHO_WAS_IT: &str = "nothing; if it happens again, look for the program that changes it";
const ANEW: &str = "undo that in the container, or give the service new ones: `swarm service update --force SERVICE`";
/// Number of the loopback link.
const LOOPBACK: u32 = 1;

/// What is not as it should be.
pub fn all(inner: &Inner) -> Vec<Hop> {
    let mut found = Vec::new();
    let failed = |kind: HopKind, error: NetworkError| {
        vec![kind.broken(error.to_string(), "swarmd's log on this node says more")]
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
    // The rest follows from the first, most times.
    let told = changed.first().map(|first| {
        HopKind::Forwarding.mended(
            format!("network {name}: {first}; swarmd has put it right"),
            WHO_WAS_IT,
        )
    });
    Ok(told.into_iter().collect())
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
    let mut put_back = |kind: HopKind, what: &str| {
        found.push(
            kind.mended(
                format!(
                    "the packet rules of {name} for {what} were changed; swarmd has put them right"
                ),
                WHO_WAS_IT,
            )
            .of(owner.as_str()),
        );
    };
    for &family in live.plan.families() {
        if let Some(balance) = &live.balance
            && !lb::is_intact(&live.netns.nft, family, balance).map_err(failed())?
        {
            live.balance = None;
            inner.balance_one(live, &[])?;
            put_back(HopKind::Balancer, "names and load balancing");
        }
    }
    if !live.filters_are_intact().map_err(failed())? {
        live.filters = None;
        inner.filter(live)?;
        put_back(HopKind::Policy, "the policy");
    }
    for (id, _) in live.plan.attachments.clone() {
        // Routes that could not be written are tried again. If that fails, the reason is found below.
        let _ = inner.route(live, &id);
    }
    for (id, routed) in &live.routed {
        if let (Some(view), Some(link)) = (inner.view(id), live.links.get(id)) {
            let place = Place {
                route: &live.netns.route,
                view: &view,
                task: owner.as_str(),
                name: &name,
                link,
                own: live.plan.addrs(id),
                subnets: &routed.subnets,
            };
            found.extend(place.first_fault().map_err(failed())?.map(|hop| hop.on(id)));
        }
    }
    Ok(found)
}

/// One sandbox on one network.
struct Place<'a> {
    route: &'a Route,
    view: &'a NetworkView,
    task: &'a str,
    /// "web.1"
    name: &'a str,
    link: &'a str,
    own: Vec<IpNet>,
    subnets: &'a [IpNet],
}

impl Place<'_> {
    fn first_fault(&self) -> io::Result<Option<Hop>> {
        let Self {
            route,
            view,
            name,
            link: link_name,
            ..
        } = self;
        let broken = |kind: HopKind, text: String| Ok(Some(kind.broken(text, ANEW).of(self.task)));
        let link = match route.link(link_name)? {
            None => {
                return broken(
                    HopKind::Link,
                    format!("the link {link_name} of {name} is gone"),
                );
            }
            Some(link) if !link.up => {
                return broken(
                    HopKind::Link,
                    format!("the link {link_name} of {name} is down"),
                );
            }
            Some(link) if link.mac != self.own.first().map(|addr| mac_of(addr.addr())) => {
                return broken(
                    HopKind::Link,
                    format!(
                        "the link {link_name} of {name} has another Ethernet address than it was given"
                    ),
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
            .filter(|addr| self.is_anothers(*addr))
        {
            if let Some(victim) = view.holder(addr) {
                let text = format!(
                    "{name} has taken the address {addr}, which belongs to {}",
                    view.short_name(victim)
                );
                return Ok(Some(
                    HopKind::Address.broken(text, ANEW).of(&victim.task_id),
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
                    "{name} sends what is for {} ({addr}) to {}: somebody else has answered for that address",
                    view.short_name(victim),
                    mac_text(mac)
                );
                return broken(HopKind::Address, text);
            }
        }
        // One address of each subnet, and of each route into one.
        let routes = route
            .routes()?
            .into_iter()
            .map(|(_, to)| to)
            .chain(self.subnets.iter().copied());
        let samples = routes
            .filter_map(|to| to.hosts().take(3).last())
            .filter(|addr| self.is_anothers(*addr));
        for addr in samples {
            match route.way_to(addr) {
                Some((by, None)) if by == link || by == LOOPBACK => {}
                Some((_, Some(gateway))) => {
                    return broken(
                        HopKind::Route,
                        format!(
                            "a route of {name} sends {addr} to {gateway}, not straight out of {link_name}"
                        ),
                    );
                }
                Some(_) => {
                    return broken(
                        HopKind::Route,
                        format!(
                            "a route of {name} sends {addr} out of another link than {link_name}"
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

    /// It is of this network, and not the sandbox's own.
    fn is_anothers(&self, addr: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(&addr))
            && self.own.iter().all(|own| own.addr() != addr)
    }
}
