//! Lists, adds, removes and looks up routes.

use std::io;
use std::net::IpAddr;

use futures::{TryFutureExt as _, future};
use ipnet::IpNet;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::{RouteLookupRequest, RouteMessageBuilder};

use super::connection::Route;
use crate::host::family::Family;
use crate::host::netlink::{ignore_exists, ignore_gone};

/// The metric of a route that applies only if no other route to its destination exists.
const FALLBACK_METRIC: u32 = 4096;
/// The metric of the connected route that the kernel adds with an IPv6 address.
const CONNECTED_IPV6_METRIC: u32 = 256;

/// The parameters of a route to add.
#[derive(Clone, Copy, Debug, Default)]
pub struct NewRoute {
    /// The index of the output interface.
    pub link: u32,
    /// The destination subnet.
    pub destination: IpNet,
    /// The next hop; `None` = directly connected.
    pub gateway: Option<IpAddr>,
    /// The preferred source address; `None` lets the kernel choose.
    pub source: Option<IpAddr>,
    /// The route's MTU in bytes; 0 = that of the interface.
    pub mtu: u32,
    /// Whether the route replaces the connected route that the kernel adds with an address.
    pub connected: bool,
}

impl NewRoute {
    fn builder(self) -> RouteMessageBuilder<IpAddr> {
        let mut route = route_to(self.destination).output_interface(self.link);
        route = match self.gateway {
            Some(gateway) => route.gateway(gateway),
            None => route.scope(RouteScope::Link),
        };
        if let Some(source) = self.source {
            route = route.pref_source(source);
        }
        if self.connected {
            route = route.protocol(RouteProtocol::Kernel);
            if self.destination.addr().is_ipv6() {
                route = route.priority(CONNECTED_IPV6_METRIC);
            }
        }
        if self.mtu > 0 {
            let metrics = RouteAttribute::Metrics(vec![RouteMetric::Mtu(self.mtu)]);
            route.get_mut().attributes.push(metrics);
        }
        route
    }
}

impl Route {
    /// Lists the output interface index and destination of all routes except default routes. The
    /// index is 0 if the route has no output interface or more than one.
    pub fn routes(&self) -> io::Result<Vec<(u32, IpNet)>> {
        self.dump_routes(destination)
    }

    /// Like [`Self::routes`], but without local, broadcast, multicast and rejecting routes.
    pub fn unicast_routes(&self) -> io::Result<Vec<(u32, IpNet)>> {
        self.dump_routes(unicast_destination)
    }

    /// Returns the main table's default gateway, preferring IPv4 if both families have one.
    pub fn default_gateway(&self) -> io::Result<Option<IpAddr>> {
        let gateways = self.dump_routes(|route| {
            let is_main = route.header.table == libc::RT_TABLE_MAIN;
            gateway(route).filter(|_| is_main && route.header.destination_prefix_length == 0)
        })?;
        Ok(gateways.first().copied())
    }

    /// Returns the output interface and next hop for `addr` (`ip route get`); `None` if unroutable.
    pub fn lookup_route(&self, addr: IpAddr) -> Option<(u32, Option<IpAddr>)> {
        let query = RouteMessageBuilder::<IpAddr>::new()
            .destination_prefix(addr, IpNet::from(addr).prefix_len())
            .build();
        let found = self.query(
            |handle| {
                let request = handle.route().lookup(query.clone());
                future::ready(request.map(RouteLookupRequest::execute)).try_flatten_stream()
            },
            |route| Some((output_interface(&route)?, gateway(&route))),
        );
        found.ok()?.pop()
    }

    /// Adds or replaces a route via `gateway`, or a directly connected one.
    pub fn set_route(
        &self,
        link: u32,
        destination: IpNet,
        gateway: Option<IpAddr>,
    ) -> io::Result<()> {
        let route = NewRoute {
            link,
            destination,
            gateway,
            ..NewRoute::default()
        };
        self.write_route(route, true)
    }

    /// Adds a route. An existing route is overwritten only if `replace` is true.
    pub fn write_route(&self, route: NewRoute, replace: bool) -> io::Result<()> {
        self.add_route(route.builder(), replace)
    }

