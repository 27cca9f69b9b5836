//! Chooses the names of a sandbox's interfaces: the requested ones, or eth0, eth1, and so on.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use ipnet::IpNet;
use swarm_proto::NetworkId;

use crate::host::netns::Netns;
use crate::host::route::Link;

/// The interface group (`IFLA_GROUP`) of a sandbox's interfaces, so one request can remove them.
pub const SANDBOX_LINKS: u32 = 42;

/// The interface names of one sandbox by network, including the gateway bridge.
#[derive(Debug, Default)]
pub struct InterfaceNames {
    assigned: BTreeMap<NetworkId, String>,
    requested: BTreeMap<NetworkId, String>,
}

impl InterfaceNames {
    pub fn get(&self, network: &NetworkId) -> Option<&String> {
        self.assigned.get(network)
    }

    pub fn remove(&mut self, network: &NetworkId) -> Option<String> {
        self.assigned.remove(network)
    }

    /// Sets the names that new interfaces on these networks get, and no others.
    pub fn request(&mut self, names: BTreeMap<NetworkId, String>) {
        self.requested = names;
    }

    /// Returns the interface name for a network. Reuses an interface that has an address for which
    /// `is_on_network` returns true, and otherwise chooses a name.
    pub fn assign(
        &mut self,
        netns: &Netns,
        network: &NetworkId,
        is_on_network: impl Fn(&IpNet) -> bool,
    ) -> io::Result<String> {
        if let Some(name) = self.assigned.get(network) {
            return Ok(name.clone());
        }
        let links = netns.route.links()?;
        let addresses = netns.route.addresses()?;
        let there = addresses.iter().find(|(_, addr)| is_on_network(addr));
        let there = there.and_then(|(index, _)| links.iter().find(|link| link.index == *index));
        let name = match there {
            Some(link) => link.name.clone(),
            None => self.choose(network, &links)?,
        };
        self.assigned.insert(network.clone(), name.clone());
        Ok(name)
    }

    /// Returns the requested name, or else the first free one of eth0, eth1, and so on.
    fn choose(&self, network: &NetworkId, links: &[Link]) -> io::Result<String> {
        let existing = links.iter().map(|link| &link.name);
        let mut used: BTreeSet<&String> = existing.chain(self.assigned.values()).collect();
        if let Some(name) = self.requested.get(network) {
            if used.contains(name) {
                let text =
                    format!("the container has an interface {name} already; choose another name");
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, text));
            }
            return Ok(name.clone());
        }
        used.extend(self.requested.values());
        let mut names = (0..=used.len()).map(|number| format!("eth{number}"));
        let free = names.find(|name| !used.contains(name));
        Ok(free.ok_or(io::ErrorKind::AlreadyExists)?)
    }
}
