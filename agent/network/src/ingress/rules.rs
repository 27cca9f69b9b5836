//! Builds the node's nftables rules for ingress: DNAT from published ports to tasks.

use std::net::Ipv4Addr;

use swarm_proto::defaults::INGRESS_LINK as LINK;

use super::plan::{Plan, Port};
use crate::host::family::{Family, octets};
use crate::host::nft::{
    Batch, Hook, INGRESS_TABLE, TYPE_PROTO_PORT, Value, address_and_port, address_protocol_and_port,
};
use crate::proxy::ipv4_side;

/// Verdict maps of the ports that have backends: on all host addresses, and on a specific one.
const PORTS: &str = "ports";
const PORTS_AT: &str = "ports-at";
/// Sets of the ports that have no backend: on all host addresses, and on a specific one.
const CLOSED: &str = "closed";
const CLOSED_AT: &str = "closed-at";
/// The packet mark that selects the ingress routing table. It avoids the bits that other programs
/// commonly use.
pub const INGRESS_MARK: Ipv4Addr = Ipv4Addr::new(1, 0, 87, 83);
/// Length of a TCP header without options, in bytes.
const TCP_HEADER: u32 = 20;

const PREROUTING: u32 = libc::NF_INET_PRE_ROUTING as u32;
const INPUT: u32 = libc::NF_INET_LOCAL_IN as u32;
const OUTPUT: u32 = libc::NF_INET_LOCAL_OUT as u32;
const POSTROUTING: u32 = libc::NF_INET_POST_ROUTING as u32;

/// Returns a batch that replaces the node's ingress nftables table. Publishes only the ports for
/// which `open` returns true.
pub fn table(family: Family, plan: &Plan, mtu: u32, open: impl Fn(&Port) -> bool) -> Batch {
    let mut batch = Batch::of(family, INGRESS_TABLE);
    batch.replace_table();
    add_ports(&mut batch, family, plan, open);
    add_forwarding(&mut batch, family, plan, mtu);
    add_rejects(&mut batch);
    batch
}

/// Adds the maps of published ports, and a round-robin DNAT chain for each port with backends.
fn add_ports(batch: &mut Batch, family: Family, plan: &Plan, open: impl Fn(&Port) -> bool) {
    batch.add_verdict_map(PORTS, (TYPE_PROTO_PORT, 8));
    batch.add_verdict_map(PORTS_AT, address_protocol_and_port(family));
    batch.add_set(CLOSED, (TYPE_PROTO_PORT, 8), None);
    batch.add_set(CLOSED_AT, address_protocol_and_port(family), None);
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
        ("go-on", "filter", PREROUTING),
        ("go-on-local", "route", OUTPUT),
    ] {
        batch.add_chain(chain, hook(kind, number, -150));
        batch.add_rule(chain, |rule| {
            rule.is_original_direction(true)
                .is_dnat()
                .reply_source_in(plan.own_in(family).trunc())
                .mark(INGRESS_MARK.into());
        });
    }
    // Tasks may send responses over the ingress network, but must not start new connections.
    batch.add_chain("answers", hook("filter", PREROUTING, -150));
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
    batch.add_chain("fit", hook("filter", POSTROUTING, -150));
    batch.add_rule("fit", |rule| {
        rule.leaves_by(LINK, true).is_syn().clamp_mss(segment);
    });
    // Masquerade loopback clients, because a task cannot respond to 127.0.0.1.
    batch.add_chain("leave", hook("nat", POSTROUTING, 100));
    batch.add_rule("leave", |rule| {
        rule.source_in(family.loopback())
            .leaves_by(LINK, true)
            .masquerade();
    });
}

/// Adds the chain that rejects connections to ports without a backend.
fn add_rejects(batch: &mut Batch) {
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
