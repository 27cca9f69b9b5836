//! Computes a node's published ports and their backends from the ingress network's endpoint table,
//! without any I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use swarm_proto::network::{INGRESS_IPV6, embed};
use swarm_proto::v1::{EndpointEntry, PortConfig, PortProtocol};

use super::overlaps::Overlaps;
use crate::failover::Lost;
use crate::failover::nearby::{distance, nearest};
use crate::host::family::Family;
use crate::host::nft::Flow;
use crate::model::NetworkView;
use crate::proxy::ProxyPort;

/// A published port of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// The host address; `None` = all addresses.
    pub at: Option<IpAddr>,
    /// `IPPROTO_TCP` or `IPPROTO_UDP`.
    pub protocol: u8,
    /// The port number.
    pub number: u16,
}

/// The desired ingress configuration of a node, for all services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The node's own address on the ingress network.
    pub own: IpNet,
    /// The backends (task address and target port) of each port, in round-robin order.
    pub ports: BTreeMap<Port, Vec<(IpAddr, u16)>>,
    /// The addresses of the tasks that have failed or are unreachable.
    pub skipped: BTreeSet<IpAddr>,
    pub lost: Lost,
    /// The IPv6 side of each port that has one.
    pub proxied: BTreeMap<Port, ProxyPort>,
    /// The service name of each port, for messages.
    pub names: BTreeMap<Port, String>,
    /// The addresses of all published tasks, ready or not.
    pub tasks: BTreeSet<IpAddr>,
    /// The IP protocol and address of each port at which a task accepts ingress traffic.
    pub targets: BTreeSet<(u8, SocketAddr)>,
    /// The clients that must be masqueraded.
    pub overlaps: Overlaps,
}

impl Plan {
    /// Whether any task is also published over IPv6.
    pub fn has_ipv6(&self) -> bool {
        self.tasks.last().is_some_and(IpAddr::is_ipv6)
    }

    /// Returns the node's ingress address in `family`.
    pub fn own_in(&self, family: Family) -> IpNet {
        match family {
            Family::V4 => self.own,
            Family::V6 => embed(INGRESS_IPV6, self.own.addr()),
        }
    }

    /// Whether the flow leads into the ingress network, to a port that no task accepts there.
    pub fn strands(&self, flow: &Flow<'_>) -> bool {
        let own = self.own_in(Family::of(flow.reply_source));
        // An external network may have the same subnet, so the destination alone proves nothing.
        let is_ours = flow.reply_source != flow.destination || flow.source == own.addr();
        is_ours
            && own.contains(&flow.reply_source)
            && flow.reply_source != own.addr()
            && !self.targets.contains(&(flow.protocol, flow.server()))
    }

    /// Returns the numbers of the ports that have a backend.
    fn served(&self) -> BTreeSet<u16> {
        let ports = self
            .ports
            .iter()
            .filter(|(_, backends)| !backends.is_empty());
        ports.map(|(port, _)| port.number).collect()
    }

    /// Returns the addresses of the tasks that receive new connections.
    fn backends(&self) -> BTreeSet<IpAddr> {
        self.ports
            .values()
            .flatten()
            .map(|(addr, _)| *addr)
            .collect()
    }
}

/// Selects the conntrack entries to delete after the ingress backends change. Otherwise UDP flows
/// would stay with a task that is no longer a backend, and connections to removed tasks would hang.
#[derive(Debug, PartialEq, Eq)]
pub struct StaleFlows {
    /// The ports that got their first backend.
    pub opened: BTreeSet<u16>,
    /// The tasks that have failed or are unreachable. Only their unanswered TCP flows are stale.
    pub skipped: BTreeSet<IpAddr>,
    /// The tasks that no longer receive new connections.
    withdrawn: BTreeSet<IpAddr>,
    /// The tasks that were removed or lost.
    pub gone: BTreeSet<IpAddr>,
    pub lost: BTreeSet<IpAddr>,
    /// Whether a task may have stopped accepting ingress traffic at a port.
    pub has_closed_targets: bool,
}

impl StaleFlows {
    pub fn between(old: Option<&Plan>, new: &Plan) -> Self {
        let gone = old.map(|old| &old.tasks - &new.tasks).unwrap_or_default();
        let none = Lost::default();
        let lost = BTreeSet::from_iter(new.lost.since(old.map_or(&none, |old| &old.lost)));
        Self {
            opened: &new.served() - &old.map(Plan::served).unwrap_or_default(),
            skipped: new.skipped.clone(),
            withdrawn: &old.map(Plan::backends).unwrap_or_default() - &new.backends(),
            gone: &gone | &lost,
            has_closed_targets: old.is_none_or(|old| !old.targets.is_subset(&new.targets)),
            lost,
        }
    }

    /// Whether any task was removed or has stopped receiving new connections.
    pub fn has_tasks(&self) -> bool {
        !self.withdrawn.is_empty() || !self.gone.is_empty()
    }

