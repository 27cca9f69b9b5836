//! Tests of `route.rs`.

use super::super::netns::{self, Netns};
use super::*;

/// Runs against the real kernel.
#[test]
#[ignore = "needs root"]
fn ipv4_and_ipv6_entries_read_back_as_written() {
    let dir = tempfile::tempdir().unwrap();
    let netns = Netns::create(&dir.path().join("netns"), |_| Ok(())).unwrap();
    // The open sockets keep the namespace alive.
    netns::remove(netns.path()).unwrap();
    let route = &netns.route;
    route.add_bridge("br0", 1500, None).unwrap();
    let bridge = route.link("br0").unwrap().unwrap().index;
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
