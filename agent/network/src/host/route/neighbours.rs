//! Neighbour (ARP and NDP) entries, and the FDB entries of bridges and VXLAN devices.

use std::io;
use std::net::IpAddr;

use libc::{NUD_NOARP, NUD_PERMANENT};
use rtnetlink::NeighbourMessageBuilder;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};

use super::connection::Route;
use super::links::Mac;
use crate::host::netlink::ignore_gone;

/// A neighbour or FDB entry, as listed by the kernel.
pub(super) struct Entry {
    index: u32,
    /// A set of `NUD_*` bits.
    state: u16,
    mac: Mac,
    /// The neighbour's IP address, or the VTEP of a VXLAN FDB entry.
    addr: Option<IpAddr>,
    /// Whether the entry is in the FDB of the interface's bridge, instead of the interface's own.
    in_bridge: bool,
}

impl Route {
    /// Lists the permanent neighbours as (interface index, IP address, MAC address).
    pub fn neighbours(&self) -> io::Result<Vec<(u32, IpAddr, Mac)>> {
        self.entries(AddressFamily::Unspec, NUD_PERMANENT, |entry| {
            Some((entry.index, entry.addr?, entry.mac))
        })
    }

    /// Lists the permanent and learned neighbours as (interface index, IP address, MAC address).
    pub fn known_neighbours(&self) -> io::Result<Vec<(u32, IpAddr, Mac)>> {
        self.entries(AddressFamily::Unspec, !NUD_NOARP, |entry| {
            Some((entry.index, entry.addr?, entry.mac))
        })
    }

    /// Adds or replaces a permanent neighbour.
    pub fn set_neighbour(&self, index: u32, addr: IpAddr, mac: Mac) -> io::Result<()> {
        self.set_entry(neighbour(index, addr).link_layer_address(&mac))
    }

    /// Makes the kernel look up a neighbour's MAC address, without waiting for the answer.
    pub fn resolve_neighbour(&self, index: u32, addr: IpAddr) -> io::Result<()> {
        let entry = neighbour(index, addr).state(NeighbourState::None);
        self.set_entry(entry.flags(NeighbourFlags::Use))
    }

    /// Removes a neighbour. Succeeds if it is already gone.
    pub fn remove_neighbour(&self, index: u32, addr: IpAddr) -> io::Result<()> {
        self.delete_entry(neighbour(index, addr))
    }

    /// Adds a proxy neighbour entry for `addr` on an interface, or removes it if `on` is false.
    pub fn set_proxy(&self, index: u32, addr: IpAddr, on: bool) -> io::Result<()> {
        let entry = neighbour(index, addr).flags(NeighbourFlags::Proxy);
        if on {
            ignore_gone(self.set_entry(entry))
        } else {
            self.delete_entry(entry)
        }
    }

    /// Lists the FDB entries of all VXLAN devices as (interface index, MAC address, VTEP).
    pub fn forwarding(&self) -> io::Result<Vec<(u32, Mac, IpAddr)>> {
        self.entries(AddressFamily::Bridge, NUD_PERMANENT, |entry| {
            Some((entry.index, entry.mac, entry.addr?))
        })
    }

    /// Adds or replaces the FDB entry of a VXLAN device that maps `mac` to `vtep`.
    pub fn set_forwarding(&self, index: u32, mac: Mac, vtep: IpAddr) -> io::Result<()> {
        self.set_entry(fdb_entry(index, mac, NeighbourFlags::Own).destination(vtep))
    }

    /// Removes an FDB entry of a VXLAN device. Succeeds if it is already gone.
    pub fn remove_forwarding(&self, index: u32, mac: Mac) -> io::Result<()> {
        self.delete_entry(fdb_entry(index, mac, NeighbourFlags::Own))
    }

    /// Lists the static FDB entries of all bridges as (MAC address, port index).
    pub fn bridge_fdb(&self) -> io::Result<Vec<(Mac, u32)>> {
        self.entries(AddressFamily::Bridge, NUD_NOARP, |entry| {
            entry.in_bridge.then_some((entry.mac, entry.index))
        })
    }

    /// Adds or replaces the static FDB entry of a bridge that maps `mac` to `port`.
    pub fn set_bridge_fdb(&self, port: u32, mac: Mac) -> io::Result<()> {
        let entry = fdb_entry(port, mac, NeighbourFlags::Controller);
        self.set_entry(entry.state(NeighbourState::NoArp))
    }

    /// Removes a bridge's FDB entry for `mac` if it points to `port`. Succeeds if there is none.
    pub fn remove_bridge_fdb(&self, port: u32, mac: Mac) -> io::Result<()> {
        self.delete_entry(fdb_entry(port, mac, NeighbourFlags::Controller))
    }

    /// Lists the entries of a family that are in one of `states`. `Unspec` selects IPv4 and IPv6.
    fn entries<T>(
        &self,
        family: AddressFamily,
        states: u16,
        select: impl Fn(Entry) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        self.query(
            |handle| handle.neighbour().dump().match_family(family).execute(),
            |message| select(parse(&message).filter(|entry| entry.state & states != 0)?),
        )
    }

    fn set_entry(&self, entry: NeighbourMessageBuilder) -> io::Result<()> {
        self.request(|handle| handle.neighbour().replace(entry.build()).execute())
    }

    fn delete_entry(&self, entry: NeighbourMessageBuilder) -> io::Result<()> {
        let key = entry.state(NeighbourState::None).build();
        ignore_gone(self.request(|handle| handle.neighbour().del(key).execute()))
    }
}

/// Returns a message builder for a permanent neighbour.
fn neighbour(index: u32, addr: IpAddr) -> NeighbourMessageBuilder {
    NeighbourMessageBuilder::new()
        .ifindex(index)
        .destination(addr)
}

/// Returns a message builder for a permanent FDB entry.
fn fdb_entry(index: u32, mac: Mac, flags: NeighbourFlags) -> NeighbourMessageBuilder {
    NeighbourMessageBuilder::new()
        .family(AddressFamily::Bridge)
        .ifindex(index)
        .flags(flags)
        .link_layer_address(&mac)
}

/// Returns `None` for an entry without a MAC address, such as an unresolved neighbour.
pub(super) fn parse(message: &NeighbourMessage) -> Option<Entry> {
    let (mut mac, mut addr, mut in_bridge) = (None, None, false);
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes[..].try_into().ok(),
            NeighbourAttribute::Destination(destination) => addr = ip(destination),
            NeighbourAttribute::Controller(_) => in_bridge = true,
            _ => {}
        }
    }
    Some(Entry {
        index: message.header.ifindex,
        state: message.header.state.into(),
        mac: mac?,
        addr,
        in_bridge,
    })
}

fn ip(addr: &NeighbourAddress) -> Option<IpAddr> {
    match addr {
        NeighbourAddress::Inet(addr) => Some((*addr).into()),
        NeighbourAddress::Inet6(addr) => Some((*addr).into()),
        _ => None,
    }
}