    /// Adds a directly connected route to `table`. Succeeds if it already exists.
    pub fn set_route_in(&self, table: u8, link: u32, destination: IpNet) -> io::Result<()> {
        let route = route_to(destination).output_interface(link);
        self.add_route(route.scope(RouteScope::Link).table_id(table.into()), false)
    }

    /// Adds an `onlink` default route via `gateway` to `table`. If `table` is `None`, adds the
    /// route to the main table with a high metric, as a fallback.
    pub fn add_onlink_default_route(
        &self,
        link: u32,
        gateway: IpAddr,
        table: Option<u8>,
    ) -> io::Result<()> {
        let route = route_to(Family::of(gateway).all()).output_interface(link);
        let route = route.gateway(gateway).onlink();
        let route = match table {
            Some(table) => route.table_id(table.into()),
            None => route.priority(FALLBACK_METRIC),
        };
        self.add_route(route, false)
    }

    /// Adds a high-metric `unreachable` route, so that packets for `subnet` never fall through to
    /// the default route. Removes the route if `on` is false.
    pub fn set_unreachable_route(&self, subnet: IpNet, on: bool) -> io::Result<()> {
        let route = route_to(subnet)
            .kind(RouteType::Unreachable)
            .priority(FALLBACK_METRIC);
        if on {
            ignore_gone(self.add_route(route, true))
        } else {
            self.delete_route(route)
        }
    }

    /// Removes a route. Succeeds if it is already gone.
    pub fn remove_route(&self, link: u32, destination: IpNet) -> io::Result<()> {
        // In a delete request, these values match any protocol and any scope.
        let route = route_to(destination)
            .protocol(RouteProtocol::Unspec)
            .scope(RouteScope::Nowhere);
        self.delete_route(route.output_interface(link))
    }

    pub(super) fn add_route(
        &self,
        route: RouteMessageBuilder<IpAddr>,
        replace: bool,
    ) -> io::Result<()> {
        ignore_exists(self.request(|handle| {
            if replace {
                handle.route().replace(route.build()).execute()
            } else {
                handle.route().add(route.build()).execute()
            }
        }))
    }

    pub(super) fn delete_route(&self, route: RouteMessageBuilder<IpAddr>) -> io::Result<()> {
        ignore_gone(self.request(|handle| handle.route().del(route.build()).execute()))
    }

    /// Dumps all routing tables, IPv4 first.
    fn dump_routes<T>(&self, parse: impl Fn(&RouteMessage) -> Option<T>) -> io::Result<Vec<T>> {
        self.query(
            |handle| handle.route().dump().execute(),
            |route| parse(&route),
        )
    }
}

/// Returns a message builder for a static unicast route in the main table.
pub(super) fn route_to(destination: IpNet) -> RouteMessageBuilder<IpAddr> {
    RouteMessageBuilder::<IpAddr>::new_static()
        .destination_prefix(destination.network(), destination.prefix_len())
}

/// Returns the output interface (0 if there is none) and destination; `None` for a default route.
pub(super) fn destination(route: &RouteMessage) -> Option<(u32, IpNet)> {
    let addr = route.attributes.iter().find_map(|it| match it {
        RouteAttribute::Destination(addr) => ip(addr),
        _ => None,
    })?;
    let net = IpNet::new(addr, route.header.destination_prefix_length).ok()?;
    Some((output_interface(route).unwrap_or(0), net))
}

pub(super) fn unicast_destination(route: &RouteMessage) -> Option<(u32, IpNet)> {
    let header = &route.header;
    destination(route)
        .filter(|_| header.kind == RouteType::Unicast && header.table != libc::RT_TABLE_LOCAL)
}

fn output_interface(route: &RouteMessage) -> Option<u32> {
    route.attributes.iter().find_map(|it| match it {
        RouteAttribute::Oif(index) => Some(*index),
        _ => None,
    })
}

fn gateway(route: &RouteMessage) -> Option<IpAddr> {
    route.attributes.iter().find_map(|it| match it {
        RouteAttribute::Gateway(addr) => ip(addr),
        _ => None,
    })
}

pub(super) fn ip(addr: &RouteAddress) -> Option<IpAddr> {
    match *addr {
        RouteAddress::Inet(addr) => Some(addr.into()),
        RouteAddress::Inet6(addr) => Some(addr.into()),
        _ => None,
    }
}
