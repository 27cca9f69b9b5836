//! The subnets that the host already uses, which the cluster must not allocate.

use std::collections::BTreeSet;
use std::io;

use ipnet::IpNet;
use nix::net::if_::if_nametoindex;

use super::family::address;
use super::netlink::{DUMP, Request, Socket, as_u32, attribute};
use crate::OWN_LINKS;

/// Reads the subnets of the network namespace in which it was opened.
pub struct HostSubnets(Socket);

impl HostSubnets {
    /// Opens a netlink socket in the calling thread's network namespace.
    pub fn open() -> io::Result<Self> {
        Socket::open(libc::NETLINK_ROUTE).map(Self)
    }

    /// Returns the subnets of all routes and addresses, except on swarm's own interfaces. Blocks.
    pub fn read(&self) -> io::Result<BTreeSet<IpNet>> {
        let mut found = BTreeSet::new();
        let mut request = Request::default();
        // Dump all address families.
        request.message(libc::RTM_GETROUTE, DUMP, &[0; 12]);
        // Exclude swarm's own interfaces by name: after a restart, their subnets are not known yet.
        let ours = OWN_LINKS.map(|name| if_nametoindex(name).ok());
        let is_foreign = |link: Option<&[u8]>| {
            link.and_then(as_u32)
                .is_none_or(|link| !ours.contains(&Some(link)))
        };
        let routes = self.0.dump(&request, |route| {
            destination(route).filter(|_| is_foreign(attribute(&route[12..], libc::RTA_OIF)))
        });
        found.extend(routes?);
        let mut request = Request::default();
        request.message(libc::RTM_GETADDR, DUMP, &[0; 8]);
        let subnets = self.0.dump(&request, |address| {
            subnet(address).filter(|_| is_foreign(address.get(4..8)))
        });
        found.extend(subnets?);
        Ok(found)
    }
}

/// Returns the destination of an `RTM_NEWROUTE`, or `None` for a local or default route.
fn destination(payload: &[u8]) -> Option<IpNet> {
    let (table, kind) = (*payload.get(4)?, *payload.get(7)?);
    if kind != libc::RTN_UNICAST || table == libc::RT_TABLE_LOCAL {
        return None;
    }
    net(attribute(payload.get(12..)?, libc::RTA_DST)?, payload[1])
}

/// The subnet of an `RTM_NEWADDR`.
fn subnet(payload: &[u8]) -> Option<IpNet> {
    net(attribute(payload.get(8..)?, libc::IFA_ADDRESS)?, payload[1])
}

fn net(addr: &[u8], prefix: u8) -> Option<IpNet> {
    Some(IpNet::new(address(addr)?, prefix).ok()?.trunc())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_and_addresses_of_both_families_are_read() {
        let route = |table: u8, kind: u8, prefix: u8, addr: &[u8]| {
            let mut payload = vec![0, prefix, 0, 0, table, 0, 0, kind, 0, 0, 0, 0];
            payload.extend_from_slice(&(addr.len() as u16 + 4).to_ne_bytes());
            payload.extend_from_slice(&libc::RTA_DST.to_ne_bytes());
            payload.extend_from_slice(addr);
            destination(&payload).map(|net| net.to_string())
        };
        let (main, unicast) = (libc::RT_TABLE_MAIN, libc::RTN_UNICAST);
        let found = route(main, unicast, 16, &[10, 1, 0, 0]);
        assert_eq!(found.as_deref(), Some("10.1.0.0/16"));
        let mut v6 = [0; 16];
        v6[0] = 0xfd;
        let found = route(main, unicast, 64, &v6);
        assert_eq!(found.as_deref(), Some("fd00::/64"));
        assert_eq!(
            route(libc::RT_TABLE_LOCAL, unicast, 32, &[10, 1, 0, 1]),
            None
        );
        assert_eq!(route(main, libc::RTN_BLACKHOLE, 8, &[10, 0, 0, 0]), None);
        // Invalid prefix length, invalid address length, truncated messages.
        assert_eq!(route(main, unicast, 33, &[10, 1, 0, 0]), None);
        assert_eq!(route(main, unicast, 8, &[10, 1]), None);
        assert_eq!(destination(&[0; 5]), None);
        assert_eq!(subnet(&[0; 8]), None);
    }
}
