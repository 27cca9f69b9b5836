//! Finds the client addresses that have another meaning inside a task, without any I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use swarm_proto::v1::EndpointEntry;

/// The clients in one subnet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Clients {
    pub subnet: IpNet,
    /// Whether TCP clients are exempt.
    pub only_udp: bool,
}

/// The clients to which tasks cannot respond unless they are masqueraded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overlaps {
    /// The tasks' own addresses, and the broadcast addresses of their subnets. A task drops all
    /// packets from these.
    pub addresses: BTreeSet<IpAddr>,
    /// The other subnets of tasks, each with the ingress addresses of the tasks that are on it. A
    /// task responds to a UDP client there from the wrong address.
    pub subnets: BTreeMap<Clients, BTreeSet<IpAddr>>,
}

impl Overlaps {
    /// Adds a task on the ingress network.
    pub fn add(&mut self, task: &EndpointEntry) {
        self.addresses.extend(task.addrs());
        for net in task
            .subnets
            .iter()
            .filter_map(|net| net.parse::<IpNet>().ok())
        {
            // An entry without host bits means that the task may have any address in the subnet.
            let is_known = net.addr() != net.network();
            if is_known {
                self.addresses
                    .extend([net.addr(), net.network(), net.broadcast()]);
            }
            let clients = Clients {
                subnet: net.trunc(),
                only_udp: is_known,
            };
            let own = task
                .addrs()
                .filter(|own| own.is_ipv4() == net.addr().is_ipv4());
            for own in own {
                self.subnets.entry(clients).or_default().insert(own);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcp_clients_keep_their_address_unless_the_task_may_have_it() {
        let mut overlaps = Overlaps::default();
        overlaps.add(&EndpointEntry {
            addr: "10.255.1.1/16".to_owned(),
            subnets: ["10.0.0.5/24", "172.19.0.0/16", "nonsense"]
                .map(str::to_owned)
                .into(),
            ..EndpointEntry::default()
        });
        let addresses: Vec<_> = overlaps.addresses.iter().map(IpAddr::to_string).collect();
        assert_eq!(
            addresses,
            ["10.0.0.0", "10.0.0.5", "10.0.0.255", "10.255.1.1"]
        );
        let subnets = overlaps.subnets.keys();
        let subnets: Vec<_> = subnets
            .map(|it| (it.subnet.to_string(), it.only_udp))
            .collect();
        assert_eq!(
            subnets,
            [
                ("10.0.0.0/24".to_owned(), true),
                ("172.19.0.0/16".to_owned(), false)
            ]
        );
    }
}
