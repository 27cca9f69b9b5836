//! Creates virtual network interfaces: bridge, veth, macvlan, VXLAN and WireGuard.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVeth, MacVlanMode};
use rtnetlink::{
    LinkBridge, LinkMacVlan, LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVxlan, LinkWireguard,
};

use super::connection::Route;
use super::links::{Mac, Vxlan};
use crate::host::netlink::ignore_exists;

/// One end of a veth pair, or a macvlan interface.
#[derive(Clone, Copy, Debug)]
pub struct VethEnd<'a> {
    /// Name within its namespace.
    pub name: &'a str,
    /// The MAC address; `None` lets the kernel choose.
    pub mac: Option<Mac>,
    /// The namespace to create this end in. `None` means the namespace of the netlink socket.
    pub netns: Option<BorrowedFd<'a>>,
    /// The index of the bridge to attach this end to.
    pub master: Option<u32>,
    /// The interface group, which allows removing several interfaces at once.
    pub group: u32,
}

impl VethEnd<'_> {
    fn describe<T>(self, link: LinkMessageBuilder<T>, mtu: u32) -> LinkMessageBuilder<T> {
        let mut link = link.name(self.name).mtu(mtu).link_group(self.group);
        if let Some(mac) = self.mac {
            link = link.address(mac.into());
        }
        if let Some(netns) = self.netns {
            link = link.setns_by_fd(netns.as_raw_fd());
        }
        if let Some(master) = self.master {
            link = link.controller(master);
        }
        link
    }
}

impl Route {
    /// Creates a bridge and brings it up. Succeeds if it already exists.
    pub fn add_bridge(&self, name: &str, mtu: u32, mac: Option<Mac>) -> io::Result<()> {
        self.add_bridge_to(0, name, mtu, mac)
    }

    /// Creates a bridge in an interface group and brings it up. Succeeds if it already exists.
    pub fn add_bridge_to(
        &self,
        group: u32,
        name: &str,
        mtu: u32,
        mac: Option<Mac>,
    ) -> io::Result<()> {
        let mut bridge = LinkBridge::new(name).link_group(group).mtu(mtu);
        if let Some(mac) = mac {
            bridge = bridge.address(mac.into());
        }
        ignore_exists(self.add_link(bridge.mcast_snooping(false).up()))
    }

    /// Creates a veth pair with its final names and namespaces in one request. The end given by
    /// `far` stays down, because the kernel cannot bring it up in the same request.
    pub fn add_veth(&self, near: VethEnd<'_>, far: VethEnd<'_>, mtu: u32) -> io::Result<()> {
        let peer = far.describe(LinkMessageBuilder::<LinkUnspec>::new(), mtu);
        let pair = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer.build())]));
        self.add_link(near.describe(pair, mtu).up())
    }

    /// Creates a macvlan interface on `parent`. Uses bridge mode, so that macvlan interfaces with
    /// the same parent can reach each other.
    pub fn add_macvlan(&self, parent: u32, end: VethEnd<'_>, mtu: u32) -> io::Result<()> {
        let macvlan = LinkMessageBuilder::<LinkMacVlan>::new_with_info_kind(InfoKind::MacVlan)
            .link(parent)
            .mode(MacVlanMode::Bridge);
        self.add_link(end.describe(macvlan, mtu))
    }

    /// Creates a VXLAN device in `netns` whose UDP socket is in this socket's namespace. Uses a
    /// single request, so that a crash cannot leave the device in the wrong namespace.
    pub fn add_vxlan(
        &self,
        name: &str,
        vxlan: Vxlan,
        mtu: u32,
        netns: BorrowedFd<'_>,
    ) -> io::Result<()> {
        let device = LinkVxlan::new(name, vxlan.vni)
            .mtu(mtu)
            .setns_by_fd(netns.as_raw_fd())
            .port(vxlan.port)
            .learning(false)
            .proxy(true);
        self.add_link(match vxlan.local {
            IpAddr::V4(local) => device.local(local),
            IpAddr::V6(local) => device.local6(local),
        })
    }

    /// Creates a WireGuard device in `netns` whose UDP socket is in this namespace. Fails with
    /// `EOPNOTSUPP` if the kernel has no WireGuard.
    pub fn add_wireguard(&self, name: &str, netns: BorrowedFd<'_>) -> io::Result<()> {
        self.add_link(LinkWireguard::new(name).setns_by_fd(netns.as_raw_fd()))
    }

    fn add_link<T>(&self, link: LinkMessageBuilder<T>) -> io::Result<()> {
        self.request(|handle| handle.link().add(link.build()).execute())
    }
}
