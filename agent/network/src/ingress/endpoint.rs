//! The node's endpoint on the ingress network: its interface, routes, reserved ports and rules.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd as _;

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::defaults::INGRESS_LINK as LINK;
use swarm_proto::recent::Recent;
use swarm_sys::owner::Owner;

use super::plan::{Plan, Port, StaleFlows};
use super::ports::Reservations;
use super::rules;
use crate::error::{NetworkError, failed_to};
use crate::host::family::Family;
use crate::host::firewall::{Chain, Rule};
use crate::host::nft::{Batch, INGRESS_TABLE};
use crate::host::reset::Survivor;
use crate::host::route::RoutingRule;
use crate::host::{Host, marks, netns};
use crate::naming::mac_of;
use crate::overlay::Overlay;
use crate::proxy::Proxy;
use crate::timing::RETURN_DELAYS;

/// Routing table for traffic to tasks. The main table is not used, because the ingress subnet may
/// overlap an external network.
const TABLE: u8 = 101;
/// The first rule priority after those of the kernel's `main` and `default` tables.
const LAST_RESORT: u32 = 32_768;
/// The memory for the clients whose connections were reset: enough for about 50,000.
const RESET_CLIENTS_BYTES: usize = 4 << 20;

/// This node's endpoint on the ingress network, and its published ports.
#[derive(Debug, Default)]
pub struct IngressEndpoint {
    network: Option<NetworkId>,
    plan: Option<Plan>,
    ports: Reservations,
    /// The index of the ingress interface.
    link: u32,
    /// The task addresses that have a neighbour entry on the ingress interface.
    known: BTreeSet<IpAddr>,
    mtu: u32,
    /// A snapshot of our nftables rules, to detect changes. `None` means they must be rewritten.
    written: Option<(Vec<Chain>, Vec<Rule>)>,
    /// The clients whose connections to lost tasks were reset, each with the number of its remaining
    /// prompts. The outage that cut off a task may also have kept the reset from its client.
    reset_clients: Recent<(Survivor, usize), RESET_CLIENTS_BYTES>,
}

impl IngressEndpoint {
    /// Returns the ingress network that the node is attached to.
    pub fn network(&self) -> Option<&NetworkId> {
        self.network.as_ref()
    }

    /// Connects the host to the ingress overlay network, and publishes the ports listed in `plan`.
    /// Returns the clients whose connections can no longer be served.
    pub fn attach(
        &mut self,
        host: &Host,
        proxy: &Proxy,
        overlay: &mut Overlay,
        network: &NetworkId,
        plan: Plan,
        path_mtu: Option<u32>,
    ) -> Result<Vec<Survivor>, NetworkError> {
        self.plug(host, overlay, &plan)
            .map_err(failed_to("attach this node to the ingress network"))?;
        self.network = Some(network.clone());
        let mtu = path_mtu.unwrap_or(u32::MAX).min(overlay.mtu());
        if self.plan.as_ref() != Some(&plan) || self.mtu != mtu {
            // Mark the rules as outdated until they are written.
            self.written = None;
        }
        let stale = StaleFlows::between(self.plan.as_ref(), &plan);
        (self.plan, self.mtu) = (Some(plan), mtu);
        self.take_ports(host, proxy)?;
        if self.written.is_none() {
            self.write(host)?;
        }
        let clients = self.delete_stale_flows(host, &stale)?;
        if !stale.lost.is_empty() {
            for &client in &clients {
                self.reset_clients.push((client, RETURN_DELAYS.len()), 0);
            }
        }
        Ok(clients)
    }

    /// Returns the clients of published ports whose connections were reset in an outage, for another
    /// prompt. That prompt counts only if `is_outage_over`.
    pub fn clients_to_prompt(&mut self, is_outage_over: bool) -> Vec<Survivor> {
        let mut clients = Vec::new();
        for &(client, prompts) in std::mem::take(&mut self.reset_clients).iter() {
            clients.push(client);
            let remaining = prompts - usize::from(is_outage_over);
            if remaining > 0 {
                self.reset_clients.push((client, remaining), 0);
            }
        }
        clients
    }

    /// Returns the clients that still wait on one of the deleted connections.
    fn delete_stale_flows(
        &self,
        host: &Host,
        stale: &StaleFlows,
    ) -> Result<Vec<Survivor>, NetworkError> {
        let delete = |plan| delete_stale_flows(host, plan, stale);
        let deleted = self.plan.as_ref().map_or(Ok(Vec::new()), delete);
        deleted.map_err(failed_to("delete the conntrack entries of published ports"))
    }

    fn plug(&mut self, host: &Host, overlay: &mut Overlay, plan: &Plan) -> io::Result<()> {
        let (netns, own) = (host.descriptor()?, plan.own.addr());
        let link = overlay.plug(&Owner::Node, (&host.route, netns.as_fd()), LINK, &[own])?;
        configure_interface(host, link.index, plan)?;
        self.sync_neighbours(host, link.index, &plan.tasks)
    }

    /// Clears the desired state, so that [`Self::repair`] does not restore rules during removal.
    /// Returns it.
    pub fn stop_repairing(&mut self) -> Option<Plan> {
        self.plan.take()
    }

