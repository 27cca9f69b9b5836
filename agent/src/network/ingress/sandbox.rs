//! A published task's side: answers go back by the node that has passed the question on.
//!
//! That node is known by its Ethernet address, whose last four bytes are its address on the ingress network. They are
//! remembered as the connection's mark. A packet with such a mark leaves by the ingress network, and a small program puts
//! the mark back into its Ethernet address. So a task needs nothing that grows with the number of nodes.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd as _;

use ipnet::IpNet;

use super::LINK;
use crate::bpf::{self, CLASSIFIER, Register, instruction};
use crate::network::host::family::{Family, octets};
use crate::network::host::netns::{self, Netns};
use crate::network::host::nft::{Batch, Hook, INGRESS_TABLE, TYPE_PROTO_PORT, Value};
use crate::network::host::route::{Link, Policy};
use crate::network::overlay::mac_of;

/// Routing table of the answers.
const TABLE: u8 = 100;
/// Stands for all nodes: the program writes the real one's Ethernet address.
const SOMEBODY: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1));
const SOMEBODY6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1));
/// Ports inside that are published.
const TARGETS: &str = "targets";

/// Gives the link an address and the answers their way. `subnet` is the IPv4 one of the ingress network.
pub(in crate::network) fn connect(
    sandbox: &Netns,
    link: &Link,
    addr: IpAddr,
    subnet: IpNet,
    has_gateway: bool,
) -> io::Result<()> {
    // Callers come from everywhere, whatever the routes say.
    netns::run_in(Some(sandbox.fd()), || {
        netns::sysctl(&format!("ipv4/conf/{LINK}/rp_filter"), "2")
    })?;
    let route = &sandbox.route;
    let somebody = if addr.is_ipv4() { SOMEBODY } else { SOMEBODY6 };
    if addr.is_ipv6() {
        sandbox.allow_ipv6(&["lo", LINK])?;
    }
    // Alone, or other tasks of the network would be neighbours.
    route.add_address(link.index, IpNet::from(addr))?;
    route.set_up(link.index)?;
    route.set_neighbour(link.index, somebody, mac_of(Ipv4Addr::UNSPECIFIED.into()))?;
    let program = bpf::load(CLASSIFIER, &to_the_marked())?;
    route.filter(link.index, false, program.as_fd())?;
    route.set_detour(link.index, somebody, Some(TABLE))?;
    if !has_gateway {
        // An answer needs a route before it can have a better one.
        route.set_detour(link.index, somebody, None)?;
    }
    route.add_policy(Policy {
        family: Family::of(addr),
        priority: TABLE.into(),
        table: TABLE,
        arrives_by: None,
        marked: Some(subnet),
    })
}

/// Writes a packet's mark over the last four bytes of the address that it goes to.
fn to_the_marked() -> Vec<u64> {
    const PACKET: Register = 1;
    const MARK_OF_PACKET: i16 = 8;
    const END_OF_STACK: Register = 10;
    const STORE_BYTES: i32 = 9;
    const GO_ON: i32 = -1;
    vec![
        // r2 = the mark
        instruction(0x61, 2, PACKET, MARK_OF_PACKET, 0),
        // Without one it is no answer to a caller: what is left of the program is skipped, but for its end.
        instruction(0x15, 2, 0, 7, 0),
        instruction(0x63, END_OF_STACK, 2, -4, 0),
        // r2 = where to: behind the first two bytes; r3 = from where; r4 = how many; r5 = no flags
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

/// The packet rules of a published task. `gateway` is its address on the gateway bridge: what a program that does not
/// ask for an address answers from.
pub(in crate::network) fn rules(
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
    // Before connections are tracked: one client may come from the same port by way of several nodes.
    batch.add_chain("enter", hook("filter", ARRIVAL, -300));
    batch.add_rule("enter", |rule| {
        rule.arrives_by(LINK, true)
            .load_protocol_and_port()
            .is_in(TARGETS)
            .part_by_sender()
            .accept();
    });
    // News of the way, such as the size of packets that it takes.
    batch.add_rule("enter", |rule| {
        rule.arrives_by(LINK, true).protocol(family.icmp()).accept();
    });
    batch.add_rule("enter", |rule| {
        rule.arrives_by(LINK, true).drop();
    });
    batch.add_chain("remember", hook("filter", ARRIVAL, -150));
    batch.add_rule("remember", |rule| {
        rule.arrives_by(LINK, true)
            .is_from_opener(true)
            .remember_sender();
    });
    if let Some(gateway) = gateway {
        batch.add_chain("deliver", hook("nat", ARRIVAL, -100));
        batch.add_rule("deliver", |rule| {
            rule.arrives_by(LINK, true)
                .load_target(gateway, None)
                .translate(false);
        });
    }
    batch.add_chain("answer", hook("route", OUTPUT, -150));
    batch.add_rule("answer", |rule| {
        rule.is_from_opener(false).take_mark_in(subnet);
    });
    debug_assert_eq!(octets(subnet.addr()).len(), 4);
    batch
}
