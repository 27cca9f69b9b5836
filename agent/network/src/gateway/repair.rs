//! Restores the host's bridges and firewall accept rules after changes by other programs.
//!
//! Other programs reload firewalls, remove interfaces and reset sysctls. These functions compare
//! the kernel with the desired state, restore what is missing, and report firewalls that block
//! container traffic. They run on every kernel notification and usually find nothing to do.

use std::collections::{BTreeSet, HashMap};
use std::io;

use ipnet::IpNet;
use swarm_proto::defaults::INGRESS_LINK as INGRESS;
use swarm_sys::owner::Owner;

use super::bridge::{Bridges, check_bridge, create_bridge, port_name, port_settings};
use super::host_port::{PORTS, PORTS_AT};
use super::plan::FAMILY;
use crate::error::{NetworkError, failed_to};
use crate::host::family::Family;
use crate::host::firewall::{Direction, Verdict};
use crate::host::nft::{Batch, TABLE};
use crate::host::route::Link;
use crate::host::settings::{OPENED, Written};
use crate::host::{Host, firewall, iptables_legacy};

/// The result of one repair pass.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RepairReport {
    /// Descriptions of the objects that were restored.
    pub restored: Vec<String>,
    /// The tasks and containers whose veth pair to a bridge is missing.
    pub cut_off: BTreeSet<Owner>,
    /// Descriptions of the problems that only an operator can fix.
    pub problems: Vec<String>,
}

/// Restores each bridge's interface, up state, address and route. Returns the host's
/// interfaces.
pub fn repair_bridges(
    bridges: &mut Bridges,
    host: &Host,
    report: &mut RepairReport,
) -> Result<Vec<Link>, NetworkError> {
    let list = || {
        let links = host.route.links();
        links.map_err(failed_to("list the host's links"))
    };
    let mut links = list()?;
    let missing = |links: &[Link], name: &str| links.iter().all(|link| link.name != name);
    for bridge in bridges.values_mut() {
        let name = &bridge.plan.link;
        if missing(&links, name) {
            let step = format!("restore the bridge {name}");
            create_bridge(host, &bridge.plan).map_err(failed_to(step))?;
            links = list()?;
            report.restored.push(name.clone());
        }
    }
    let addresses = host.route.addresses();
    let addresses = addresses.map_err(failed_to("list the host's addresses"))?;
    for bridge in bridges.values_mut() {
        let name = &bridge.plan.link;
        let step = || failed_to(format!("restore the bridge {name}"));
        let found = links.iter().find(|link| link.name == *name);
        check_bridge(&bridge.plan, found)?;
        let Some(link) = found else { continue };
        bridge.index = link.index;
        if !link.up {
            host.route.set_up(link.index).map_err(step())?;
            report
                .restored
                .push(format!("the link state of {name} (was down)"));
        }
        let addr = IpNet::V4(bridge.plan.addr);
        if !addresses.contains(&(bridge.index, addr)) {
            let added = host.route.add_address(bridge.index, addr);
            added.map_err(step())?;
            report.restored.push(format!("the address of {name}"));
        }
    }
    let routes = host.route.routes();
    let routes = routes.map_err(failed_to("list the host's routes"))?;
    for bridge in bridges.values() {
        let subnet = IpNet::V4(bridge.plan.addr.trunc());
        if !routes.contains(&(bridge.index, subnet)) {
            let added = host.route.set_route(bridge.index, subnet, None);
            let step = format!("restore the route to {subnet}");
            added.map_err(failed_to(step))?;
            report.restored.push(format!("the route to {subnet}"));
        }
    }
    Ok(links)
}

/// Reattaches the sandboxes' veth interfaces to their bridges, and restores their port flags.
pub fn repair_ports(
    bridges: &Bridges,
    host: &Host,
    links: &[Link],
    report: &mut RepairReport,
) -> Result<(), NetworkError> {
    let by_name: HashMap<&str, &Link> = links
        .iter()
        .map(|link| (link.name.as_str(), link))
        .collect();
    for (id, bridge) in bridges {
        let (isolated, hairpin) = port_settings(host, bridge.plan.icc_disabled)
            .map_err(failed_to("read the bridge's settings"))?;
        for owner in bridge.leases.keys() {
            let name = port_name(id, owner);
            let Some(link) = by_name.get(name.as_str()) else {
                report.cut_off.insert(owner.clone());
                continue;
            };
            let step = || failed_to(format!("restore a port of bridge {}", bridge.plan.link));
            let attached = link.master == Some(bridge.index) && link.up;
            if !attached {
                host.route
                    .enslave(link.index, bridge.index)
                    .map_err(step())?;
                report
                    .restored
                    .push(format!("port {name} of bridge {}", bridge.plan.link));
            }
            if !attached || link.port != Some((isolated, hairpin)) {
                host.route
                    .set_port(link.index, isolated, hairpin)
                    .map_err(step())?;
            }
        }
    }
    Ok(())
}

/// Reads swarm's IPv4 nftables table from the kernel.
pub fn read_rules(host: &Host) -> Result<Written, NetworkError> {
    let read = || -> io::Result<Written> {
        let elements = |set| host.nft.elements(FAMILY, set);
        let mut chains = host.nft.chains()?;
        chains.retain(|chain| chain.table == TABLE && chain.family == FAMILY.number());
        let ports = elements(PORTS)?.into_iter().chain(elements(PORTS_AT)?);
        Ok(Written {
            chains,
            rules: host.nft.rules(FAMILY.number(), TABLE)?,
            ports: ports.collect(),
            opened: elements(OPENED)?.into_iter().collect(),
        })
    };
    read().map_err(failed_to("read the host's nftables rules"))
}

/// Adds accept rules for `links` to the iptables `FORWARD` chain if needed. Returns a message for
/// each chain that still blocks those interfaces and that an operator must fix.
pub fn open_firewall(
    host: &Host,
    family: Family,
    links: &[String],
    restored: &mut Vec<String>,
) -> Result<Vec<String>, NetworkError> {
    let failed = || failed_to("read other programs' firewall rules");
    let mut problems = Vec::new();
    for link in links
        .iter()
        .filter(|link| *link != INGRESS && family == Family::V4)
    {
        let refused = host.run(|| iptables_legacy::forward_chain_blocks(link));
        if refused.map_err(failed())? {
            problems.push(iptables_legacy::explain(link));
        }
    }
    for chain in host.nft.chains().map_err(failed())? {
        if !firewall::is_forwarding(&chain, family) || chain.table == TABLE {
            continue;
        }
        let rules = host.nft.rules(chain.family, &chain.table);
        let rules = rules.map_err(failed())?;
        for link in links {
            match firewall::judge(&chain, &rules, link) {
                Verdict::Clear => {}
                Verdict::Blocked => problems.push(firewall::explain(&chain, link)),
                Verdict::Allow(directions, before) => {
                    let mut batch = Batch::new(family);
                    for direction in directions {
                        batch.allow_in_iptables(link, direction == Direction::Out, before);
                    }
                    match host.nft.commit(batch) {
                        Ok(()) => restored
                            .push("the accept rules in the iptables FORWARD chain".to_owned()),
                        Err(error) => {
                            tracing::warn!(%error, "cannot add a rule to the iptables FORWARD chain");
                            problems.push(firewall::explain(&chain, link));
                        }
                    }
                }
            }
        }
    }
    Ok(problems)
}
