//! The node's side of ingress: its interface on the ingress network, and the DNAT rules from
//! published ports to tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd as _, OwnedFd};

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::network::{INGRESS_IPV6, embed};
use swarm_sys::owner::Owner;

use super::{LINK, Plan, Port, is_ingress, plan};
use crate::host::family::{Family, octets};
use crate::host::firewall::{Chain, Rule};
use crate::host::nft::{
    Batch, Hook, INGRESS_TABLE, TYPE_PROTO_PORT, Value, address_and_port, address_protocol_and_port,
};
use crate::host::ports::{program_at, reserve};
use crate::host::route::RoutingRule;
use crate::host::{Host, netns};
use crate::inner::Inner;
use crate::overlay::{Overlay, mac_of};
use crate::{NetworkError, NetworkView, failed_to};

/// Verdict maps of the ports that have backends: on all host addresses, and on a specific one.
const PORTS: &str = "ports";
const PORTS_AT: &str = "ports-at";
/// Sets of the ports that have no backend: on all host addresses, and on a specific one.
const CLOSED: &str = "closed";
const CLOSED_AT: &str = "closed-at";
/// Routing table for traffic to tasks. The main table is not used, because the ingress subnet may
/// overlap an external network.
const TABLE: u8 = 101;
/// The packet mark that selects [`TABLE`]. It avoids the bits that other programs commonly use.
const INGRESS_MARK: Ipv4Addr = Ipv4Addr::new(1, 0, 87, 83);
/// Length of a TCP header without options, in bytes.
const TCP_HEADER: u32 = 20;

/// This node's endpoint on the ingress network, and its published ports.
#[derive(Debug, Default)]
pub(crate) struct IngressEndpoint {
    network: Option<NetworkId>,
    plan: Option<Plan>,
    /// Sockets that reserve the ports; `None` for a port that could not be bound yet.
    held: BTreeMap<Port, Option<OwnedFd>>,
    /// Ports that another process uses, with that process's name.
    taken: BTreeMap<Port, String>,
    /// The index of the ingress interface.
    link: u32,
    known: BTreeSet<IpAddr>,
    mtu: u32,
    /// A snapshot of our nftables rules, to detect changes. `None` means they must be rewritten.
    written: Option<(Vec<Chain>, Vec<Rule>)>,
}

impl IngressEndpoint {
    /// Returns the ingress network that the node is attached to.
    pub fn network(&self) -> Option<&NetworkId> {
        self.network.as_ref()
    }

    /// Removes the ingress interface, its routing rules and its nftables rules from the host.
    pub fn remove(host: &Host) -> Result<(), NetworkError> {
        for family in Family::BOTH {
            remove_rules(host, family).map_err(failed_to("remove the rules of published ports"))?;
        }
        for policy in routing_rules(Family::V6) {
            // The kernel may have no IPv6.
            let _ = host.route.remove_routing_rule(policy);
        }
        let routing_rules = routing_rules(Family::V4).into_iter();
        let removed = routing_rules.map(|policy| host.route.remove_routing_rule(policy));
        removed
            .chain([host.route.remove_link(LINK)])
            .collect::<io::Result<()>>()
            .map_err(failed_to("detach this node from the ingress network"))
    }

    /// Records that the interface left by a previous process belongs to `network`.
    pub fn adopt(&mut self, network: NetworkId) {
        self.network = Some(network);
    }

    /// Returns one message for each published port that another process uses.
    pub fn problems(&self) -> Vec<String> {
        let names = self.plan.as_ref().map(|plan| &plan.names);
        let of = |port: &Port| {
            names
                .and_then(|names| names.get(port))
                .map_or("", |name| name)
        };
        let sentence = |(port, program): (&Port, &String)| {
            let protocol = match i32::from(port.protocol) {
                libc::IPPROTO_UDP => "udp",
                _ => "tcp",
            };
            format!(
                "port {}/{protocol} of service {} is not open on this node: in use by {program}",
                port.number,
                of(port)
            )
        };
        self.taken.iter().map(sentence).collect()
    }

