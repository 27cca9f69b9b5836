//! Lists, configures and removes network interfaces.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use rtnetlink::packet_core::DefaultNla;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::{
    InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoVxlan, LinkAttribute, LinkExtMask,
    LinkFlags, LinkInfo, LinkMessage,
};
use rtnetlink::{
    Handle, LinkBridge, LinkBridgePort, LinkGetRequest, LinkMessageBuilder, LinkUnspec,
};

use super::connection::Route;
use crate::host::netlink::ignore_gone;

/// A MAC address.
pub type Mac = [u8; 6];

/// A network interface, as listed by the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// The interface index in its namespace.
    pub index: u32,
    /// The interface name in its namespace.
    pub name: String,
    /// The MTU, in bytes.
    pub mtu: u32,
    /// The MAC address, if the interface has a 6-byte hardware address.
    pub mac: Option<Mac>,
    /// The index of the bridge that the interface is a port of.
    pub master: Option<u32>,
    /// The (isolated, hairpin) flags of a bridge port.
    pub port: Option<(bool, bool)>,
    /// Whether the interface is administratively up.
    pub up: bool,
    /// The interface type, such as "bridge" or "veth"; empty for hardware.
    pub kind: String,
    /// The VXLAN parameters; `None` if this is not a VXLAN device.
    pub vxlan: Option<Vxlan>,
    /// The interface group; 0 = none.
    pub group: u32,
}

/// The parameters that identify a VXLAN device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vxlan {
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The source address of encapsulated packets.
    pub local: IpAddr,
    /// The destination UDP port of encapsulated packets.
    pub port: u16,
}

impl Route {
    /// Lists all interfaces.
    pub fn links(&self) -> io::Result<Vec<Link>> {
        self.query(|handle| get(&handle).execute(), |link| Some(parse(link)))
    }

    /// Returns the interface with this name or alternative name, if it exists.
    pub fn link(&self, name: &str) -> io::Result<Option<Link>> {
        let found = self.query(
            |handle| get_named(&handle, name).execute(),
            |link| Some(parse(link)),
        );
        match found {
            Ok(mut found) => Ok(found.pop()),
            Err(error) => ignore_gone(Err(error)).map(|()| None),
        }
    }

    /// Like [`Self::link`], but a missing link is an error.
    pub fn existing_link(&self, name: &str) -> io::Result<Link> {
        Ok(self.link(name)?.ok_or(io::ErrorKind::NotFound)?)
    }

    /// Makes an interface a port of a bridge, and brings it up.
    pub fn enslave(&self, index: u32, master: u32) -> io::Result<()> {
        self.change_link(LinkUnspec::new_with_ifindex(index).controller(master).up())
    }

    /// Brings an interface up.
    pub fn set_up(&self, index: u32) -> io::Result<()> {
        self.change_link(LinkUnspec::new_with_ifindex(index).up())
    }

    /// Sets the MAC address of an interface.
    pub fn set_mac(&self, index: u32, mac: Mac) -> io::Result<()> {
        self.change_link(LinkUnspec::new_with_ifindex(index).address(mac.into()))
    }

    /// Sets the MTU of an interface.
    pub fn set_mtu(&self, index: u32, mtu: u32) -> io::Result<()> {
        self.change_link(LinkUnspec::new_with_ifindex(index).mtu(mtu))
    }

    /// Renames an interface, which must be down.
    pub fn rename(&self, index: u32, name: &str) -> io::Result<()> {
        self.change_link(LinkUnspec::new_with_ifindex(index).name(name))
    }

    /// Passes this bridge's IPv6 traffic to netfilter, regardless of the host-wide setting.
    pub fn filter_bridged_ipv6(&self, bridge: u32) -> io::Result<()> {
        let link = LinkMessageBuilder::<LinkBridge>::new_with_info_kind(InfoKind::Bridge);
        self.change_link(link.ifindex(bridge).nf_call_ip6tables(true))
    }

