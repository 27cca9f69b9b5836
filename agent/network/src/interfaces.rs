//! Chooses the names of a sandbox's interfaces: eth0, eth1, and so on.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use ipnet::IpNet;
use swarm_proto::NetworkId;

use crate::host::netns::Netns;

/// The interface group (`IFLA_GROUP`) of a sandbox's interfaces, so one request can remove them.
pub const SANDBOX_LINKS: u32 = 42;

/// The interface names of one sandbox by network, including the gateway bridge.
#[derive(Debug, Default)]
pub struct InterfaceNames(BTreeMap<NetworkId, String>);

impl InterfaceNames {
    pub fn get(&self, network: &NetworkId) -> Option<&String> {
        self.0.get(network)
    }

    pub fn remove(&mut self, network: &NetworkId) -> Option<String> {
        self.0.remove(network)
    }

    /// Returns the interface name for a network. Reuses an interface that has an address for which
    /// `is_on_network` returns true; otherwise picks the first free name of eth0, eth1, and so on.
    pub fn assign(
        &mut self,
        netns: &Netns,
        network: &NetworkId,
        is_on_network: impl Fn(&IpNet) -> bool,
    ) -> io::Result<String> {
        if let Some(name) = self.0.get(network) {
            return Ok(name.clone());
        }
        let links = netns.route.links()?;
        let addresses = netns.route.addresses()?;
        let there = addresses.iter().find(|(_, addr)| is_on_network(addr));
        let there = there.and_then(|(index, _)| links.iter().find(|link| link.index == *index));
        let name = match there {
            Some(link) => link.name.clone(),
            None => {
                let used: BTreeSet<&str> = (links.iter().map(|link| link.name.as_str()))
                    .chain(self.0.values().map(String::as_str))
                    .collect();
                let mut names = (0..=used.len()).map(|number| format!("eth{number}"));
                let free = names.find(|name| !used.contains(name.as_str()));
                free.ok_or(io::ErrorKind::AlreadyExists)?
            }
        };
        self.0.insert(network.clone(), name.clone());
        Ok(name)
    }
}
