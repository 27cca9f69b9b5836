//! Tests of the rtnetlink client. The ignored ones run against the kernel, in a new namespace.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use futures::FutureExt as _;
use ipnet::IpNet;
use proptest::prelude::*;
use proptest::sample::Index;
use rtnetlink::packet_core::{DefaultNla, NetlinkMessage};
use rtnetlink::packet_route::link::{InfoVxlan, LinkAttribute};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use rtnetlink::{Handle, LinkUnspec, LinkVxlan, MulticastGroup};

use super::fuzzing::{decode, encode};
use super::*;
use crate::host::netlink;
use crate::host::netns::{self, Netns};

fn namespace() -> Netns {
    let dir = tempfile::tempdir().unwrap();
    let netns = Netns::create(&dir.path().join("netns"), |_| Ok(())).unwrap();
    // The open sockets keep the namespace alive.
    netns::remove(netns.path()).unwrap();
    netns
}

fn add_bridge(route: &Route, name: &str) -> u32 {
    route.add_bridge(name, 1500, None).unwrap();
    route.link(name).unwrap().unwrap().index
}

fn raw(kind: u16, value: &[u8]) -> LinkAttribute {
    LinkAttribute::Other(DefaultNla::new(kind, value.to_vec()))
}

#[test]
#[ignore = "needs root"]
fn the_default_gateway_comes_from_the_main_table() {
    let netns = namespace();
    let route = &netns.route;
    let bridge = add_bridge(route, "br0");
    route
        .add_address(bridge, "10.0.0.2/24".parse().unwrap())
        .unwrap();
    let [other, main] = [[10, 0, 0, 9], [10, 0, 0, 1]].map(IpAddr::from);
    route
        .add_onlink_default_route(bridge, other, Some(100))
        .unwrap();
    assert_eq!(route.default_gateway().unwrap(), None);
    route.add_onlink_default_route(bridge, main, None).unwrap();
    assert_eq!(route.default_gateway().unwrap(), Some(main));
}

