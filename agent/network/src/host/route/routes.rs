//! Adds, removes and looks up routes in the main routing table.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;

use super::super::family::{Family, address, octets};
use super::super::netlink::{
    ACK, CREATE, EXCL, REPLACE, Request, as_u32, attribute, ignore_exists, ignore_gone,
};
use super::Route;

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

fn header(destination: IpNet, protocol: u8, scope: u8) -> [u8; 12] {
    let mut header = [0; 12];
    header[0] = Family::of(destination.addr()).number();
    header[1] = destination.prefix_len();
    header[4..8].copy_from_slice(&[libc::RT_TABLE_MAIN, protocol, scope, libc::RTN_UNICAST]);
    header
}

impl Route {
    /// Adds or replaces a route via `gateway`, or a directly connected one.
    pub fn set_route(
        &self,
        link: u32,
        destination: IpNet,
        gateway: Option<IpAddr>,
    ) -> io::Result<()> {
        self.write_route(
            NewRoute {
                link,
                destination,
                gateway,
                ..NewRoute::default()
            },
            true,
        )
    }

    /// Adds a route. An existing route is overwritten only if `replace` is true.
    pub fn write_route(&self, route: NewRoute, replace: bool) -> io::Result<()> {
        const RTAX_MTU: u16 = 2;
        const CONNECTED_IPV6: u32 = 256;
        let scope = route
            .gateway
            .map_or(libc::RT_SCOPE_LINK, |_| libc::RT_SCOPE_UNIVERSE);
        let protocol = if route.connected {
            libc::RTPROT_KERNEL
        } else {
            libc::RTPROT_STATIC
        };
        let flags = ACK | CREATE | if replace { REPLACE } else { EXCL };
        ignore_exists(self.call(|request| {
            request
                .message(
                    libc::RTM_NEWROUTE,
                    flags,
                    &header(route.destination, protocol, scope),
                )
                .attr(libc::RTA_DST, &octets(route.destination.network()))
                .u32(libc::RTA_OIF, route.link);
            for (kind, addr) in [
                (libc::RTA_GATEWAY, route.gateway),
                (libc::RTA_PREFSRC, route.source),
            ] {
                if let Some(addr) = addr {
                    request.attr(kind, &octets(addr));
                }
            }
            if route.connected && route.destination.addr().is_ipv6() {
                request.u32(libc::RTA_PRIORITY, CONNECTED_IPV6);
            }
            if route.mtu > 0 {
                request.nest(libc::RTA_METRICS, |metrics| {
                    metrics.u32(RTAX_MTU, route.mtu);
                });
            }
        }))
    }

    /// Adds a high-metric `unreachable` route, so that packets for `subnet` never fall through to
    /// the default route. Removes the route if `on` is false.
    pub fn set_unreachable_route(&self, subnet: IpNet, on: bool) -> io::Result<()> {
        const LAST_RESORT: u32 = 4096;
        let (kind, flags) = if on {
            (libc::RTM_NEWROUTE, ACK | CREATE | REPLACE)
        } else {
            (libc::RTM_DELROUTE, ACK)
        };
        let mut header = header(subnet, libc::RTPROT_STATIC, libc::RT_SCOPE_UNIVERSE);
        header[7] = libc::RTN_UNREACHABLE;
        ignore_gone(self.call(|request| {
            request
                .message(kind, flags, &header)
                .attr(libc::RTA_DST, &octets(subnet.network()))
                .u32(libc::RTA_PRIORITY, LAST_RESORT);
        }))
    }

    /// Removes a route. Succeeds if it is already gone.
    pub fn remove_route(&self, link: u32, destination: IpNet) -> io::Result<()> {
        ignore_gone(self.call(|request| {
            request
                .message(
                    libc::RTM_DELROUTE,
                    ACK,
                    &header(destination, 0, libc::RT_SCOPE_NOWHERE),
                )
                .attr(libc::RTA_DST, &octets(destination.network()))
                .u32(libc::RTA_OIF, link);
        }))
    }

    /// Returns the output interface and next hop for `addr` (`ip route get`); `None` if unroutable.
    pub fn lookup_route(&self, addr: IpAddr) -> Option<(u32, Option<IpAddr>)> {
        let mut request = Request::default();
        request
            .message(libc::RTM_GETROUTE, ACK, &header(addr.into(), 0, 0))
            .attr(libc::RTA_DST, &octets(addr));
        let found = self.socket.dump(&request, |payload| {
            let body = payload.get(12..)?;
            Some((
                as_u32(attribute(body, libc::RTA_OIF)?)?,
                attribute(body, libc::RTA_GATEWAY).and_then(address),
            ))
        });
        found.ok()?.pop()
    }
}