    /// Reserves the plan's ports and releases the others. Any change marks the rules as outdated.
    fn take_ports(&mut self, host: &Host) -> Result<(), NetworkError> {
        let wanted = self.plan.as_ref().map(|plan| plan.ports.keys().copied());
        let wanted: BTreeSet<Port> = wanted.into_iter().flatten().collect();
        let before: BTreeSet<Port> = self.held.keys().copied().collect();
        self.held.retain(|port, _| wanted.contains(port));
        self.taken.clear();
        for port in wanted {
            if let Some(Some(_)) = self.held.get(&port) {
                continue;
            }
            match reserve(host, port.protocol, port.number, port.at) {
                Ok((holder, _)) => drop(self.held.insert(port, holder)),
                Err(error) if error.raw_os_error() == Some(libc::EADDRINUSE) => {
                    self.held.remove(&port);
                    let program = host.run(|| program_at(port.protocol, port.number));
                    let program = program.ok().flatten();
                    let program = program.unwrap_or_else(|| "another program".to_owned());
                    self.taken.insert(port, program);
                }
                // This node does not currently have the address.
                Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => {
                    self.held.remove(&port);
                }
                Err(error) => return Err(failed_to("bind a published port")(error)),
            }
        }
        if !before.iter().eq(self.held.keys()) {
            self.written = None;
        }
        Ok(())
    }

    /// Installs a permanent neighbour entry for each task. With ARP, any container on the network
    /// that has raw sockets could impersonate another.
    fn sync_neighbours(
        &mut self,
        host: &Host,
        link: u32,
        tasks: &BTreeSet<IpAddr>,
    ) -> io::Result<()> {
        if self.link != link {
            self.link = link;
            self.known.clear();
        }
        for task in tasks.difference(&self.known.clone()) {
            let first = match task {
                IpAddr::V6(embedded) => Ipv4Addr::from_bits(embedded.to_bits() as u32).into(),
                IpAddr::V4(_) => *task,
            };
            host.route.set_neighbour(link, *task, mac_of(first))?;
            self.known.insert(*task);
        }
        for task in self.known.clone().difference(tasks) {
            host.route.remove_neighbour(link, *task)?;
            self.known.remove(task);
        }
        Ok(())
    }

    fn write(&mut self, host: &Host) -> Result<(), NetworkError> {
        let Some(plan) = &self.plan else {
            return Ok(());
        };
        let open = |port: &Port| self.held.contains_key(port);
        let needs_ipv6 = plan.has_ipv6()
            || self
                .held
                .keys()
                .any(|port| port.at.is_some_and(|at| at.is_ipv6()));
        let write = |family| match family == Family::V4 || needs_ipv6 {
            true => host.nft.commit(rules(family, plan, self.mtu, open)),
            false => remove_rules(host, family),
        };
        let written = Family::BOTH
            .into_iter()
            .try_for_each(write)
            .and_then(|()| read_rules(host));
        self.written = Some(written.map_err(failed_to("write the rules of published ports"))?);
        Ok(())
    }

    /// Restores rules that other programs removed, and reserves ports that have become free.
    /// Returns true if rules were missing.
    pub fn repair(&mut self, host: &Host) -> Result<bool, NetworkError> {
        let Some(plan) = &self.plan else {
            return Ok(false);
        };
        let link = host.route.link(LINK);
        let configured = link.and_then(|link| match link {
            Some(link) => configure_interface(host, link.index, plan),
            // `repair_ingress` recreates the whole veth pair.
            None => Ok(()),
        });
        configured.map_err(failed_to("repair the ingress interface and its routes"))?;
        self.take_ports(host)?;
        let found = read_rules(host).map_err(failed_to("read the rules of published ports"))?;
        let missing = self
            .written
            .as_ref()
            .is_some_and(|written| *written != found);
        if missing || self.written.is_none() {
            self.write(host)?;
        }
        Ok(missing)
    }
}

fn remove_rules(host: &Host, family: Family) -> io::Result<()> {
    // Listing the chains is much faster than committing a no-op batch.
    if !host
        .nft
        .chains()?
        .iter()
        .any(|chain| chain.table == INGRESS_TABLE && chain.family == family.number())
    {
        return Ok(());
    }
    let mut batch = Batch::of(family, INGRESS_TABLE);
    batch.remove_table();
    host.nft.commit(batch)
}

fn read_rules(host: &Host) -> io::Result<(Vec<Chain>, Vec<Rule>)> {
    let mut chains = host.nft.chains()?;
    chains.retain(|chain| chain.table == INGRESS_TABLE);
    let mut rules = host.nft.rules(Family::V4.number(), INGRESS_TABLE)?;
    rules.extend(host.nft.rules(Family::V6.number(), INGRESS_TABLE)?);
    Ok((chains, rules))
}

impl Inner {
    /// Syncs the node's ingress endpoint and published ports with the network's endpoint table.
    /// Removes the endpoint and the ports if the network is no longer known.
    pub(crate) fn sync_ingress(&self, network: &NetworkId) -> Result<(), NetworkError> {
        let _guard = self.ingress_lock.lock();
        match self.view(network) {
            Some(view) => self.sync_ingress_endpoint(&view),
            None => self.leave_ingress(network),
        }
    }

