//! Builds the node's nftables rules for ingress: DNAT from published ports to tasks.

use ipnet::IpNet;
use swarm_proto::defaults::INGRESS_LINK as LINK;

use super::plan::{Plan, Port};
use crate::host::family::{Family, octets};
use crate::host::marks;
use crate::host::nft::{
    Batch, Hook, INGRESS_TABLE, TYPE_PROTO_PORT, Value, address_and_port,
    address_protocol_and_port, local_tests,
};
use crate::proxy::{exempt_relay_subnet, ipv4_side};

/// Verdict maps of the ports that have backends: on all host addresses, and on a specific one.
const PORTS: &str = "ports";
const PORTS_AT: &str = "ports-at";
/// Sets of the ports that have no backend: on all host addresses, and on a specific one.
const CLOSED: &str = "closed";
const CLOSED_AT: &str = "closed-at";
/// The priority of the chains that set the packet mark: after all chains of the host, which could
/// overwrite it, and just before the chain that adds the connection's reply path.
const MARK_PRIORITY: i32 = i32::MAX - 1;

const PREROUTING: u32 = libc::NF_INET_PRE_ROUTING as u32;
const INPUT: u32 = libc::NF_INET_LOCAL_IN as u32;
const OUTPUT: u32 = libc::NF_INET_LOCAL_OUT as u32;
const POSTROUTING: u32 = libc::NF_INET_POST_ROUTING as u32;

/// Returns a batch that replaces the node's ingress nftables table. Publishes only the ports for
/// which `open` returns true.
pub fn table(family: Family, plan: &Plan, mtu: u32, open: impl Fn(&Port) -> bool) -> Batch {
    let mut batch = Batch::of(family, INGRESS_TABLE);
    batch.replace_table();
    let has_closed = add_ports(&mut batch, family, plan, open);
    add_forwarding(&mut batch, family, plan, mtu);
    add_masquerading(&mut batch, family, plan);
    add_lost(&mut batch, family, plan);
    // These rules cost every packet to the host four lookups.
    if has_closed {
        add_rejects(&mut batch);
    }
    batch
}

/// Adds the maps of published ports, and a round-robin DNAT chain for each port with backends.
/// Returns whether a port has none.
fn add_ports(batch: &mut Batch, family: Family, plan: &Plan, open: impl Fn(&Port) -> bool) -> bool {
    batch.add_verdict_map(PORTS, (TYPE_PROTO_PORT, 8));
    batch.add_verdict_map(PORTS_AT, address_protocol_and_port(family));
    batch.add_set(CLOSED, (TYPE_PROTO_PORT, 8), None);
    batch.add_set(CLOSED_AT, address_protocol_and_port(family), None);
    let mut has_closed = false;
    for (port, backends) in plan.ports.iter().filter(|(port, _)| open(port)) {
        let backends: Vec<_> = backends
            .iter()
            .filter(|(addr, _)| Family::of(*addr) == family)
            .collect();
        let Some(port) = &matched_in(family, port, !backends.is_empty()) else {
            continue;
        };
        let (ports, closed) = match port.at {
            Some(_) => (PORTS_AT, CLOSED_AT),
            None => (PORTS, CLOSED),
        };
        if backends.is_empty() {
            batch.add_elements(closed, &[(key(port), Value::None)]);
            has_closed = true;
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
                .mark(marks::INGRESS)
                .dnat(true);
        });
        batch.add_elements(ports, &[(key(port), Value::Jump(chain))]);
    }
    has_closed
}

/// Returns the port as the rules of `family` must match it; `None` if they must ignore it.
fn matched_in(family: Family, port: &Port, has_backends: bool) -> Option<Port> {
    let at = match family {
        Family::V4 => ipv4_side(port.at),
        // If no task has an IPv6 address, the port is either closed or served by the IPv6 proxy.
        Family::V6 if !has_backends || port.at.is_some_and(|at| at.is_ipv4()) => return None,
        Family::V6 => port.at.filter(|at| !at.is_unspecified()),
    };
    Some(Port { at, ..*port })
}

