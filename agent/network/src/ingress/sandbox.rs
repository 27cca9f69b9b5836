//! The task's side of ingress: returns each response through the node that forwarded the request.
//!
//! The last four bytes of a node's MAC address are its ingress IP address. The sandbox saves them
//! as the connection mark. A response with such a mark is routed to the ingress interface, where an
//! eBPF program copies the mark into the destination MAC address. So a task needs no per-node
//! state.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd as _;

use ipnet::IpNet;
use swarm_proto::defaults::INGRESS_LINK as LINK;
use swarm_sys::bpf;
use swarm_sys::bpf::{CLASSIFIER, Register, instruction};

use crate::host::family::Family;
use crate::host::netns;
use crate::host::netns::Netns;
use crate::host::nft::{Batch, Hook, INGRESS_TABLE, TYPE_PROTO_PORT, Value};
use crate::host::route::{Link, Mark, RoutingRule};
use crate::naming::mac_of;

/// Routing table for responses.
const TABLE: u8 = 100;
/// A placeholder next hop for all nodes; the eBPF program writes the real node's MAC address.
const PLACEHOLDER_GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1));
const PLACEHOLDER_GATEWAY6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1));
/// The nftables set of published target ports.
const TARGETS: &str = "targets";

/// Configures the sandbox's ingress interface and the return path for responses. `subnet` is the
/// IPv4 subnet of the ingress network.
pub fn connect(
    sandbox: &Netns,
    link: &Link,
    addr: IpAddr,
    subnet: IpNet,
    has_gateway: bool,
) -> io::Result<()> {
    // Use loose reverse path filtering: clients can have any source address.
    netns::run_in(Some(sandbox.fd()), || {
        netns::sysctl(&format!("ipv4/conf/{LINK}/rp_filter"), "2")
    })?;
    let route = &sandbox.route;
    let next_hop = if addr.is_ipv4() {
        PLACEHOLDER_GATEWAY
    } else {
        PLACEHOLDER_GATEWAY6
    };
    if addr.is_ipv6() {
        sandbox.allow_ipv6(&["lo", LINK])?;
    }
    // Use a /32 or /128 prefix, so that there is no route to the other tasks on the network.
    route.add_address(link.index, IpNet::from(addr))?;
    route.set_up(link.index)?;
    route.set_neighbour(link.index, next_hop, mac_of(Ipv4Addr::UNSPECIFIED.into()))?;
    let program = bpf::load(CLASSIFIER, &mac_from_mark_program())?;
    route.filter(link.index, false, program.as_fd())?;
    route.add_onlink_default_route(link.index, next_hop, Some(TABLE))?;
    if !has_gateway {
        // Add a fallback default route. Without one, a response would fail its first route lookup,
        // before nftables can mark it for the ingress routing table.
        route.add_onlink_default_route(link.index, next_hop, None)?;
    }
    route.add_routing_rule(RoutingRule {
        family: Family::of(addr),
        priority: TABLE.into(),
        table: TABLE.into(),
        arrives_by: None,
        marked: Some(Mark::within(subnet)),
        protocol: None,
    })
}

/// Returns an eBPF program that copies the packet mark into the last four bytes of the destination
/// MAC address.
fn mac_from_mark_program() -> Vec<u64> {
    const PACKET: Register = 1;
    const MARK_OF_PACKET: i16 = 8;
    const END_OF_STACK: Register = 10;
    const STORE_BYTES: i32 = 9;
    const GO_ON: i32 = -1;
    vec![
        // Load the packet mark into r2.
        instruction(0x61, 2, PACKET, MARK_OF_PACKET, 0),
        // An unmarked packet is not a response to a client: jump to the exit.
        instruction(0x15, 2, 0, 7, 0),
        instruction(0x63, END_OF_STACK, 2, -4, 0),
        // bpf_skb_store_bytes: r2 = offset 2, r3 = source, r4 = length, r5 = flags
        instruction(0xb7, 2, 0, 0, 2),
        instruction(0xbf, 3, END_OF_STACK, 0, 0),
        instruction(0x07, 3, 0, 0, -4),
        instruction(0xb7, 4, 0, 0, 4),
        instruction(0xb7, 5, 0, 0, 0),
        instruction(0x85, 0, 0, 0, STORE_BYTES),
        instruction(0xb4, 0, 0, 0, GO_ON),
        instruction(0x95, 0, 0, 0, 0),
    ]
}

/// Returns a batch that replaces the nftables ingress table of a task with published ports.
/// `gateway` is the task's address on the gateway bridge. A socket bound to the wildcard address
/// responds from that address, so requests are DNATed to it to make the responses match.
pub fn rules(
    family: Family,
    subnet: IpNet,
    gateway: Option<IpAddr>,
    targets: &BTreeSet<(u8, u16)>,
) -> Batch {
    const ARRIVAL: u32 = 0;
    const OUTPUT: u32 = 3;
    let hook = |kind, hook, priority| {
        Some(Hook {
            kind,
            hook,
            priority,
        })
    };
    let mut batch = Batch::of(family, INGRESS_TABLE);
    batch.replace_table();
    batch.add_set(TARGETS, (TYPE_PROTO_PORT, 8), None);
    let elements: Vec<_> = targets
        .iter()
        .map(|(protocol, port)| {
            let [high, low] = port.to_be_bytes();
            (vec![*protocol, 0, 0, 0, high, low, 0, 0], Value::None)
        })
        .collect();
    batch.add_elements(TARGETS, &elements);
    // Give each forwarding node its own conntrack zone, because a client may connect through
    // several nodes from the same source port. This chain runs before conntrack.
    batch.add_chain("enter", hook("filter", ARRIVAL, -300));
    batch.add_rule("enter", |rule| {
        rule.arrives_by(LINK, true)
            .load_protocol_and_port()
            .is_in(TARGETS)
            .set_zone_from_source_mac()
            .accept();
    });
    // Path MTU discovery needs ICMP errors, which find their connection only in its zone.
    batch.add_rule("enter", |rule| {
        rule.arrives_by(LINK, true)
            .protocol(family.icmp())
            .set_zone_from_source_mac()
            .accept();
    });
    batch.add_rule("enter", |rule| {
        rule.arrives_by(LINK, true).drop();
    });
    batch.add_chain("remember", hook("filter", ARRIVAL, -150));
    batch.add_rule("remember", |rule| {
        rule.arrives_by(LINK, true)
            .is_original_direction(true)
            .set_ct_mark_from_source_mac();
    });
    // Mark the responses that the task forwards from a server behind it.
    batch.add_rule("remember", |rule| {
        rule.is_original_direction(false).restore_mark_in(subnet);
    });
    if let Some(gateway) = gateway {
        // Run last, for requests that neither the task's rules nor the listener lookup translated.
        let last = Hook::AFTER_CONTAINER_NAT + 1;
        batch.add_chain("deliver", hook("nat", ARRIVAL, last));
        batch.add_rule("deliver", |rule| {
            rule.arrives_by(LINK, true)
                .load_target(gateway, None)
                .dnat(false);
        });
    }
    // Reset the task's end of a connection whose requests the chain "enter" drops by now.
    batch.add_chain("answer", hook("route", OUTPUT, -150));
    batch.add_rule("answer", |rule| {
        rule.is_original_direction(false)
            .has_connection_mark_in(subnet)
            .is_tcp_to_port_outside(TARGETS)
            .reset();
    });
    batch.add_rule("answer", |rule| {
        rule.is_original_direction(false).restore_mark_in(subnet);
    });
    #[cfg(feature = "testing")]
    assert!(subnet.addr().is_ipv4());
    batch
}