    /// Deletes all flows of the `plan` that the node had before [`Self::remove`], and returns the
    /// clients that still wait.
    pub fn delete_all_flows(host: &Host, mut plan: Plan) -> Result<Vec<Survivor>, NetworkError> {
        plan.targets.clear();
        // The tasks may have ended, and closed their connections.
        plan.tasks.clear();
        delete_stale_flows(host, &plan, &StaleFlows::between(None, &plan))
            .map_err(failed_to("delete the conntrack entries of published ports"))
    }

    /// Removes the ingress interface, its routing rules and its nftables rules from the host.
    pub fn remove(host: &Host) -> Result<(), NetworkError> {
        for family in Family::BOTH {
            remove_rules(host, family)
                .map_err(failed_to("remove the nftables rules for published ports"))?;
        }
        let remove_routing = |family| {
            let mut rules = routing_rules(family).into_iter();
            rules.try_for_each(|rule| host.route.remove_routing_rule(rule))
        };
        // The kernel may have no IPv6.
        let _ = remove_routing(Family::V6);
        remove_routing(Family::V4)
            .and(host.route.remove_link(LINK))
            .map_err(failed_to("detach this node from the ingress network"))
    }

    /// Records that the interface left by a previous process belongs to `network`.
    pub fn adopt(&mut self, network: NetworkId) {
        self.network = Some(network);
    }

    /// Returns one message for each published port that is not open.
    pub fn problems(&self) -> Vec<String> {
        self.ports.problems.clone()
    }

    /// Binds the ports that must be published and releases the others. If that changes anything,
    /// marks the nftables rules for rewriting.
    fn take_ports(&mut self, host: &Host, proxy: &Proxy) -> Result<(), NetworkError> {
        if let Some(plan) = &self.plan
            && self.ports.sync(host, proxy, plan)?
        {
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
        let open = |port: &Port| self.ports.held.contains_key(port);
        let needs_ipv6 = plan.has_ipv6()
            || self
                .ports
                .held
                .keys()
                .any(|port| port.at.is_some_and(|at| at.is_ipv6()));
        let write = |family| {
            if family == Family::V4 || needs_ipv6 {
                host.nft.commit(rules::table(family, plan, self.mtu, open))
            } else {
                remove_rules(host, family)
            }
        };
        let written = Family::BOTH
            .into_iter()
            .try_for_each(write)
            .and_then(|()| read_rules(host));
        self.written =
            Some(written.map_err(failed_to("write the nftables rules for published ports"))?);
        Ok(())
    }

    /// Restores rules that other programs removed, and reserves ports that have become free.
    /// Returns true if rules were missing.
    pub fn repair(&mut self, host: &Host, proxy: &Proxy) -> Result<bool, NetworkError> {
        let Some(plan) = &self.plan else {
            return Ok(false);
        };
        let link = host.route.link(LINK);
        let configured = link.and_then(|link| match link {
            Some(link) => configure_interface(host, link.index, plan),
            // The interface is missing. `Ingress::repair_interface` recreates the veth pair.
            None => Ok(()),
        });
        configured.map_err(failed_to("repair the ingress interface and its routes"))?;
        self.take_ports(host, proxy)?;
        let found =
            read_rules(host).map_err(failed_to("read the nftables rules for published ports"))?;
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
    // Check whether the table exists first: that is much faster than committing a no-op batch.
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
        let own = plan.own_in(family);
        host.route.add_address(link, IpNet::from(own.addr()))?;
        host.route.set_route_in(TABLE, link, own.trunc())?;
        for rule in routing_rules(family) {
            host.route.add_routing_rule(rule)?;
        }
    }
    Ok(())
}

/// Returns the policy routing rules that select [`TABLE`].
fn routing_rules(family: Family) -> [RoutingRule<'static>; 2] {
    let marked = RoutingRule {
        family,
        priority: TABLE.into(),
        table: TABLE.into(),
        arrives_by: None,
        marked: Some(marks::INGRESS),
        protocol: None,
    };
    // Path MTU discovery needs the host's ICMP errors. The kernel routes them before nftables can
    // mark them, so a host without a default route would send none.
    let icmp_errors = RoutingRule {
        priority: LAST_RESORT,
        arrives_by: Some("lo"),
        marked: None,
        protocol: Some(family.icmp()),
        ..marked
    };
    [marked, icmp_errors]
}

/// Returns the clients that still wait on one of the deleted connections.
fn delete_stale_flows(host: &Host, plan: &Plan, stale: &StaleFlows) -> io::Result<Vec<Survivor>> {
    host.nft.delete_udp_flows(&stale.opened)?;
    let mut survivors = Vec::new();
    if stale.has_tasks() || stale.has_closed_targets {
        host.nft.delete_flows(|flow| {
            let task = flow.reply_source;
            let (is_gone, is_stranded) = (stale.gone.contains(&task), plan.strands(flow));
            // A task that has ended has closed its connections, and a reset could discard its last
            // response. One that only loses a port cannot complete a half-closed connection.
            let hangs = stale.lost.contains(&task)
                || ((is_gone || is_stranded) && flow.is_established())
                || (is_stranded && plan.tasks.contains(&task));
            survivors.extend(flow.client().filter(|_| hangs));
            is_stranded
                || stale.contains(flow.protocol, task)
                || (flow.is_unanswered() && stale.skipped.contains(&task))
        })?;
    }
    Ok(survivors)
}
