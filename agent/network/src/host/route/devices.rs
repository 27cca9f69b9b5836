//! WireGuard and macvlan devices, which are created from one namespace for use in another.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use super::super::netlink::{ACK, CREATE, EXCL};
use super::{IFLA_INFO_DATA, IFLA_INFO_KIND, Route, VethEnd, link_header, write_end};

impl Route {
    /// Creates a WireGuard device in `netns` whose UDP socket is in this namespace. Fails with
    /// `EOPNOTSUPP` if the kernel has no WireGuard.
    pub fn add_wireguard(&self, name: &str, netns: BorrowedFd<'_>) -> io::Result<()> {
        self.call(|request| {
            request
                .message(
                    libc::RTM_NEWLINK,
                    ACK | CREATE | EXCL,
                    &link_header(0, 0, false),
                )
                .text(libc::IFLA_IFNAME, name)
                .u32(libc::IFLA_NET_NS_FD, netns.as_raw_fd() as u32)
                .nest(libc::IFLA_LINKINFO, |info| {
                    info.text(IFLA_INFO_KIND, "wireguard");
                });
        })
    }

    /// Renames an interface, which must be down.
    pub fn rename(&self, index: u32, name: &str) -> io::Result<()> {
        self.call(|request| {
            request
                .message(libc::RTM_NEWLINK, ACK, &link_header(0, index, false))
                .text(libc::IFLA_IFNAME, name);
        })
    }

    /// Creates a macvlan interface on `parent` in bridge mode, so that siblings reach each other.
    pub fn add_macvlan(&self, parent: u32, end: VethEnd<'_>, mtu: u32) -> io::Result<()> {
        const MODE: u16 = 1;
        const BRIDGE: u32 = 4;
        self.call(|request| {
            request.message(
                libc::RTM_NEWLINK,
                ACK | CREATE | EXCL,
                &link_header(0, 0, false),
            );
            write_end(request, end, mtu);
            request
                .u32(libc::IFLA_LINK, parent)
                .nest(libc::IFLA_LINKINFO, |info| {
                    info.text(IFLA_INFO_KIND, "macvlan")
                        .nest(IFLA_INFO_DATA, |data| {
                            data.u32(MODE, BRIDGE);
                        });
                });
        })
    }
}