    /// Whether a flow to `task` must be deleted. TCP connections to a draining task are kept.
    pub fn contains(&self, protocol: u8, task: IpAddr) -> bool {
        self.gone.contains(&task)
            || (i32::from(protocol) != libc::IPPROTO_TCP && self.withdrawn.contains(&task))
    }
}

/// Returns the `IPPROTO_*` number; `None` if the protocol is unsupported.
fn protocol(port: &PortConfig) -> Option<u8> {
    match port.protocol() {
        PortProtocol::Tcp => Some(libc::IPPROTO_TCP as u8),
        PortProtocol::Udp => Some(libc::IPPROTO_UDP as u8),
        PortProtocol::Sctp => None,
    }
}

/// Computes the ingress configuration of the node whose VXLAN tunnel address is `here`. Returns
/// `None` until that node has an ingress endpoint.
#[must_use]
pub fn plan(view: &NetworkView, here: IpAddr) -> Option<Plan> {
    let here = here.to_string();
    let nodes: Vec<_> = view
        .endpoints
        .values()
        .filter(|row| row.is_node())
        .collect();
    let own = *nodes.iter().find(|row| row.vtep == here)?;
    let mut plan = Plan {
        own: own.addr.parse().ok()?,
        ports: BTreeMap::new(),
        skipped: BTreeSet::new(),
        lost: Lost::default(),
        proxied: BTreeMap::new(),
        names: BTreeMap::new(),
        tasks: BTreeSet::new(),
        targets: BTreeSet::new(),
        overlaps: Overlaps::default(),
    };
    let mut serving: BTreeMap<&str, Vec<&EndpointEntry>> = BTreeMap::new();
    for row in view.endpoints.values().filter(|row| !row.is_node()) {
        plan.tasks.extend(row.addrs());
        for (protocol, port) in targets(view, &row.task_id) {
            let target = |addr| (protocol, SocketAddr::new(addr, port));
            plan.targets.extend(row.addrs().map(target));
        }
        plan.overlaps.add(row);
        if row.ready && !row.draining {
            serving.entry(&row.service_id).or_default().push(row);
        }
    }
    for service in view.services.values() {
        let tasks = serving.get(service.service_id.as_str());
        let tasks = tasks.into_iter().flatten();
        let mut tasks: Vec<_> = tasks
            .flat_map(|task| task.addrs().map(move |addr| (addr, task)))
            .collect();
        // Each node orders the tasks differently, so that load is spread evenly even if each node
        // gets only one request.
        tasks.sort_by_cached_key(|(addr, _)| {
            let mut hasher = DefaultHasher::new();
            own.node_id.hash(&mut hasher);
            addr.hash(&mut hasher);
            (hasher.finish(), *addr)
        });
        for config in &service.ports {
            let number = |port: u32| u16::try_from(port).ok().filter(|port| *port > 0);
            let at = match config.address.strip_prefix("node.labels.") {
                _ if config.address.is_empty() => Some(None),
                // The host address is read from a node label. Without the label, skip the port.
                Some(key) => own.addresses.get(key).map(|at| at.parse().ok()),
                None => Some(config.address.parse().ok()),
            };
            let (Some(at), Some(protocol)) = (at, protocol(config)) else {
                continue;
            };
            let wants_address = !config.address.is_empty();
            let published = number(config.published_port);
            if let Some(published) = published.filter(|_| at.is_some() == wants_address) {
                let port = Port {
                    at,
                    protocol,
                    number: published,
                };
                let backends = tasks.iter().flat_map(|(addr, task)| {
                    let distance = distance(service, Some(own.as_ref()), task);
                    let own = task.ports.iter().filter(|own| is_same(own, config));
                    own.filter_map(move |own| Some((distance, (*addr, number(own.target_port)?))))
                });
                let backends = nearest(backends.collect(), |it: &(IpAddr, u16)| it.0);
                plan.ports.insert(port, backends);
                let proxied = ProxyPort::of(protocol, published, at, config.dual_stack);
                plan.proxied.extend(proxied.map(|proxied| (port, proxied)));
                plan.names.insert(port, service.name.clone());
            }
        }
    }
    Some(plan)
}

/// Whether two configs publish the same external port. Their target ports may differ.
fn is_same(one: &PortConfig, other: &PortConfig) -> bool {
    (one.protocol, one.published_port, &one.address)
        == (other.protocol, other.published_port, &other.address)
}