    fn sync_ingress_endpoint(&self, view: &NetworkView) -> Result<(), NetworkError> {
        let Some(underlay) = *self.underlay.lock() else {
            return Ok(());
        };
        let network = NetworkId::from(&view.network.id);
        let Some(plan) = plan(view, underlay.of(&view.network).addr) else {
            return self.leave_ingress(&network);
        };
        let earlier = self.ingress.lock().network().cloned();
        if let Some(earlier) = earlier.filter(|earlier| *earlier != network) {
            self.leave_ingress(&earlier)?;
        }
        self.with_overlay(&network, |overlay| {
            self.attach_node(overlay, &network, plan)
        })
    }

    fn attach_node(
        &self,
        overlay: &mut Overlay,
        network: &NetworkId,
        plan: Plan,
    ) -> Result<(), NetworkError> {
        let host = self.host.lock();
        // Ingress needs the gateway bridge: creating it enables forwarding, for containers only.
        let pools = &self.gateway_pools();
        let mtu = self.gateway_mtu();
        self.gateway.lock().ensure_bridge(&host, pools, mtu)?;
        if plan.has_ipv6() && !self.ipv6.lock().is_on() {
            self.sync_ipv6(&host, &self.gateway.lock())?;
        }
        let mut endpoint = self.ingress.lock();
        let mut link = || -> io::Result<()> {
            let netns = host.descriptor()?;
            let own = plan.own.addr();
            let link = overlay.plug(&Owner::Node, (&host.route, netns.as_fd()), LINK, &[own])?;
            configure_interface(&host, link.index, &plan)?;
            endpoint.sync_neighbours(&host, link.index, &plan.tasks)
        };
        link().map_err(failed_to("attach this node to the ingress network"))?;
        endpoint.network = Some(network.clone());
        let mtu = self
            .path_mtu(network)
            .unwrap_or(u32::MAX)
            .min(overlay.mtu());
        let old_mtu = std::mem::replace(&mut endpoint.mtu, mtu);
        let old = endpoint.plan.replace(plan);
        if old != endpoint.plan || old_mtu != mtu {
            // Mark the rules as outdated until they are written.
            endpoint.written = None;
        }
        endpoint.take_ports(&host)?;
        if endpoint.written.is_none() {
            endpoint.write(&host)?;
        }
        delete_stale_flows(&host, old.as_ref(), endpoint.plan.as_ref())
    }

    /// Attaches the node to the ingress network if an earlier attempt failed or another program
    /// removed the interface. Returns true in the latter case.
    pub(crate) fn repair_ingress(&self) -> Result<bool, NetworkError> {
        let views = self.views.lock().values().cloned().collect::<Vec<_>>();
        let Some(view) = views.into_iter().find(|view| is_ingress(view)) else {
            return Ok(false);
        };
        let had = self.ingress.lock().network().is_some();
        let link = self.host.lock().route.link(LINK);
        let there = link.map_err(failed_to("look up the ingress interface"))?;
        if had && there.is_some() {
            return Ok(false);
        }
        self.sync_ingress(&NetworkId::from(&view.network.id))
            .map(|()| had)
    }

    /// Detaches the node from the ingress network. Succeeds if it is not attached.
    pub(crate) fn leave_ingress(&self, network: &NetworkId) -> Result<(), NetworkError> {
        if self.ingress.lock().network() != Some(network) {
            return Ok(());
        }
        // Clear the plan first, or the repair loop would restore the rules.
        self.ingress.lock().plan = None;
        IngressEndpoint::remove(&self.host.lock())?;
        self.detach_network(&Owner::Node, network)?;
        *self.ingress.lock() = IngressEndpoint::default();
        Ok(())
    }
}

