//! Which Ethernet address an address has, and behind which port or node that is.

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

    /// Removes a neighbour. Already gone is success.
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

    /// Adds or replaces the tunnel address behind which a VXLAN device finds a MAC address.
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

    /// Removes it. Already gone is success.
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

    /// Tells a bridge, for good, behind which of its ports a MAC address is.
    pub fn set_station(&self, port: u32, mac: Mac) -> io::Result<()> {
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

    /// Takes it back, if the bridge has it behind that port. Already gone is success.
    pub fn remove_station(&self, port: u32, mac: Mac) -> io::Result<()> {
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

    /// Permanent neighbours of all links: link, address, MAC.
    pub fn neighbours(&self) -> io::Result<Vec<(u32, IpAddr, Mac)>> {
        self.neighbour_dump(BOTH, parse_neighbour)
    }

    /// Forwarding entries of all VXLAN devices: link, MAC, tunnel address.
    pub fn forwarding(&self) -> io::Result<Vec<(u32, Mac, IpAddr)>> {
        let found = self.neighbour_dump(AF_BRIDGE, parse_neighbour)?;
        Ok(found
            .into_iter()
            .map(|(index, vtep, mac)| (index, mac, vtep))
            .collect())
    }

    /// Neighbours that are permanent or were learned: link, address, MAC.
    pub fn known_neighbours(&self) -> io::Result<Vec<(u32, IpAddr, Mac)>> {
        self.neighbour_dump(BOTH, |payload| {
            parse_neighbour_in(!libc::NUD_NOARP, payload)
        })
    }

    /// What [`Route::set_station`] has told bridges: MAC, port.
    pub fn stations(&self) -> io::Result<Vec<(Mac, u32)>> {
        const NDA_MASTER: u16 = 9;
        self.neighbour_dump(AF_BRIDGE, |payload| {
            let (port, body) = neighbour_in(libc::NUD_NOARP, payload)?;
            attribute(body, NDA_MASTER)?;
            Some((attribute(body, NDA_LLADDR)?.try_into().ok()?, port))
        })
    }

    /// Answers on a link for an address that is behind this host, or (`false`) no longer.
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