    /// Sets the flags of a bridge port. An `isolated` port reaches the bridge but no other isolated
    /// port; a `hairpin` port can receive frames that it has sent.
    pub fn set_port(&self, index: u32, isolated: bool, hairpin: bool) -> io::Result<()> {
        let port = LinkBridgePort::new(index);
        self.change_link(port.isolated(isolated).hairpin(hairpin))
    }

    /// Disables MAC address learning on a bridge port.
    pub fn stop_learning(&self, index: u32) -> io::Result<()> {
        self.change_link(LinkBridgePort::new(index).learning(false))
    }

    /// Removes an interface. Succeeds if it is already gone.
    pub fn remove_link(&self, name: &str) -> io::Result<()> {
        self.delete_links(LinkUnspec::new_with_name(name))
    }

    /// Removes all interfaces of a group in one request, so that the kernel waits for only one RCU
    /// grace period. Succeeds if the group is empty.
    pub fn remove_group(&self, group: u32) -> io::Result<()> {
        self.delete_links(LinkMessageBuilder::<LinkUnspec>::new().link_group(group))
    }

    fn change_link<T>(&self, change: LinkMessageBuilder<T>) -> io::Result<()> {
        self.request(|handle| handle.link().change(change.build()).execute())
    }

    fn delete_links(&self, selector: LinkMessageBuilder<LinkUnspec>) -> io::Result<()> {
        let message = selector.build();
        ignore_gone(self.request(|handle| handle.link().del(message).execute()))
    }
}

/// Starts a query for interfaces. Omits IPv6 statistics, which are slow to sum over all CPUs.
fn get(handle: &Handle) -> LinkGetRequest {
    let request = handle.link().dump();
    request.set_filter_mask(AddressFamily::Unspec, LinkExtMask::SkipStats)
}

/// Starts a query for one interface. The name is a raw attribute because `match_name` discards the
/// reply if the kernel found the interface by an alternative name.
fn get_named(handle: &Handle, name: &str) -> LinkGetRequest {
    let name = DefaultNla::new(libc::IFLA_IFNAME, [name.as_bytes(), b"\0"].concat());
    // With index 0, the request is not a dump, and the kernel searches by name.
    let mut request = get(handle).match_ifindex(0);
    request
        .message_mut()
        .attributes
        .push(LinkAttribute::Other(name));
    request
}

pub(super) fn parse(message: LinkMessage) -> Link {
    let mut link = Link {
        index: message.header.index,
        up: message.header.flags.contains(LinkFlags::Up),
        ..Link::default()
    };
    for attribute in message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name = name,
            LinkAttribute::Mtu(mtu) => link.mtu = mtu,
            LinkAttribute::Address(address) => link.mac = address.try_into().ok(),
            LinkAttribute::Controller(master) => link.master = Some(master),
            LinkAttribute::Group(group) => link.group = group,
            LinkAttribute::LinkInfo(infos) => {
                infos.iter().for_each(|info| parse_info(&mut link, info));
            }
            _ => {}
        }
    }
    link
}

fn parse_info(link: &mut Link, info: &LinkInfo) {
    match info {
        LinkInfo::Kind(kind) => link.kind = kind.to_string(),
        LinkInfo::Data(InfoData::Vxlan(settings)) => link.vxlan = parse_vxlan(settings),
        LinkInfo::PortData(InfoPortData::BridgePort(settings)) => {
            link.port = Some((
                settings.contains(&InfoBridgePort::Isolated(true)),
                settings.contains(&InfoBridgePort::HairpinMode(true)),
            ));
        }
        _ => {}
    }
}

fn parse_vxlan(settings: &[InfoVxlan]) -> Option<Vxlan> {
    let (mut vni, mut port, mut local) = (None, None, Ipv4Addr::UNSPECIFIED.into());
    for setting in settings {
        match *setting {
            InfoVxlan::Id(id) => vni = Some(id),
            InfoVxlan::Port(number) => port = Some(number),
            InfoVxlan::Local(addr) => local = addr.into(),
            InfoVxlan::Local6(addr) => local = addr.into(),
            _ => {}
        }
    }
    Some(Vxlan {
        vni: vni?,
        local,
        port: port?,
    })
}
