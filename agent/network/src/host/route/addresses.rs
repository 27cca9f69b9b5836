//! Lists and adds the IP addresses of interfaces.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};

use super::connection::Route;
use crate::host::netlink::ignore_exists;

impl Route {
    /// Lists all addresses except IPv6 link-local ones, with their interface index.
    pub fn addresses(&self) -> io::Result<Vec<(u32, IpNet)>> {
        self.query(|handle| handle.address().dump().execute(), |it| local(&it))
    }

    /// Lists the subnet of every address, with its interface index. For a point-to-point address,
    /// this is the peer's subnet.
    pub fn connected_subnets(&self) -> io::Result<Vec<(u32, IpNet)>> {
        self.query(|handle| handle.address().dump().execute(), |it| subnet(&it))
    }

    /// Adds an address to an interface. Succeeds if it already exists.
    pub fn add_address(&self, index: u32, addr: IpNet) -> io::Result<()> {
        ignore_exists(self.request(|handle| {
            let mut request = handle
                .address()
                .add_ip(index, addr.addr(), addr.prefix_len());
            let message = request.message_mut();
            // The kernel derives the subnet's broadcast address by itself.
            let is_broadcast = |it: &_| matches!(it, AddressAttribute::Broadcast(_));
            message.attributes.retain(|it| !is_broadcast(it));
            if addr.addr().is_ipv6() {
                // The address is known to be unique, so skip duplicate address detection.
                message.header.flags = AddressHeaderFlags::NoDad;
            }
            request.execute()
        }))
    }
}

/// Returns the interface index and the interface's own address, unless it is IPv6 link-local.
pub(super) fn local(message: &AddressMessage) -> Option<(u32, IpNet)> {
    let local = message.attributes.iter().find_map(|it| match it {
        AddressAttribute::Local(addr) => Some(*addr),
        _ => None,
    });
    // IPv6 has a separate local address only on point-to-point interfaces.
    let addr = local.or_else(|| prefix_address(message))?;
    if matches!(addr, IpAddr::V6(addr) if addr.is_unicast_link_local()) {
        return None;
    }
    let net = IpNet::new(addr, message.header.prefix_len).ok()?;
    Some((message.header.index, net))
}

/// Returns the interface index and the subnet that the address connects it to.
pub(super) fn subnet(message: &AddressMessage) -> Option<(u32, IpNet)> {
    let net = IpNet::new(prefix_address(message)?, message.header.prefix_len).ok()?;
    Some((message.header.index, net.trunc()))
}

/// Returns `IFA_ADDRESS`: the peer's address on a point-to-point interface, else the local one.
fn prefix_address(message: &AddressMessage) -> Option<IpAddr> {
    message.attributes.iter().find_map(|it| match it {
        AddressAttribute::Address(addr) => Some(*addr),
        _ => None,
    })
}
