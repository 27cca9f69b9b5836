//! Keeps what is ours on the host as it should be, whoever changes it.
//!
//! Firewalls are reloaded, links removed, settings reset by programs that know nothing of us. [`Gateway::mend`] compares
//! the kernel with what is wanted, puts back what is missing, and says what stands in the way. It is
//! called whenever the kernel tells of a change ([`super::host::watcher`]), and finds nothing to do most times.

use std::collections::{BTreeSet, HashMap};
use std::io;

use ipnet::IpNet;

use super::bridges::FAMILY;
use super::gateway::{Gateway, check_bridge, make, port_name, port_settings};
use super::host::Host;
use super::host::family::Family;
use super::host::firewall::{self, Verdict, Way};
use super::host::legacy;
use super::host::nft::{Batch, TABLE, Value};
use super::host::ports::hold;
use super::host::route::Link;
use super::host::settings::{OPENED, Written};
use super::ingress::LINK as INGRESS;
use super::port::{Binding, PORTS, PORTS_AT};
use super::{NetworkError, failed_to};
use crate::owner::Owner;

/// What one look at the host has found.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Mended {
    /// What had to be put back.
    pub restored: Vec<String>,
    /// Whose sandboxes have lost their link to a bridge.
    pub cut_off: BTreeSet<Owner>,
    /// What only people can change.
    pub problems: Vec<String>,
}

impl Gateway {
    /// Settings and rules of the host, in one step in place of what is there.
    pub(super) fn prepare_host(&mut self, host: &Host) -> Result<(), NetworkError> {
        let links = host
            .route
            .links()
            .map_err(failed_to("list the host's links"))?;
        let ours = self.links();
        self.settings
            .open(host, &links, &ours)
            .map_err(failed_to("turn on forwarding"))?;
        self.write_rules(host)
    }

    /// Keeps tasks from this UDP port.
    pub(super) fn set_vxlan_port(&mut self, host: &Host, port: u16) -> Result<(), NetworkError> {
        let is_news = self.vxlan_port.replace(port) != Some(port);
        if is_news && !self.bridges.is_empty() {
            self.write_rules(host)
        } else {
            Ok(())
        }
    }

    fn write_rules(&mut self, host: &Host) -> Result<(), NetworkError> {
        host.nft
            .commit(self.rules())
            .map_err(failed_to("write the host's packet rules"))?;
        self.settings.written = Some(look(host)?);
        Ok(())
    }

    /// Compares the host with what is wanted, and puts back what is missing. `also`: another link of ours that packets cross.
    pub fn mend(&mut self, host: &Host, also: Option<&str>) -> Result<Mended, NetworkError> {
        let mut mended = Mended::default();
        if self.bridges.is_empty() {
            return Ok(mended);
        }
        let links = self.mend_bridges(host, &mut mended)?;
        self.mend_ports(host, &links, &mut mended)?;
        let mut ours = self.links();
        let reopened = self
            .settings
            .open(host, &links, &ours)
            .map_err(failed_to("turn on forwarding"))?;
        let found = look(host)?;
        let complete = self.settings.written.as_ref().is_some_and(|written| {
            (&written.chains, &written.rules, &written.opened)
                == (&found.chains, &found.rules, &found.opened)
        }) && found.ports == self.published();
        if !complete {
            mended.restored.push("the packet rules".to_owned());
        }
        if !complete || reopened {
            self.write_rules(host)?;
        }
        self.take_ports(host);
        ours.extend(also.map(str::to_owned));
        mended.problems = clear_the_way(host, FAMILY, &ours, &mut mended.restored)?;
        Ok(mended)
    }

    fn published(&self) -> BTreeSet<(Vec<u8>, Vec<u8>)> {
        let elements = self.bindings.values().flatten().map(Binding::element);
        elements
            .chain(self.unclaimed.iter().cloned())
            .map(|(_, (key, value))| match value {
                Value::Data(value) => (key, value),
                _ => (key, Vec::new()),
            })
            .collect()
    }