/// Sets the addresses, sysctls and routes of the node's ingress interface. Values that are already
/// correct are not rewritten, because each write would trigger a netlink notification.
fn configure_interface(host: &Host, link: u32, plan: &Plan) -> io::Result<()> {
    host.run(|| {
        if plan.has_ipv6() {
            netns::allow_ipv6(LINK)?;
        }
        let settings = [
            ("ipv4", "forwarding", "1"),
            // Makes published ports reachable at 127.0.0.1.
            ("ipv4", "route_localnet", "1"),
            // The reverse path filter must use the packet mark to find the ingress routing table.
            ("ipv4", "src_valid_mark", "1"),
            (
                "ipv6",
                "disable_ipv6",
                if plan.has_ipv6() { "0" } else { "1" },
            ),
        ]
        .map(|(family, name, value)| (format!("{family}/conf/{LINK}/{name}"), value));
        for (setting, value) in settings {
            if netns::read_sysctl(&setting).is_ok_and(|now| now != value) {
                netns::sysctl(&setting, value)?;
            }
        }
        Ok(())
    })?;
    host.route.set_up(link)?;
    for family in Family::BOTH
        .into_iter()
        .filter(|family| *family == Family::V4 || plan.has_ipv6())
    {
        let own = own(plan, family);
        host.route.add_address(link, IpNet::from(own.addr()))?;
        host.route.set_route_in(TABLE, link, own.trunc())?;
        routing_rules(family)
            .into_iter()
            .try_for_each(|policy| host.route.add_routing_rule(policy))?;
    }
    Ok(())
}

/// Returns the node's ingress address in `family`.
fn own(plan: &Plan, family: Family) -> IpNet {
    match family {
        Family::V4 => plan.own,
        Family::V6 => embed(INGRESS_IPV6, plan.own.addr()),
    }
}

/// Returns the policy routing rules: marked packets for tasks use [`TABLE`], and responses from the
/// ingress interface always use the main table.
fn routing_rules(family: Family) -> [RoutingRule<'static>; 2] {
    let all = RoutingRule {
        family,
        priority: u32::from(TABLE) - 1,
        table: libc::RT_TABLE_MAIN,
        arrives_by: Some(LINK),
        marked: None,
    };
    let marked = RoutingRule {
        family,
        priority: TABLE.into(),
        table: TABLE,
        arrives_by: None,
        marked: Some(IpAddr::V4(INGRESS_MARK).into()),
    };
    [all, marked]
}

/// Deletes stale conntrack entries. Otherwise a UDP flow would stick to a withdrawn task, and
/// connections to a removed task would hang.
fn delete_stale_flows(
    host: &Host,
    old: Option<&Plan>,
    new: Option<&Plan>,
) -> Result<(), NetworkError> {
    let Some(new) = new else { return Ok(()) };
    let served = |plan: &Plan| -> BTreeSet<u16> {
        let ports = plan
            .ports
            .iter()
            .filter(|(_, backends)| !backends.is_empty());
        ports.map(|(port, _)| port.number).collect()
    };
    let before = old.map(served).unwrap_or_default();
    let opened = served(new).difference(&before).copied().collect();
    host.nft
        .delete_udp_flows(&opened)
        .map_err(failed_to("delete the conntrack entries of published ports"))?;
    let Some(old) = old else { return Ok(()) };
    let serving = |plan: &Plan| -> BTreeSet<IpAddr> {
        let backends = plan.ports.values().flatten();
        backends.map(|(addr, _)| *addr).collect()
    };
    let (before, after) = (serving(old), serving(new));
    let withdrawn: BTreeSet<&IpAddr> = before.difference(&after).collect();
    let gone: BTreeSet<&IpAddr> = old.tasks.difference(&new.tasks).collect();
    if withdrawn.is_empty() && gone.is_empty() {
        return Ok(());
    }
    host.nft
        .delete_connections(|protocol, _, reply_source| {
            gone.contains(&reply_source)
                || (i32::from(protocol) != libc::IPPROTO_TCP && withdrawn.contains(&reply_source))
        })
        .map_err(failed_to("delete the conntrack entries of published ports"))
}

fn key(port: &Port) -> Vec<u8> {
    let address = port.at.map_or_else(Vec::new, octets);
    let number = port.number.to_be_bytes();
    [&address[..], &[port.protocol, 0, 0, 0], &number, &[0, 0]].concat()
}

fn chain_of(port: &Port) -> String {
    let at = port.at.map_or_else(String::new, |at| format!("-{at}"));
    format!("port-{}-{}{at}", port.protocol, port.number)
}