/// Returns a task's published (protocol, target port) pairs. Ingress traffic reaches no other port.
#[must_use]
pub fn targets(view: &NetworkView, task: &str) -> BTreeSet<(u8, u16)> {
    let row = view.endpoints.get(task);
    let ports = row.into_iter().flat_map(|row| &row.ports);
    ports
        .filter_map(|port| Some((protocol(port)?, u16::try_from(port.target_port).ok()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use swarm_proto::v1::ServiceEntry;

    use super::*;

    fn row(id: &str, node: u8, addr: &str) -> EndpointEntry {
        EndpointEntry {
            task_id: id.to_owned(),
            node_id: format!("n{node}"),
            addr: format!("{addr}/16"),
            vtep: format!("192.0.2.{node}"),
            ready: true,
            ..EndpointEntry::default()
        }
    }

    /// Builds an ingress network of three nodes. `tasks` holds the node number of each task.
    fn view(tasks: &[u8], ports: &[&str]) -> NetworkView {
        let mut view = NetworkView::default();
        let mut add = |row: EndpointEntry| {
            view.endpoints
                .insert(row.task_id.as_str().into(), Arc::new(row));
        };
        for node in 1..=3 {
            let mut own = row(&format!("n{node}"), node, &format!("10.255.0.{node}"));
            if node < 3 {
                let public = format!("198.51.100.{node}");
                own.addresses.insert("public".to_owned(), public);
            }
            add(own);
        }
        let ports = ports.iter().map(|address| PortConfig {
            published_port: 8080,
            target_port: 80,
            address: (*address).to_owned(),
            ..PortConfig::default()
        });
        let ports: Vec<_> = ports.collect();
        for (number, node) in tasks.iter().enumerate() {
            let mut task = row(&format!("t{number}"), *node, &format!("10.255.1.{number}"));
            task.service_id = "s".to_owned();
            task.ports.clone_from(&ports);
            add(task);
        }
        let service = ServiceEntry {
            service_id: "s".to_owned(),
            ports,
            ..ServiceEntry::default()
        };
        view.services.insert("s".into(), Arc::new(service));
        view
    }

    fn planned(view: &NetworkView, node: u8) -> Plan {
        plan(view, IpAddr::from([192, 0, 2, node])).unwrap()
    }

    fn backends(view: &NetworkView, node: u8) -> usize {
        planned(view, node).ports.values().next().unwrap().len()
    }

    #[test]
    fn every_node_balances_a_port_over_all_tasks() {
        for node in 1..=3 {
            assert_eq!(backends(&view(&[1, 2], &[""]), node), 2);
            assert_eq!(backends(&view(&[1, 2, 3], &[""]), node), 3);
            assert_eq!(backends(&view(&[], &[""]), node), 0);
        }
        assert_eq!(plan(&view(&[1], &[""]), IpAddr::from([192, 0, 2, 9])), None);
    }

    #[test]
    fn a_task_of_an_older_version_keeps_its_target_port() {
        let mut view = view(&[1, 2], &[""]);
        let old = view.endpoints.get_mut("t0").unwrap();
        Arc::make_mut(old).ports[0].target_port = 3000;
        let plan = planned(&view, 3);
        let backends: BTreeSet<_> = plan
            .ports
            .values()
            .flatten()
            .map(|(_, port)| *port)
            .collect();
        assert_eq!(backends, BTreeSet::from([80, 3000]));
        assert_eq!(targets(&view, "t0"), BTreeSet::from([(6, 3000)]));
    }

    #[test]
    fn a_port_is_published_on_its_configured_address() {
        let at = |address: &str, node: u8| {
            let plan = planned(&view(&[1], &[address]), node);
            let ports = plan.ports.keys();
            ports
                .map(|port| port.at.map(|at| at.to_string()))
                .collect::<Vec<_>>()
        };
        assert_eq!(at("", 1), [None]);
        assert_eq!(at("127.0.0.1", 3), [Some("127.0.0.1".to_owned())]);
        assert_eq!(
            at("node.labels.public", 2),
            [Some("198.51.100.2".to_owned())]
        );
        assert!(at("node.labels.public", 3).is_empty());
    }

    #[test]
    fn tcp_flows_outlive_the_withdrawal_of_a_task_but_not_its_removal() {
        let (task, tcp, udp) = (IpAddr::from([10, 255, 1, 0]), 6, 17);
        let mut table = view(&[1], &[""]);
        let serving = planned(&table, 1);
        Arc::make_mut(table.endpoints.get_mut("t0").unwrap()).draining = true;
        let (draining, removed) = (planned(&table, 1), planned(&view(&[], &[""]), 1));

        let first = StaleFlows::between(None, &serving);
        assert!(first.opened.contains(&8080) && !first.has_tasks());
        let withdrawn = StaleFlows::between(Some(&serving), &draining);
        assert!(withdrawn.contains(udp, task) && !withdrawn.contains(tcp, task));
        assert!(StaleFlows::between(Some(&draining), &removed).contains(tcp, task));
    }

    #[test]
    fn only_the_loss_of_a_target_port_strands_flows() {
        let (one, two) = (
            planned(&view(&[1], &[""]), 1),
            planned(&view(&[1, 2], &[""]), 1),
        );
        let unpublished = planned(&view(&[1], &[]), 1);
        let closes = |old, new| StaleFlows::between(old, new).has_closed_targets;
        assert!(!closes(Some(&one), &two));
        assert!(closes(Some(&one), &unpublished));
        // The port may have been removed while swarmd was stopped.
        assert!(closes(None, &one));
    }

    #[test]
    fn only_published_ports_of_a_task_can_be_reached() {
        let view = view(&[1], &[""]);
        assert_eq!(targets(&view, "t0"), BTreeSet::from([(6, 80)]));
        assert!(targets(&view, "n1").is_empty());
    }
}