/// Adds the chains that forward connections to tasks and return the responses to clients.
fn add_forwarding(batch: &mut Batch, family: Family, plan: &Plan, mtu: u32) {
    for (chain, number) in [("publish", PREROUTING), ("publish-local", OUTPUT)] {
        batch.add_chain(chain, hook("nat", number, -100));
        batch.exempt_ipv6_loopback(chain);
        for is_local in local_tests(number) {
            batch.add_rule(chain, |rule| {
                is_local(rule);
                rule.load_address_protocol_and_port().jump_by(PORTS_AT);
            });
        }
        exempt_relay_subnet(batch, chain);
        for is_local in local_tests(number) {
            batch.add_rule(chain, |rule| {
                is_local(rule);
                rule.load_protocol_and_port().jump_by(PORTS);
            });
        }
    }
    // Mark the remaining packets of each DNATed connection, so that they use the ingress routing
    // table. Packets addressed to a task get no mark, so only the host's own ICMP reaches it.
    for (chain, kind, number, priority) in [
        ("go-on", "filter", PREROUTING, MARK_PRIORITY),
        // DNAT reroutes a local packet at once, and drops it if there is no route.
        ("before-dnat", "filter", OUTPUT, -101),
        ("go-on-local", "route", OUTPUT, MARK_PRIORITY),
    ] {
        batch.add_chain(chain, hook(kind, number, priority));
        batch.add_rule(chain, |rule| {
            rule.is_original_direction(true)
                .is_dnat()
                .reply_source_in(plan.own_in(family).trunc())
                .mark(marks::INGRESS);
        });
    }
    batch.add_rule("go-on", |rule| {
        rule.arrives_by(LINK, true).mark(marks::INGRESS);
    });
    // Tasks may send responses over the ingress network, but must not start new connections.
    batch.add_chain("answers", hook("filter", PREROUTING, -150));
    batch.add_rule("answers", |rule| {
        rule.arrives_by(LINK, true).is_new().drop();
    });
    batch.add_rule("answers", |rule| {
        rule.arrives_by(LINK, true).is_invalid().drop();
    });
    // Also mark responses early, for firewalls that have their own reverse path filter.
    batch.add_rule("answers", |rule| {
        rule.arrives_by(LINK, true).mark(marks::INGRESS);
    });
    // Clamp the MSS, because the ingress MTU is smaller than that of other interfaces.
    let segment = family.segment_size(mtu);
    batch.add_rule("answers", |rule| {
        rule.arrives_by(LINK, true).is_syn().clamp_mss(segment);
    });
    batch.add_chain("fit", hook("filter", POSTROUTING, -150));
    batch.add_rule("fit", |rule| {
        rule.leaves_by(LINK, true).is_syn().clamp_mss(segment);
    });
}

/// Adds the chain that hides the address of clients to which a task could not respond.
fn add_masquerading(batch: &mut Batch, family: Family, plan: &Plan) {
    batch.add_chain("leave", hook("nat", POSTROUTING, 100));
    batch.add_rule("leave", |rule| {
        rule.source_in(family.loopback())
            .leaves_by(LINK, true)
            .masquerade();
    });
    let is_own_family = |net: &IpNet| Family::of(net.addr()) == family;
    for (clients, tasks) in plan
        .overlaps
        .subnets
        .iter()
        .filter(|it| is_own_family(&it.0.subnet))
    {
        let tasks = batch.add_addresses(tasks);
        batch.add_rule("leave", |rule| {
            rule.source_in(clients.subnet).leaves_by(LINK, true);
            if clients.only_udp {
                rule.protocol(libc::IPPROTO_UDP as u8);
            }
            rule.destination_among(tasks).masquerade();
        });
    }
    // `nft` lists an empty set in a form that it cannot load again.
    if !plan
        .overlaps
        .addresses
        .iter()
        .any(|addr| Family::of(*addr) == family)
    {
        return;
    }
    let clients = batch.add_addresses(&plan.overlaps.addresses);
    batch.add_rule("leave", |rule| {
        rule.leaves_by(LINK, true)
            .source_among(clients)
            .masquerade();
    });
}

/// Adds the chain that resets the host's own connections to lost tasks: those of the HTTPS proxy.
fn add_lost(batch: &mut Batch, family: Family, plan: &Plan) {
    if !plan
        .lost
        .refused
        .iter()
        .any(|addr| Family::of(*addr) == family)
    {
        return;
    }
    batch.add_chain("lost", hook("filter", OUTPUT, 0));
    let tasks = batch.add_addresses(&plan.lost.refused);
    batch.add_rule("lost", |rule| {
        rule.leaves_by(LINK, true)
            .destination_among(tasks)
            .protocol(libc::IPPROTO_TCP as u8)
            .reset();
    });
}

/// Adds the chain that rejects connections to ports without a backend.
fn add_rejects(batch: &mut Batch) {
    batch.add_chain("refuse", hook("filter", INPUT, 0));
    let tcp = libc::IPPROTO_TCP as u8;
    for (one_address, set) in [(false, CLOSED), (true, CLOSED_AT)] {
        for reset in [true, false] {
            batch.add_rule("refuse", |rule| {
                if one_address {
                    rule.load_address_protocol_and_port()
                } else {
                    rule.load_protocol_and_port()
                };
                rule.is_in(set);
                if reset {
                    rule.protocol(tcp).reset()
                } else {
                    rule.reject()
                };
            });
        }
    }
}

fn hook(kind: &'static str, hook: u32, priority: i32) -> Option<Hook> {
    Some(Hook {
        kind,
        hook,
        priority,
    })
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