/// Returns a batch that replaces the node's ingress table.
fn rules(family: Family, plan: &Plan, mtu: u32, open: impl Fn(&Port) -> bool) -> Batch {
    const ARRIVAL: u32 = 0;
    const INPUT: u32 = 1;
    const OUTPUT: u32 = 3;
    const DEPARTURE: u32 = 4;
    let hook = |kind, hook, priority| {
        Some(Hook {
            kind,
            hook,
            priority,
        })
    };
    let mut batch = Batch::of(family, INGRESS_TABLE);
    batch.replace_table();
    batch.add_verdict_map(PORTS, (TYPE_PROTO_PORT, 8));
    batch.add_verdict_map(PORTS_AT, address_protocol_and_port(family));
    batch.add_set(CLOSED, (TYPE_PROTO_PORT, 8), None);
    batch.add_set(CLOSED_AT, address_protocol_and_port(family), None);
    for (port, backends) in plan.ports.iter().filter(|(port, _)| open(port)) {
        let backends: Vec<_> = backends
            .iter()
            .filter(|(addr, _)| Family::of(*addr) == family)
            .collect();
        // Do not publish the port over IPv6 if no task has an IPv6 address.
        if !port
            .at
            .map_or(family == Family::V4 || !backends.is_empty(), |at| {
                Family::of(at) == family
            })
        {
            continue;
        }
        let (ports, closed) = match port.at {
            Some(_) => (PORTS_AT, CLOSED_AT),
            None => (PORTS, CLOSED),
        };
        if backends.is_empty() {
            batch.add_elements(closed, &[(key(port), Value::None)]);
            continue;
        }
        let chain = chain_of(port);
        batch.add_chain(&chain, None);
        let targets: Vec<Vec<u8>> = backends
            .iter()
            .map(|(addr, target)| [&octets(*addr)[..], &target.to_be_bytes(), &[0, 0]].concat())
            .collect();
        let (map, id) = batch.add_numbered_map(address_and_port(family), &targets);
        batch.add_rule(&chain, |rule| {
            rule.round_robin(backends.len() as u32)
                .look_up((&map, Some(id)))
                .mark(INGRESS_MARK.into())
                .dnat(true);
        });
        batch.add_elements(ports, &[(key(port), Value::Jump(chain))]);
    }
    for (chain, number) in [("publish", ARRIVAL), ("publish-local", OUTPUT)] {
        batch.add_chain(chain, hook("nat", number, -100));
        batch.exempt_ipv6_loopback(chain);
        batch.add_rule(chain, |rule| {
            rule.is_local(true)
                .load_address_protocol_and_port()
                .jump_by(PORTS_AT);
        });
        batch.add_rule(chain, |rule| {
            rule.is_local(true).load_protocol_and_port().jump_by(PORTS);
        });
    }
    // Mark the remaining packets of each DNATed connection, so that they use the ingress routing
    // table. Packets addressed directly to a task get no mark, so they cannot reach it.
    for (chain, kind, number) in [
        ("go-on", "filter", ARRIVAL),
        ("go-on-local", "route", OUTPUT),
    ] {
        batch.add_chain(chain, hook(kind, number, -150));
        batch.add_rule(chain, |rule| {
            rule.is_original_direction(true)
                .is_dnat()
                .reply_source_in(own(plan, family).trunc())
                .mark(INGRESS_MARK.into());
        });
    }
    // Tasks may send responses over the ingress network, but must not start new connections.
    batch.add_chain("answers", hook("filter", ARRIVAL, -150));
    batch.add_rule("answers", |rule| {
        rule.arrives_by(LINK, true).is_new().drop();
    });
    batch.add_rule("answers", |rule| {
        rule.arrives_by(LINK, true).is_invalid().drop();
    });
    batch.add_rule("answers", |rule| {
        rule.arrives_by(LINK, true).mark(INGRESS_MARK.into());
    });
    // Clamp the MSS, because the ingress MTU is smaller than that of other interfaces.
    let segment =
        u16::try_from(mtu.saturating_sub(family.header() + TCP_HEADER)).unwrap_or(u16::MAX);
    batch.add_rule("answers", |rule| {
        rule.arrives_by(LINK, true).is_syn().clamp_mss(segment);
    });
    batch.add_chain("fit", hook("filter", DEPARTURE, -150));
    batch.add_rule("fit", |rule| {
        rule.leaves_by(LINK, true).is_syn().clamp_mss(segment);
    });
    // Masquerade loopback clients, because a task cannot respond to 127.0.0.1.
    batch.add_chain("leave", hook("nat", DEPARTURE, 100));
    batch.add_rule("leave", |rule| {
        rule.source_in(family.loopback())
            .leaves_by(LINK, true)
            .masquerade();
    });
    batch.add_chain("refuse", hook("filter", INPUT, 0));
    let tcp = libc::IPPROTO_TCP as u8;
    for (one_address, set) in [(false, CLOSED), (true, CLOSED_AT)] {
        for reset in [true, false] {
            batch.add_rule("refuse", |rule| {
                match one_address {
                    true => rule.load_address_protocol_and_port(),
                    false => rule.load_protocol_and_port(),
                };
                rule.is_in(set);
                match reset {
                    true => rule.protocol(tcp).reset(),
                    false => rule.reject(),
                };
            });
        }
    }
    batch
}
