//! Enables IPv4 forwarding per host interface for container traffic, and restores the original
//! sysctls afterwards.

use std::collections::BTreeSet;
use std::io;

use swarm_proto::defaults::INGRESS_LINK as INGRESS;

use super::family::Family;
use super::firewall::{self, Chain};
use super::nft::{Batch, TABLE, Value, link_name};
use super::route::Link;
use super::{Host, netns};

/// The nftables set of interfaces on which we enabled forwarding. Packets from them are forwarded
/// only to containers.
pub(crate) const OPENED: &str = "opened";

/// A snapshot of our nftables table, for detecting changes by other programs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Written {
    pub(crate) chains: Vec<Chain>,
    pub(crate) rules: Vec<firewall::Rule>,
    pub(crate) ports: BTreeSet<(Vec<u8>, Vec<u8>)>,
    pub(crate) opened: BTreeSet<(Vec<u8>, Vec<u8>)>,
}

/// The host's forwarding settings for containers. IPv4 only, like all bridges.
#[derive(Debug, Default)]
pub struct HostSettings {
    /// Whether the operator or another program has enabled `ip_forward`.
    router: bool,
    /// Interfaces on which we enabled forwarding.
    opened: BTreeSet<String>,
    /// The interfaces in `opened` that are bridges, such as those of virtual machines.
    bridges: BTreeSet<String>,
    pub(crate) written: Option<Written>,
}

impl HostSettings {
    /// Returns the interfaces on which we enabled forwarding, as elements of the [`OPENED`] set.
    pub fn opened(&self) -> Vec<(Vec<u8>, Value)> {
        let names = self.opened.iter();
        names
            .map(|name| (link_name(name).to_vec(), Value::None))
            .collect()
    }

    /// Returns other programs' bridges. With br_netfilter on, their bridged traffic passes the
    /// forward hook.
    pub(crate) fn bridges(&self) -> impl Iterator<Item = &str> {
        self.bridges.iter().map(String::as_str)
    }

    /// Reads from our nftables table the interfaces on which a previous `swarmd` process enabled
    /// forwarding. If the table is gone, uses every interface that has forwarding on, except the
    /// bridges in `ours`. The next call to `open` discards the list if `ip_forward` is enabled.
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

    /// Enables forwarding on each interface where container traffic can arrive. Does not set
    /// `ip_forward`, which would make the host a general router. `ours` lists swarm's own bridges.
    /// Returns true if the set of forwarding interfaces changed.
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
                // The sysctl is missing if the interface was just removed or has no IPv4.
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

    /// Restores the host's forwarding settings.
    pub fn withdraw(&mut self, host: &Host) -> io::Result<()> {
        // Disable forwarding before our rules are removed, or the host would be an open router.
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

/// Removes our accept rules for these interfaces from the iptables `FORWARD` chain.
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
        // Makes published ports reachable at 127.0.0.1.
        (format!("ipv4/conf/{link}/route_localnet"), "1"),
    ]
}

/// Returns the interfaces on which traffic for containers can arrive.
pub(crate) fn uplinks<'a>(links: &'a [Link], ours: &[String]) -> impl Iterator<Item = &'a str> {
    // Unlike a port of a bridge or bond, a member of a VRF is routed with its own settings.
    let is_vrf = move |index| links.iter().any(|it| it.index == index && it.kind == "vrf");
    let own = links.iter().filter(move |it| it.master.is_none_or(is_vrf));
    own.map(|link| link.name.as_str()).filter(|name| {
        !["lo", INGRESS].contains(name)
            && !ours.iter().any(|ours| ours == name)
            && !["swg", "swb"].iter().any(|port| name.starts_with(port))
    })
}
