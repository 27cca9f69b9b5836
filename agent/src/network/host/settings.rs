//! Kernel settings of the host that containers need: found, changed, and given back.

use std::collections::BTreeSet;
use std::io;

use super::Host;
use super::family::Family;
use super::firewall::{self, Chain};
use super::netns;
use super::nft::{Batch, TABLE, Value, link_name};
use super::route::Link;
use crate::network::ingress::LINK as INGRESS;

/// Set of links: what comes in by them goes to containers or nowhere.
pub(crate) const OPENED: &str = "opened";

/// Our rules as the kernel shows them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Written {
    pub(crate) chains: Vec<Chain>,
    pub(crate) rules: Vec<firewall::Rule>,
    pub(crate) ports: BTreeSet<(Vec<u8>, Vec<u8>)>,
    pub(crate) opened: BTreeSet<(Vec<u8>, Vec<u8>)>,
}

/// Kernel settings of the host that containers need: those of IPv4, the family of all bridges.
#[derive(Debug, Default)]
pub struct HostSettings {
    /// The host forwards for everybody: somebody else's wish.
    router: bool,
    /// Links on which we have turned forwarding on.
    opened: BTreeSet<String>,
    /// Those of them that are bridges, of virtual machines say.
    bridges: BTreeSet<String>,
    pub(crate) written: Option<Written>,
}

impl HostSettings {
    /// The links, as a set of packet rules holds them.
    pub fn opened(&self) -> Vec<(Vec<u8>, Value)> {
        let names = self.opened.iter();
        names
            .map(|name| (link_name(name).to_vec(), Value::None))
            .collect()
    }

    /// Bridges of others. Where br_netfilter is on, what they pass from port to port is seen as forwarded.
    pub(crate) fn bridges(&self) -> impl Iterator<Item = &str> {
        self.bridges.iter().map(String::as_str)
    }

    /// Takes over what an earlier process has set. If its rules are gone, nobody knows which links forwarded
    /// before it came: then all that do were opened by it, unless the host is a router.
    /// `ours`: the links of our bridges.
    pub fn adopt(&mut self, host: &Host, ours: &[String]) -> io::Result<()> {
        let known = host.nft.chains()?.iter().any(|chain| chain.table == TABLE);
        self.opened = if known {
            let elements = host.nft.elements(Family::V4, OPENED)?;
            let names = elements.iter();
            names
                .map(|(name, _)| super::netlink::as_text(name))
                .collect()
        } else {
            let links = host.route.links()?;
            host.run(|| {
                let forwards =
                    |name: &&str| netns::read_sysctl(&forwarding(name)).is_ok_and(|on| on == "1");
                Ok(uplinks(&links, ours)
                    .filter(forwards)
                    .map(str::to_owned)
                    .collect())
            })?
        };
        Ok(())
    }

    /// Turns forwarding on where packets for containers come in. `ip_forward` stays as it is: with
    /// it the host would route for everybody. `ours`: the links of our bridges. True if the set of links has changed.
    pub(crate) fn open(
        &mut self,
        host: &Host,
        links: &[Link],
        ours: &[String],
    ) -> io::Result<bool> {
        let (router, opened) = host.run(|| {
            let router = netns::read_sysctl("ipv4/ip_forward")? == "1";
            let mut opened = Vec::new();
            for name in uplinks(links, ours) {
                let path = forwarding(name);
                // A link that has just gone, or speaks no IPv4, has no such setting.
                if netns::read_sysctl(&path).is_ok_and(|on| on != "1")
                    && netns::sysctl(&path, "1").is_ok()
                {
                    opened.push(name.to_owned());
                }
            }
            for (path, value) in ours.iter().flat_map(|link| bridge_settings(link)) {
                if netns::read_sysctl(&path).is_ok_and(|now| now != value) {
                    netns::sysctl(&path, value)?;
                }
            }
            Ok((router, opened))
        })?;
        let before = (self.opened.clone(), self.bridges.clone());
        if router && !self.router {
            self.opened.clear();
        }
        self.router = router;
        self.opened.extend(opened);
        self.opened
            .retain(|name| links.iter().any(|link| link.name == *name));
        let bridges = links.iter().filter(|link| link.kind == "bridge");
        let names = bridges.map(|link| link.name.clone());
        self.bridges = names.filter(|name| self.opened.contains(name)).collect();
        Ok((&self.opened, &self.bridges) != (&before.0, &before.1))
    }

    /// Leaves the host as it was.
    pub fn withdraw(&mut self, host: &Host) -> io::Result<()> {
        // First: without the rules below, a host that goes on forwarding is a router for everybody.
        host.run(|| {
            if netns::read_sysctl("ipv4/ip_forward")? != "1" {
                for name in &self.opened {
                    let _ = netns::sysctl(&forwarding(name), "0");
                }
            }
            Ok(())
        })
    }
}

/// Takes our rules for these links out of iptables' chain for forwarded packets.
pub(crate) fn forget_links(host: &Host, family: Family, links: &[&str]) -> io::Result<()> {
    let rules = host.nft.rules(family.number(), "filter")?;
    let mut batch = Batch::new(family);
    let ours = |rule: &&firewall::Rule| {
        let mut links = links.iter();
        rule.chain == "FORWARD" && rule.allows && links.any(|link| firewall::names(rule, link))
    };
    for rule in rules.iter().filter(ours) {
        batch.remove_from_iptables(rule.handle);
    }
    host.nft.commit(batch)
}

fn forwarding(link: &str) -> String {
    format!("ipv4/conf/{link}/forwarding")
}

fn bridge_settings(link: &str) -> [(String, &'static str); 2] {
    [
        (forwarding(link), "1"),
        // A published port also answers at 127.0.0.1.
        (format!("ipv4/conf/{link}/route_localnet"), "1"),
    ]
}

/// Links by which packets for containers may come in.
pub(crate) fn uplinks<'a>(links: &'a [Link], ours: &[String]) -> impl Iterator<Item = &'a str> {
    let own = links.iter().filter(|link| link.master.is_none());
    own.map(|link| link.name.as_str()).filter(|name| {
        !["lo", INGRESS].contains(name)
            && !ours.iter().any(|ours| ours == name)
            && !["swg", "swb"].iter().any(|port| name.starts_with(port))
    })
}
