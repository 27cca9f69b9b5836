//! Neighbour (ARP and NDP) entries, and the FDB entries of bridges and VXLAN devices.

use std::io;
use std::net::IpAddr;

use super::super::family::{Family, octets};
use super::super::netlink::{ACK, CREATE, DUMP, REPLACE, Request, attribute, ignore_gone};
use super::{
    AF_BRIDGE, BOTH, Mac, NDA_DST, NDA_LLADDR, Route, neighbour_in, parse_neighbour,
    parse_neighbour_in,
};

fn neighbour_header(family: u8, index: u32, state: u16, flags: u8) -> [u8; 12] {
    let mut header = [0; 12];
    header[0] = family;
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    header[8..10].copy_from_slice(&state.to_ne_bytes());
    header[10] = flags;
    header
}

impl Route {
    /// Adds or replaces a permanent neighbour.
    pub fn set_neighbour(&self, index: u32, addr: IpAddr, mac: Mac) -> io::Result<()> {
        let family = Family::of(addr).number();
        self.call(|request| {
            request
                .message(
                    libc::RTM_NEWNEIGH,
                    ACK | CREATE | REPLACE,
                    &neighbour_header(family, index, libc::NUD_PERMANENT, 0),
                )
                .attr(NDA_DST, &octets(addr))
                .attr(NDA_LLADDR, &mac);
        })
    }

    /// Removes a neighbour. Succeeds if it is already gone.
    pub fn remove_neighbour(&self, index: u32, addr: IpAddr) -> io::Result<()> {
        let family = Family::of(addr).number();
        ignore_gone(self.call(|request| {
            request
                .message(
                    libc::RTM_DELNEIGH,
                    ACK,
                    &neighbour_header(family, index, 0, 0),
                )
                .attr(NDA_DST, &octets(addr));
        }))
    }

    /// Adds or replaces the FDB entry of a VXLAN device that maps `mac` to `vtep`.
    pub fn set_forwarding(&self, index: u32, mac: Mac, vtep: IpAddr) -> io::Result<()> {
        self.call(|request| {
            request
                .message(
                    libc::RTM_NEWNEIGH,
                    ACK | CREATE | REPLACE,
                    &neighbour_header(AF_BRIDGE, index, libc::NUD_PERMANENT, libc::NTF_SELF),
                )
                .attr(NDA_LLADDR, &mac)
                .attr(NDA_DST, &octets(vtep));
        })
    }

    /// Removes an FDB entry of a VXLAN device. Succeeds if it is already gone.
    pub fn remove_forwarding(&self, index: u32, mac: Mac) -> io::Result<()> {
        ignore_gone(self.call(|request| {
            request
                .message(
                    libc::RTM_DELNEIGH,
                    ACK,
                    &neighbour_header(AF_BRIDGE, index, 0, libc::NTF_SELF),
                )
                .attr(NDA_LLADDR, &mac);
        }))
    }

    /// Adds or replaces the static FDB entry of a bridge that maps `mac` to `port`.
    pub fn set_bridge_fdb(&self, port: u32, mac: Mac) -> io::Result<()> {
        self.call(|request| {
            request
                .message(
                    libc::RTM_NEWNEIGH,
                    ACK | CREATE | REPLACE,
                    &neighbour_header(AF_BRIDGE, port, libc::NUD_NOARP, libc::NTF_MASTER),
                )
                .attr(NDA_LLADDR, &mac);
        })
    }

    /// Removes a bridge's FDB entry for `mac` if it points to `port`. Succeeds if there is none.
    pub fn remove_bridge_fdb(&self, port: u32, mac: Mac) -> io::Result<()> {
        ignore_gone(self.call(|request| {
            request
                .message(
                    libc::RTM_DELNEIGH,
                    ACK,
                    &neighbour_header(AF_BRIDGE, port, 0, libc::NTF_MASTER),
                )
                .attr(NDA_LLADDR, &mac);
        }))
    }

    /// Lists the permanent neighbours as (interface index, IP address, MAC address).
    pub fn neighbours(&self) -> io::Result<Vec<(u32, IpAddr, Mac)>> {
        self.neighbour_dump(BOTH, parse_neighbour)
    }

    /// Lists the FDB entries of all VXLAN devices as (interface index, MAC address, VTEP).
    pub fn forwarding(&self) -> io::Result<Vec<(u32, Mac, IpAddr)>> {
        let found = self.neighbour_dump(AF_BRIDGE, parse_neighbour)?;
        Ok(found
            .into_iter()
            .map(|(index, vtep, mac)| (index, mac, vtep))
            .collect())
    }

    /// Lists the permanent and learned neighbours as (interface index, IP address, MAC address).
    pub fn known_neighbours(&self) -> io::Result<Vec<(u32, IpAddr, Mac)>> {
        self.neighbour_dump(BOTH, |payload| {
            parse_neighbour_in(!libc::NUD_NOARP, payload)
        })
    }

    /// Lists the static FDB entries of all bridges as (MAC address, port index).
    pub fn bridge_fdb(&self) -> io::Result<Vec<(Mac, u32)>> {
        const NDA_MASTER: u16 = 9;
        self.neighbour_dump(AF_BRIDGE, |payload| {
            let (port, body) = neighbour_in(libc::NUD_NOARP, payload)?;
            attribute(body, NDA_MASTER)?;
            Some((attribute(body, NDA_LLADDR)?.try_into().ok()?, port))
        })
    }

    /// Adds a proxy neighbour entry for `addr` on an interface, or removes it if `on` is false.
    pub fn set_proxy(&self, index: u32, addr: IpAddr, on: bool) -> io::Result<()> {
        let (kind, flags) = if on {
            (libc::RTM_NEWNEIGH, ACK | CREATE)
        } else {
            (libc::RTM_DELNEIGH, ACK)
        };
        let header = neighbour_header(
            Family::of(addr).number(),
            index,
            libc::NUD_PERMANENT,
            libc::NTF_PROXY,
        );
        ignore_gone(self.call(|request| {
            request
                .message(kind, flags, &header)
                .attr(NDA_DST, &octets(addr));
        }))
    }

    fn neighbour_dump<T>(
        &self,
        family: u8,
        parse: impl Fn(&[u8]) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let mut request = Request::default();
        request.message(libc::RTM_GETNEIGH, DUMP, &neighbour_header(family, 0, 0, 0));
        self.socket.dump(&request, parse)
    }
}
