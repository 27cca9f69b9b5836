//! Lists and writes the routes of all tables, one next hop at a time.

use std::cell::RefCell;
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteNextHopAttribute,
    RouteNextHopFlags, RouteProtocol, RouteScope, RouteType, RouteVia,
};

use super::connection::Route;
use super::routes::{destination, ip, route_to};
use crate::host::family::Family;

/// One next hop of a unicast route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NextHop {
    /// The routing table.
    pub table: u32,
    /// The destination subnet.
    pub destination: IpNet,
    /// The index of the output interface.
    pub link: u32,
    /// The router, which may have an IPv6 address on an IPv4 route; `None` = directly connected.
    pub router: Option<IpAddr>,
    /// The route's MTU in bytes; 0 = that of the interface.
    pub mtu: u32,
}

impl Route {
    /// Calls `visit` with each usable next hop of a family and its route's metric, without keeping
    /// them in memory. A next hop may be visited twice. Skips routes that encapsulate packets.
    pub fn visit_hops(&self, family: Family, visit: impl FnMut(NextHop, u32)) -> io::Result<()> {
        let number = family.number().into();
        let visit = RefCell::new(visit);
        let visited = self.query(
            |handle| handle.route().dump().match_family(number).execute(),
            |route| {
                parse(&route, family, &mut *visit.borrow_mut());
                None::<()>
            },
        );
        visited.map(drop)
    }

    /// Adds or replaces the route to the destination of `hop`.
    pub fn set_hop(&self, hop: NextHop) -> io::Result<()> {
        let route = route_to(hop.destination).table_id(hop.table);
        let mut route = match hop.router {
            // The router's subnet may be missing from the tables that the kernel would check.
            Some(_) => route.onlink(),
            None => route.scope(RouteScope::Link),
        };
        let attributes = &mut route.get_mut().attributes;
        attributes.push(RouteAttribute::Oif(hop.link));
        attributes.extend(hop.router.map(|router| match (router, hop.destination) {
            (IpAddr::V6(router), IpNet::V4(_)) => RouteAttribute::Via(RouteVia::Inet6(router)),
            _ => RouteAttribute::Gateway(router.into()),
        }));
        if hop.mtu > 0 {
            attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(hop.mtu)]));
        }
        self.add_route(route, true)
    }

    /// Removes the route to the destination of `hop`. Succeeds if it is already gone.
    pub fn remove_hop(&self, hop: NextHop) -> io::Result<()> {
        let route = route_to(hop.destination).table_id(hop.table);
        // In a delete request, these values match any protocol and any scope.
        let route = route.protocol(RouteProtocol::Unspec);
        self.delete_route(route.scope(RouteScope::Nowhere))
    }
}

pub(super) fn parse(route: &RouteMessage, family: Family, visit: &mut impl FnMut(NextHop, u32)) {
    let unusable = RouteFlags::Cloned | RouteFlags::Dead;
    if route.header.kind != RouteType::Unicast || route.header.flags.intersects(unusable) {
        return;
    }
    let mut hop = NextHop {
        destination: destination(route).map_or(family.all(), |(_, net)| net),
        ..NextHop::default()
    };
    let (mut metric, mut others, mut encapsulates) = (0, &[][..], false);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Table(table) => hop.table = *table,
            RouteAttribute::Oif(link) => hop.link = *link,
            RouteAttribute::Gateway(addr) => hop.router = ip(addr),
            RouteAttribute::Via(RouteVia::Inet6(addr)) => hop.router = Some((*addr).into()),
            RouteAttribute::EncapType(_) => encapsulates = true,
            RouteAttribute::Priority(priority) => metric = *priority,
            RouteAttribute::MultiPath(hops) => others = hops,
            RouteAttribute::Metrics(metrics) => {
                if let [RouteMetric::Mtu(mtu)] = metrics[..] {
                    hop.mtu = mtu;
                }
            }
            _ => {}
        }
    }
    for other in others {
        let (link, attributes) = (other.interface_index, &other.attributes);
        let dead = other.flags.contains(RouteNextHopFlags::Dead);
        let encapsulates = |it: &_| matches!(it, RouteNextHopAttribute::EncapType(_));
        if link != 0 && !dead && !attributes.iter().any(encapsulates) {
            let router = attributes.iter().find_map(router);
            visit(
                NextHop {
                    link,
                    router,
                    ..hop
                },
                metric,
            );
        }
    }
    if hop.link != 0 && !encapsulates {
        visit(hop, metric);
    }
}

fn router(attribute: &RouteNextHopAttribute) -> Option<IpAddr> {
    match attribute {
        RouteNextHopAttribute::Gateway(addr) => ip(addr),
        RouteNextHopAttribute::Via(RouteVia::Inet6(addr)) => Some((*addr).into()),
        _ => None,
    }
}
