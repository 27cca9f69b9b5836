//! The node's side: its place on the ingress network, and the rules that lead from its ports to tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd as _, OwnedFd};

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::network::{INGRESS_IPV6, embed};

use super::{LINK, Plan, Port, is_ingress, plan};
use crate::network::host::Host;
use crate::network::host::family::{Family, octets};
use crate::network::host::firewall::{Chain, Rule};
use crate::network::host::netns;
use crate::network::host::nft::{
    Batch, Hook, INGRESS_TABLE, TYPE_PROTO_PORT, Value, address_and_port, address_protocol_and_port,
};
use crate::network::host::ports::{hold, program_at};
use crate::network::host::route::Policy;
use crate::network::inner::Inner;
use crate::network::overlay::{Overlay, mac_of};
use crate::network::{NetworkError, NetworkView, failed_to};
use crate::owner::Owner;

/// Ports at all addresses, and at one: with tasks behind them,
const PORTS: &str = "ports";
const PORTS_AT: &str = "ports-at";
/// and with none.
const CLOSED: &str = "closed";
const CLOSED_AT: &str = "closed-at";
/// Routing table of what goes to tasks. Not the host's own: the network's addresses may be somebody else's, further away.
const TABLE: u8 = 101;
/// Marks packets that go by that table. It lies in no other program's usual bits.
const TO_TASKS: Ipv4Addr = Ipv4Addr::new(1, 0, 87, 83);
/// Bytes.
const TCP_HEADER: u32 = 20;

/// What this node has on the ingress network.
#[derive(Debug, Default)]
pub(in crate::network) struct NodePlace {
    network: Option<NetworkId>,
    plan: Option<Plan>,
    /// Sockets that keep other programs from the ports; `None` for one that could not be had yet.
    held: BTreeMap<Port, Option<OwnedFd>>,
    /// Ports that another program has, and which.
    taken: BTreeMap<Port, String>,
    /// Its link, and the tasks that it knows behind it.
    link: u32,
    known: BTreeSet<IpAddr>,
    mtu: u32,
    /// Our rules as the kernel shows them.
    written: Option<(Vec<Chain>, Vec<Rule>)>,
}

impl NodePlace {
    /// The network that it is on.
    pub fn network(&self) -> Option<&NetworkId> {
        self.network.as_ref()
    }

    /// Takes link and rules from the host.
    pub fn remove(host: &Host) -> Result<(), NetworkError> {
        for family in Family::BOTH {
            remove_rules(host, family).map_err(failed_to("remove the rules of published ports"))?;
        }
        for policy in policies(Family::V6) {
            // The kernel may have no IPv6.
            let _ = host.route.remove_policy(policy);
        }
        let policies = policies(Family::V4).into_iter();
        let removed = policies.map(|policy| host.route.remove_policy(policy));
        removed
            .chain([host.route.remove_link(LINK)])
            .collect::<io::Result<()>>()
            .map_err(failed_to("take this node off the ingress network"))
    }

    /// What an earlier process has left is this network's.
    pub fn adopt(&mut self, network: NetworkId) {
        self.network = Some(network);
    }

