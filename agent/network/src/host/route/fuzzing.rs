//! Passes untrusted datagrams through the rtnetlink decoders, for fuzzing and property tests.

use std::net::Ipv4Addr;

use rtnetlink::packet_core::{Emitable as _, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::neighbour::{NeighbourAttribute, NeighbourMessage, NeighbourState};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use rtnetlink::{AddressMessageBuilder, LinkVxlan, RouteMessageBuilder};

use super::{addresses, hops, links, neighbours, routes, trim};
use crate::host::family::Family;

/// Trims and parses a datagram as a connection does.
pub(super) fn decode(datagram: &[u8]) -> Vec<Message> {
    let parse = |message| {
        let mut trimmed = Vec::new();
        trim::append(&mut trimmed, message);
        match NetlinkMessage::deserialize(&trimmed).ok()?.payload {
            NetlinkPayload::InnerMessage(message) => Some(message),
            _ => None,
        }
    };
    // Other types are never a reply to our requests.
    let replies = [
        libc::RTM_NEWLINK,
        libc::RTM_NEWADDR,
        libc::RTM_NEWROUTE,
        libc::RTM_NEWNEIGH,
    ];
    trim::messages(datagram)
        .filter(|message| replies.contains(&message.message_type()))
        .filter_map(parse)
        .collect()
}

pub(super) fn encode(message: Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    NetlinkMessage::from(message)
        .emit(&mut bytes)
        .expect("a valid message");
    bytes
}

/// Decodes a datagram into our types, which must not panic.
pub fn reply(datagram: &[u8]) {
    for message in decode(datagram) {
        let nets = match message {
            Message::NewAddress(it) => [addresses::local(&it), addresses::subnet(&it)],
            Message::NewRoute(it) => {
                hops::parse(&it, Family::V4, &mut |_, _| {});
                [routes::destination(&it), routes::unicast_destination(&it)]
            }
            Message::NewLink(it) => {
                links::parse(it);
                continue;
            }
            Message::NewNeighbour(it) => {
                neighbours::parse(&it);
                continue;
            }
            _ => continue,
        };
        for (_, net) in nets.into_iter().flatten() {
            assert!(net.prefix_len() <= net.max_prefix_len());
        }
    }
}

/// Returns one valid datagram for each type of reply.
pub fn seeds() -> Vec<Vec<u8>> {
    let (addr, mac) = (Ipv4Addr::new(10, 0, 0, 1), vec![2, 0x42, 10, 0, 0, 1]);
    let link = LinkVxlan::new("vx001000", 4096).local(addr).port(4789);
    let address = AddressMessageBuilder::<Ipv4Addr>::new().address(addr, 24);
    let route = RouteMessageBuilder::<Ipv4Addr>::new_static().destination_prefix(addr, 32);
    let mut neighbour = NeighbourMessage::default();
    neighbour.header.family = AddressFamily::Inet;
    neighbour.header.state = NeighbourState::Permanent;
    neighbour.attributes = vec![
        NeighbourAttribute::Destination(addr.into()),
        NeighbourAttribute::LinkLayerAddress(mac.clone()),
    ];
    let messages = [
        Message::NewLink(link.mtu(1450).address(mac).build()),
        Message::NewAddress(address.ifindex(1).build()),
        Message::NewRoute(route.output_interface(3).build()),
        Message::NewNeighbour(neighbour),
    ];
    messages.into_iter().map(encode).collect()
}