#[test]
#[ignore = "needs root"]
fn ipv4_and_ipv6_entries_read_back_as_written() {
    let netns = namespace();
    let route = &netns.route;
    let bridge = add_bridge(route, "br0");
    let mac = [0x02, 0x42, 0, 0, 0, 9];
    let parse = |base: &str, last: u8| format!("{base}{last}").parse().unwrap();
    for (name, base, vteps) in [("four", "10.0.0.", "192.0.2."), ("six", "fd00::", "fd02::")] {
        let (own, far): (IpAddr, IpAddr) = (parse(base, 1), parse(base, 9));
        let (local, vtep) = (parse(vteps, 1), parse(vteps, 2));
        let addr = IpNet::new(own, 24).unwrap();
        route.add_address(bridge, addr).unwrap();
        assert!(route.addresses().unwrap().contains(&(bridge, addr)));
        let subnet = IpNet::new(local, 24).unwrap().trunc();
        route.set_route(bridge, subnet, Some(far)).unwrap();
        assert!(route.routes().unwrap().contains(&(bridge, subnet)));
        assert_eq!(route.lookup_route(vtep), Some((bridge, Some(far))));
        let vxlan = Vxlan {
            vni: 5000,
            local,
            port: 4789,
        };
        route.add_vxlan(name, vxlan, 1400, netns.fd()).unwrap();
        let link = route.link(name).unwrap().unwrap();
        assert_eq!(link.vxlan, Some(vxlan));
        route.set_neighbour(link.index, far, mac).unwrap();
        assert_eq!(route.neighbours().unwrap(), [(link.index, far, mac)]);
        route.set_forwarding(link.index, mac, vtep).unwrap();
        assert_eq!(route.forwarding().unwrap(), [(link.index, mac, vtep)]);
        route.remove_link(name).unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn bridge_ports_and_their_entries_read_back_as_written() {
    let netns = namespace();
    let route = &netns.route;
    let bridge = add_bridge(route, "br0");
    let mac = [0x02, 0x42, 0, 0, 0, 9];
    let end = |name, master| VethEnd {
        name,
        mac: None,
        netns: None,
        master,
        group: 7,
    };
    let (near, far) = (end("near", Some(bridge)), end("far", None));
    route.add_veth(near, far, 1400).unwrap();
    let near = route.link("near").unwrap().unwrap();
    assert_eq!((near.kind.as_str(), near.master), ("veth", Some(bridge)));
    assert_eq!((near.mtu, near.group, near.up), (1400, 7, true));
    for (isolated, hairpin) in [(true, false), (false, true)] {
        route.set_port(near.index, isolated, hairpin).unwrap();
        let port = route.link("near").unwrap().unwrap().port;
        assert_eq!(port, Some((isolated, hairpin)));
    }
    route.set_bridge_fdb(near.index, mac).unwrap();
    assert_eq!(route.bridge_fdb().unwrap(), [(mac, near.index)]);
    route.remove_bridge_fdb(near.index, mac).unwrap();
    assert_eq!(route.bridge_fdb().unwrap(), []);
    route.remove_group(7).unwrap();
    assert_eq!(route.link("far").unwrap(), None);
}

#[test]
#[ignore = "needs root"]
fn a_dump_of_many_datagrams_is_complete() {
    let netns = namespace();
    let bridge = add_bridge(&netns.route, "br0");
    for n in 0..5000 {
        let addr = Ipv4Addr::from_bits(0x0a00_0000 + n).into();
        netns.route.set_neighbour(bridge, addr, [2; 6]).unwrap();
    }
    assert_eq!(netns.route.neighbours().unwrap().len(), 5000);
}

#[test]
#[ignore = "needs root"]
fn an_error_has_the_errno_and_the_kernels_explanation() {
    let netns = namespace();
    let error = netns.route.set_mtu(add_bridge(&netns.route, "br0"), 1);
    let error = error.unwrap_err();
    assert_eq!(netlink::code(&error), Some(libc::EINVAL));
    assert!(error.to_string().contains("device minimum"), "{error}");
}

#[test]
#[ignore = "needs root"]
fn an_interface_whose_name_and_alias_are_not_utf8_is_listed() {
    let netns = namespace();
    let index = add_bridge(&netns.route, "br0");
    let change = LinkUnspec::new_with_ifindex(index)
        .down()
        .append_attribute(raw(libc::IFLA_IFALIAS, b"\xfe\0"));
    let rename =
        LinkUnspec::new_with_ifindex(index).append_attribute(raw(libc::IFLA_IFNAME, b"br\xff\0"));
    for change in [change.build(), rename.build()] {
        let request = |handle: Handle| handle.link().change(change).execute();
        netns.route.request(request).unwrap();
    }
    let links = netns.route.links().unwrap();
    assert!(links.iter().any(|link| link.name == "br\u{fffd}"));
}

#[test]
#[ignore = "needs root"]
fn an_interface_is_found_by_an_alternative_name() {
    let netns = namespace();
    let index = add_bridge(&netns.route, "br0");
    let request = |handle: Handle| {
        handle
            .link()
            .property_add_altname(index, ["other"])
            .execute()
    };
    netns.route.request(request).unwrap();
    assert_eq!(netns.route.existing_link("other").unwrap().name, "br0");
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_monitor_reports_sysctl_changes_and_survives_an_overflow() {
    let netns = namespace();
    let bridge = add_bridge(&netns.route, "br0");
    let runtime = tokio::runtime::Handle::current();
    let monitor = netns::run_in(Some(netns.fd()), || {
        let _runtime = runtime.enter();
        netns::sysctl("ipv4/conf/br0/forwarding", "0")?;
        let monitor = Monitor::open(&[MulticastGroup::Ipv4Netconf, MulticastGroup::Ipv4Ifaddr])?;
        netns::sysctl("ipv4/conf/br0/forwarding", "1")?;
        Ok(monitor)
    });
    let monitor = monitor.unwrap();
    let reports_one_change = async || {
        let changed = tokio::time::timeout(Duration::from_secs(10), monitor.changed());
        changed.await.unwrap().unwrap();
        tokio::task::yield_now().await;
        assert!(monitor.changed().now_or_never().is_none());
    };
    let add_addresses = |subnet, count| {
        for n in 1..=count {
            let addr = IpAddr::from([10, 0, subnet, n]).into();
            netns.route.add_address(bridge, addr).unwrap();
        }
    };
    reports_one_change().await;
    add_addresses(0, 200);
    reports_one_change().await;
    monitor.shrink_queue();
    add_addresses(1, 200);
    reports_one_change().await;
    add_addresses(2, 1);
    reports_one_change().await;
}

#[test]
fn an_unreadable_attribute_does_not_hide_an_interface() {
    let link = LinkVxlan::new("vx0", 9)
        .port(4789)
        .append_info_data(InfoVxlan::Other(DefaultNla::new(5, vec![0; 3])))
        .append_attribute(raw(libc::IFLA_TXQLEN, &[0; 3]));
    let datagram = encode(Message::NewLink(link.build()));
    assert!(NetlinkMessage::<Message>::deserialize(&datagram).is_err());
    let Some(Message::NewLink(link)) = decode(&datagram).pop() else {
        panic!("the interface was dropped");
    };
    let link = links::parse(link);
    assert_eq!((link.name.as_str(), link.kind.as_str()), ("vx0", "vxlan"));
    assert_eq!(link.vxlan.map(|it| (it.vni, it.port)), Some((9, 4789)));
}

#[test]
fn only_valid_unicast_ip_routes_have_a_unicast_destination() {
    let read = |family, table, kind, prefix, addr: &[u8]| {
        let mut route = RouteMessage::default();
        route.header.address_family = family;
        (route.header.table, route.header.kind) = (table, kind);
        route.header.destination_prefix_length = prefix;
        let addr = RouteAddress::Other(addr.to_vec());
        route.attributes.push(RouteAttribute::Destination(addr));
        let Message::NewRoute(route) = decode(&encode(Message::NewRoute(route))).pop()? else {
            return None;
        };
        routes::unicast_destination(&route).map(|(_, net)| net.to_string())
    };
    let (v4, v6) = (AddressFamily::Inet, AddressFamily::Inet6);
    let (main, local) = (libc::RT_TABLE_MAIN, libc::RT_TABLE_LOCAL);
    let (unicast, addr) = (RouteType::Unicast, [10, 1, 0, 0]);
    assert_eq!(read(v4, main, unicast, 16, &addr).unwrap(), "10.1.0.0/16");
    let fd00 = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 0).octets();
    assert_eq!(read(v6, main, unicast, 64, &fd00).unwrap(), "fd00::/64");
    assert_eq!(read(v4, local, unicast, 32, &addr), None);
    assert_eq!(read(v4, main, RouteType::BlackHole, 16, &addr), None);
    assert_eq!(read(AddressFamily::Mpls, main, unicast, 20, &addr), None);
    // Invalid prefix length, invalid address length, no address.
    assert_eq!(read(v4, main, unicast, 33, &addr), None);
    assert_eq!(read(v4, main, unicast, 8, &[10, 1]), None);
    assert_eq!(addresses::subnet(&Default::default()), None);
}

proptest! {
    #[test]
    fn a_corrupted_or_truncated_reply_is_read_without_a_panic(
        mut datagram in proptest::sample::select(fuzzing::seeds()),
        damage in proptest::collection::vec(any::<(Index, u8)>(), 0..6),
        length: Index,
    ) {
        prop_assert_eq!(decode(&datagram).len(), 1);
        for (at, byte) in damage {
            *at.get_mut(&mut datagram) = byte;
        }
        fuzzing::reply(&datagram);
        fuzzing::reply(&datagram[..length.index(datagram.len())]);
    }
}