    /// Ports that are not open here because another program has them: a sentence each.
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
                "port {}/{protocol} of service {} is not open on this node: {program} has it",
                port.number,
                of(port)
            )
        };
        self.taken.iter().map(sentence).collect()
    }

    /// Takes the ports of the plan, and lets go of the others. The rules are to be written anew if that changes any.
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
            match hold(host, port.protocol, port.number, port.at) {
                Ok((holder, _)) => drop(self.held.insert(port, holder)),
                Err(error) if error.raw_os_error() == Some(libc::EADDRINUSE) => {
                    self.held.remove(&port);
                    let program = host.run(|| program_at(port.protocol, port.number));
                    let program = program.ok().flatten();
                    let program = program.unwrap_or_else(|| "another program".to_owned());
                    self.taken.insert(port, program);
                }
                // Not an address of this node, now.
                Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => {
                    self.held.remove(&port);
                }
                Err(error) => return Err(failed_to("take a published port")(error)),
            }
        }
        if !before.iter().eq(self.held.keys()) {
            self.written = None;
        }
        Ok(())
    }

    /// Says which Ethernet address each task has. If the node had to ask, any container with raw sockets on the network could
    /// answer for another.
    fn know_tasks(&mut self, host: &Host, link: u32, tasks: &BTreeSet<IpAddr>) -> io::Result<()> {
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
            .and_then(|()| look(host));
        self.written = Some(written.map_err(failed_to("write the rules of published ports"))?);
        Ok(())
    }

    /// Puts back rules that others have removed, and takes ports that have become free. True if anything was missing.
    pub fn mend(&mut self, host: &Host) -> Result<bool, NetworkError> {
        let Some(plan) = &self.plan else {
            return Ok(false);
        };
        let link = host.route.link(LINK);
        let led = link.and_then(|link| match link {
            Some(link) => lead_to_tasks(host, link.index, plan),
            // Made anew with the overlay's end.
            None => Ok(()),
        });
        led.map_err(failed_to("mend the way to published tasks"))?;
        self.take_ports(host)?;
        let found = look(host).map_err(failed_to("read the rules of published ports"))?;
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
    // Asking is much quicker than a change that changes nothing.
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

fn look(host: &Host) -> io::Result<(Vec<Chain>, Vec<Rule>)> {
    let mut chains = host.nft.chains()?;
    chains.retain(|chain| chain.table == INGRESS_TABLE);
    let mut rules = host.nft.rules(Family::V4.number(), INGRESS_TABLE)?;
    rules.extend(host.nft.rules(Family::V6.number(), INGRESS_TABLE)?);
    Ok((chains, rules))
}

impl Inner {
    /// Makes the node's place on the ingress network, and its ports, what the newest table says; gone with the table.
    pub(in crate::network) fn sync_ingress(&self, network: &NetworkId) -> Result<(), NetworkError> {
        let _turn = self.placing.lock();
        match self.view(network) {
            Some(view) => self.sync_place(&view),
            None => self.leave_place(network),
        }
    }

    fn sync_place(&self, view: &NetworkView) -> Result<(), NetworkError> {
        let Some(underlay) = *self.underlay.lock() else {
            return Ok(());
        };
        let network = NetworkId::from(&view.network.id);
        let Some(plan) = plan(view, underlay.of(&view.network).addr) else {
            return self.leave_place(&network);
        };
        let earlier = self.place.lock().network().cloned();
        if let Some(earlier) = earlier.filter(|earlier| *earlier != network) {
            self.leave_place(&earlier)?;
        }
        self.with_overlay(&network, |overlay| self.place_node(overlay, &network, plan))
    }

    fn place_node(
        &self,
        overlay: &mut Overlay,
        network: &NetworkId,
        plan: Plan,
    ) -> Result<(), NetworkError> {
        let host = self.host.lock();
        // With it come forwarding, and the rules that keep it from everybody else.
        let pools = &self.gateway_pools();
        let mtu = self.gateway_mtu();
        self.gateway.lock().ensure_bridge(&host, pools, mtu)?;
        if plan.has_ipv6() && !self.ipv6.lock().is_on() {
            self.sync_ipv6(&host, &self.gateway.lock())?;
        }
        let mut place = self.place.lock();
        let mut link = || -> io::Result<()> {
            let netns = host.descriptor()?;
            let own = plan.own.addr();
            let link = overlay.plug(&Owner::Node, (&host.route, netns.as_fd()), LINK, &[own])?;
            lead_to_tasks(&host, link.index, &plan)?;
            place.know_tasks(&host, link.index, &plan.tasks)
        };
        link().map_err(failed_to("give this node its place on the ingress network"))?;
        place.network = Some(network.clone());
        let mtu = self
            .path_mtu(network)
            .unwrap_or(u32::MAX)
            .min(overlay.mtu());
        let old_mtu = std::mem::replace(&mut place.mtu, mtu);
        let old = place.plan.replace(plan);
        if old != place.plan || old_mtu != mtu {
            // Until the kernel has them.
            place.written = None;
        }
        place.take_ports(&host)?;
        if place.written.is_none() {
            place.write(&host)?;
        }
        forget_flows(&host, old.as_ref(), place.plan.as_ref())
    }

    /// Gives the node its place if that was not possible before, or if another program has removed it. True if it was
    /// removed.
    pub(in crate::network) fn mend_place(&self) -> Result<bool, NetworkError> {
        let views = self.views.lock().values().cloned().collect::<Vec<_>>();
        let Some(view) = views.into_iter().find(|view| is_ingress(view)) else {
            return Ok(false);
        };
        let had = self.place.lock().network().is_some();
        let link = self.host.lock().route.link(LINK);
        let there = link.map_err(failed_to("look for the link to published tasks"))?;
        if had && there.is_some() {
            return Ok(false);
        }
        self.sync_ingress(&NetworkId::from(&view.network.id))
            .map(|()| had)
    }

    /// Takes the node off the ingress network. Already gone is success.
    pub(in crate::network) fn leave_place(&self, network: &NetworkId) -> Result<(), NetworkError> {
        if self.place.lock().network() != Some(network) {
            return Ok(());
        }
        // Or the keeper would put it back.
        self.place.lock().plan = None;
        NodePlace::remove(&self.host.lock())?;
        self.detach_network(&Owner::Node, network)?;
        *self.place.lock() = NodePlace::default();
        Ok(())
    }
}

/// Addresses, settings and routes of the node's link. What is there already stays, and nobody is told of a change.
fn lead_to_tasks(host: &Host, link: u32, plan: &Plan) -> io::Result<()> {
    host.run(|| {
        if plan.has_ipv6() {
            netns::allow_ipv6(LINK)?;
        }
        let settings = [
            ("ipv4", "forwarding", "1"),
            // A published port also answers at 127.0.0.1.
            ("ipv4", "route_localnet", "1"),
            // Who checks where answers come from must look where they belong.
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
        policies(family)
            .into_iter()
            .try_for_each(|policy| host.route.add_policy(policy))?;
    }
    Ok(())
}

/// The node's address of that family.
fn own(plan: &Plan, family: Family) -> IpNet {
    match family {
        Family::V4 => plan.own,
        Family::V6 => embed(INGRESS_IPV6, plan.own.addr()),
    }
}

/// Packets for tasks go by a table of their own; answers, which have come in by the link, by the host's, whomever they
/// are for.
fn policies(family: Family) -> [Policy<'static>; 2] {
    let all = Policy {
        family,
        priority: u32::from(TABLE) - 1,
        table: libc::RT_TABLE_MAIN,
        arrives_by: Some(LINK),
        marked: None,
    };
    let marked = Policy {
        family,
        priority: TABLE.into(),
        table: TABLE,
        arrives_by: None,
        marked: Some(IpAddr::V4(TO_TASKS).into()),
    };
    [all, marked]
}

/// Datagrams go on to a task for as long as they come; connections to one that is gone would hang.
fn forget_flows(host: &Host, old: Option<&Plan>, new: Option<&Plan>) -> Result<(), NetworkError> {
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
        .forget_datagrams(&opened)
        .map_err(failed_to("forget the flows of published ports"))?;
    let Some(old) = old else { return Ok(()) };
    let serving = |plan: &Plan| -> BTreeSet<IpAddr> {
        let backends = plan.ports.values().flatten();
        backends.map(|(place, _)| *place).collect()
    };
    let (before, after) = (serving(old), serving(new));
    let withdrawn: BTreeSet<&IpAddr> = before.difference(&after).collect();
    let gone: BTreeSet<&IpAddr> = old.tasks.difference(&new.tasks).collect();
    if withdrawn.is_empty() && gone.is_empty() {
        return Ok(());
    }
    host.nft
        .forget_connections(|protocol, _, answers| {
            gone.contains(&answers)
                || (i32::from(protocol) != libc::IPPROTO_TCP && withdrawn.contains(&answers))
        })
        .map_err(failed_to("forget the flows of published ports"))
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

/// All rules of published ports, in place of what is there.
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
        // Where no task has IPv6, the port's IPv6 side is not ours.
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
        let places: Vec<Vec<u8>> = backends
            .iter()
            .map(|(place, target)| [&octets(*place)[..], &target.to_be_bytes(), &[0, 0]].concat())
            .collect();
        let (map, id) = batch.add_numbered_map(address_and_port(family), &places);
        batch.add_rule(&chain, |rule| {
            rule.next_number(backends.len() as u32)
                .look_up((&map, Some(id)))
                .mark(TO_TASKS.into())
                .translate(true);
        });
        batch.add_elements(ports, &[(key(port), Value::Jump(chain))]);
    }
    for (chain, number) in [("publish", ARRIVAL), ("publish-local", OUTPUT)] {
        batch.add_chain(chain, hook("nat", number, -100));
        batch.spare_ipv6_loopback(chain);
        batch.add_rule(chain, |rule| {
            rule.is_local(true)
                .load_address_protocol_and_port()
                .jump_by(PORTS_AT);
        });
        batch.add_rule(chain, |rule| {
            rule.is_local(true).load_protocol_and_port().jump_by(PORTS);
        });
    }
    // What follows the first packet. Whoever asks for a task's address itself is not led there.
    for (chain, kind, number) in [
        ("go-on", "filter", ARRIVAL),
        ("go-on-local", "route", OUTPUT),
    ] {
        batch.add_chain(chain, hook(kind, number, -150));
        batch.add_rule(chain, |rule| {
            rule.is_from_opener(true)
                .is_translated()
                .is_answered_from(own(plan, family).trunc())
                .mark(TO_TASKS.into());
        });
    }
    // Tasks answer over the ingress network, and begin nothing.
    batch.add_chain("answers", hook("filter", ARRIVAL, -150));
    batch.add_rule("answers", |rule| {
        rule.arrives_by(LINK, true).is_new().drop();
    });
    batch.add_rule("answers", |rule| {
        rule.arrives_by(LINK, true).is_invalid().drop();
    });
    batch.add_rule("answers", |rule| {
        rule.arrives_by(LINK, true).mark(TO_TASKS.into());
    });
    // Its packets are smaller than those of other links.
    let segment =
        u16::try_from(mtu.saturating_sub(family.header() + TCP_HEADER)).unwrap_or(u16::MAX);
    batch.add_rule("answers", |rule| {
        rule.arrives_by(LINK, true).is_syn().limit_segments(segment);
    });
    batch.add_chain("fit", hook("filter", DEPARTURE, -150));
    batch.add_rule("fit", |rule| {
        rule.leaves_by(LINK, true).is_syn().limit_segments(segment);
    });
    // A task cannot answer to 127.0.0.1.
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