    /// The bridges themselves: there, up, with address and route. Returns all links of the host.
    fn mend_bridges(
        &mut self,
        host: &Host,
        mended: &mut Mended,
    ) -> Result<Vec<Link>, NetworkError> {
        let list = || {
            let links = host.route.links();
            links.map_err(failed_to("list the host's links"))
        };
        let mut links = list()?;
        let missing = |links: &[Link], name: &str| links.iter().all(|link| link.name != name);
        for bridge in self.bridges.values_mut() {
            let name = &bridge.plan.link;
            if missing(&links, name) {
                let step = format!("put back the bridge {name}");
                make(host, &bridge.plan).map_err(failed_to(step))?;
                links = list()?;
                mended.restored.push(name.clone());
            }
        }
        let addresses = host.route.addresses();
        let addresses = addresses.map_err(failed_to("list the host's addresses"))?;
        for bridge in self.bridges.values_mut() {
            let name = &bridge.plan.link;
            let step = || failed_to(format!("put back the bridge {name}"));
            let found = links.iter().find(|link| link.name == *name);
            check_bridge(&bridge.plan, found)?;
            let Some(link) = found else { continue };
            bridge.index = link.index;
            if !link.up {
                host.route.set_up(link.index).map_err(step())?;
                mended.restored.push(format!("{name} was down"));
            }
            let addr = IpNet::V4(bridge.plan.addr);
            if !addresses.contains(&(bridge.index, addr)) {
                let added = host.route.add_address(bridge.index, addr);
                added.map_err(step())?;
                mended.restored.push(format!("the address of {name}"));
            }
        }
        let routes = host.route.routes();
        let routes = routes.map_err(failed_to("list the host's routes"))?;
        for bridge in self.bridges.values() {
            let subnet = IpNet::V4(bridge.plan.addr.trunc());
            if !routes.contains(&(bridge.index, subnet)) {
                let added = host.route.set_route(bridge.index, subnet, None);
                let step = format!("put back the route to {subnet}");
                added.map_err(failed_to(step))?;
                mended.restored.push(format!("the route to {subnet}"));
            }
        }
        Ok(links)
    }

    /// The links of the sandboxes, as ports of their bridges.
    fn mend_ports(
        &self,
        host: &Host,
        links: &[Link],
        mended: &mut Mended,
    ) -> Result<(), NetworkError> {
        let by_name: HashMap<&str, &Link> = links
            .iter()
            .map(|link| (link.name.as_str(), link))
            .collect();
        for (id, bridge) in &self.bridges {
            let (isolated, hairpin) = port_settings(host, bridge.plan.apart)
                .map_err(failed_to("read the bridge's settings"))?;
            for owner in bridge.leases.keys() {
                let name = port_name(id, owner);
                let Some(link) = by_name.get(name.as_str()) else {
                    mended.cut_off.insert(owner.clone());
                    continue;
                };
                let step = || failed_to(format!("put back a port of {}", bridge.plan.link));
                let attached = link.master == Some(bridge.index) && link.up;
                if !attached {
                    host.route
                        .enslave(link.index, bridge.index)
                        .map_err(step())?;
                    mended
                        .restored
                        .push(format!("{name} in {}", bridge.plan.link));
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

    /// Ports that could only be had without a socket so far.
    fn take_ports(&mut self, host: &Host) {
        let without = self.bindings.values_mut().flatten();
        for binding in without.filter(|binding| binding.holder.is_none()) {
            if let Ok((holder, _)) = hold(host, binding.protocol, binding.host_port, binding.at) {
                binding.holder = holder;
            }
        }
    }
}

fn look(host: &Host) -> Result<Written, NetworkError> {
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
    read().map_err(failed_to("read the host's packet rules"))
}

/// Sees to the packet rules of other programs; returns what only people can change.
pub(super) fn clear_the_way(
    host: &Host,
    family: Family,
    links: &[String],
    restored: &mut Vec<String>,
) -> Result<Vec<String>, NetworkError> {
    let failed = || failed_to("look at the packet rules of other programs");
    let mut problems = Vec::new();
    for link in links
        .iter()
        .filter(|link| *link != INGRESS && family == Family::V4)
    {
        let refused = host.run(|| legacy::forward_refuses(link));
        if refused.map_err(failed())? {
            problems.push(legacy::explain(link));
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
                Verdict::InTheWay => problems.push(firewall::explain(&chain, link)),
                Verdict::Allow(ways, before) => {
                    let mut batch = Batch::new(family);
                    for way in ways {
                        batch.allow_in_iptables(link, way == Way::Out, before);
                    }
                    match host.nft.commit(batch) {
                        Ok(()) => restored
                            .push("the containers' way through iptables' FORWARD".to_owned()),
                        Err(error) => {
                            tracing::warn!(%error, "cannot add a rule to iptables' FORWARD");
                            problems.push(firewall::explain(&chain, link));
                        }
                    }
                }
            }
        }
    }
    Ok(problems)
}
