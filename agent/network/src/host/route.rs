//! An rtnetlink client for one namespace: interfaces, addresses, routes, neighbours, FDB and tc.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, BorrowedFd};

use ipnet::IpNet;

use super::family::{Family, address, octets};
use super::netlink::{
    ACK, CREATE, DUMP, EXCL, REPLACE, Request, Socket, as_text, as_u32, attribute, attributes,
    ignore_exists, ignore_gone,
};

mod devices;
mod neighbours;
mod routes;

pub use routes::NewRoute;

/// A MAC address.
pub type Mac = [u8; 6];

const AF_BRIDGE: u8 = libc::AF_BRIDGE as u8;
/// The address family that selects both IPv4 and IPv6 in a dump.
const BOTH: u8 = libc::AF_UNSPEC as u8;
const IFLA_VXLAN_ID: u16 = 1;
const IFLA_VXLAN_LOCAL: u16 = 4;
const IFLA_VXLAN_LEARNING: u16 = 7;
const IFLA_VXLAN_PROXY: u16 = 11;
const IFLA_VXLAN_PORT: u16 = 15;
const IFLA_VXLAN_LOCAL6: u16 = 17;
const IFLA_BRPORT_MODE: u16 = 4;
const IFLA_BRPORT_LEARNING: u16 = 8;
const IFLA_BRPORT_ISOLATED: u16 = 33;
const IFLA_BR_MCAST_SNOOPING: u16 = 23;
const VETH_INFO_PEER: u16 = 1;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_DATA: u16 = 2;
const IFLA_INFO_SLAVE_DATA: u16 = 5;
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;

/// A network interface, as listed by the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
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
    /// Set for VXLAN devices.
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
    /// UDP port.
    pub port: u16,
}

/// One end of a veth pair.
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

/// A policy routing rule (`ip rule`).
#[derive(Clone, Copy, Debug)]
pub struct RoutingRule<'a> {
    /// The address family.
    pub family: Family,
    /// The rule's priority; lower values are evaluated first.
    pub priority: u32,
    /// The routing table for matching packets.
    pub table: u8,
    /// Matches packets with this input interface.
    pub arrives_by: Option<&'a str>,
    /// Matches packets whose mark, read as an address, is in this subnet.
    pub marked: Option<IpNet>,
}

impl RoutingRule<'_> {
    fn write(&self, request: &mut Request, kind: u16, flags: u16) {
        const TO_TABLE: u8 = 1;
        const PRIORITY: u16 = 6;
        const ARRIVES_BY: u16 = 3;
        const MARK: u16 = 10;
        const MASK: u16 = 16;
        let mut header = [0; 12];
        header[0] = self.family.number();
        header[4] = self.table;
        header[7] = TO_TABLE;
        let message = request.message(kind, ACK | flags, &header);
        message.u32(PRIORITY, self.priority);
        if let Some(link) = self.arrives_by {
            message.text(ARRIVES_BY, link);
        }
        if let Some(net) = self.marked {
            message
                .attr(MARK, &octets(net.network()))
                .attr(MASK, &octets(net.netmask()));
        }
    }
}

/// An rtnetlink socket, bound to the namespace where it was opened.
#[derive(Debug)]
pub struct Route {
    socket: Socket,
}

fn link_header(family: u8, index: u32, up: bool) -> [u8; 16] {
    let mut header = [0; 16];
    header[0] = family;
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    let flags = u32::from(up) * libc::IFF_UP as u32;
    header[8..12].copy_from_slice(&flags.to_ne_bytes());
    header[12..16].copy_from_slice(&flags.to_ne_bytes());
    header
}

fn write_end(request: &mut Request, end: VethEnd<'_>, mtu: u32) {
    request
        .text(libc::IFLA_IFNAME, end.name)
        .u32(libc::IFLA_MTU, mtu);
    if let Some(mac) = end.mac {
        request.attr(libc::IFLA_ADDRESS, &mac);
    }
    if let Some(netns) = end.netns {
        request.u32(libc::IFLA_NET_NS_FD, netns.as_raw_fd() as u32);
    }
    if let Some(master) = end.master {
        request.u32(libc::IFLA_MASTER, master);
    }
    request.u32(libc::IFLA_GROUP, end.group);
}

fn address_header(addr: IpNet, index: u32) -> [u8; 8] {
    let mut header = [0; 8];
    header[0] = Family::of(addr.addr()).number();
    header[1] = addr.prefix_len();
    if let IpNet::V6(_) = addr {
        // The address is known to be unique, so skip duplicate address detection.
        header[2] = libc::IFA_F_NODAD as u8;
    }
    header[4..8].copy_from_slice(&index.to_ne_bytes());
    header
}

/// Parses the interface index and address of an `RTM_NEWADDR`. Skips IPv6 link-local addresses.
pub(crate) fn parse_address(payload: &[u8]) -> Option<(u32, IpNet)> {
    let index = as_u32(payload.get(4..8)?)?;
    let body = payload.get(8..)?;
    let addr = attribute(body, libc::IFA_LOCAL)
        .or_else(|| attribute(body, libc::IFA_ADDRESS))
        .and_then(address)?;
    let given = matches!(addr, IpAddr::V6(addr) if addr.is_unicast_link_local());
    Some((index, IpNet::new(addr, payload[1]).ok()?)).filter(|_| !given)
}

/// Parses the interface index and destination of an `RTM_NEWROUTE`. Skips default routes.
pub(crate) fn parse_route(payload: &[u8]) -> Option<(u32, IpNet)> {
    let body = payload.get(12..)?;
    let addr = attribute(body, libc::RTA_DST).and_then(address)?;
    if Family::of(addr).number() != payload[0] {
        // Not an IP route; an MPLS label, for example.
        return None;
    }
    let link = attribute(body, libc::RTA_OIF).and_then(as_u32).unwrap_or(0);
    Some((link, IpNet::new(addr, payload[1]).ok()?))
}

/// Parses the interface index, IP address and MAC address of a permanent `RTM_NEWNEIGH`.
pub(crate) fn parse_neighbour(payload: &[u8]) -> Option<(u32, IpAddr, Mac)> {
    parse_neighbour_in(libc::NUD_PERMANENT, payload)
}

/// Returns the interface index and attributes of an `RTM_NEWNEIGH` in one of `states`.
fn neighbour_in(states: u16, payload: &[u8]) -> Option<(u32, &[u8])> {
    let state = u16::from_ne_bytes(payload.get(8..10)?.try_into().ok()?);
    (state & states != 0).then_some((as_u32(payload.get(4..8)?)?, payload.get(12..)?))
}

fn parse_neighbour_in(states: u16, payload: &[u8]) -> Option<(u32, IpAddr, Mac)> {
    let (index, body) = neighbour_in(states, payload)?;
    Some((
        index,
        attribute(body, NDA_DST).and_then(address)?,
        attribute(body, NDA_LLADDR)?.try_into().ok()?,
    ))
}

/// Parses an `RTM_NEWLINK`.
pub(crate) fn parse_link(payload: &[u8]) -> Option<Link> {
    let index = as_u32(payload.get(4..8)?)?;
    let flags = as_u32(payload.get(8..12)?)?;
    let body = payload.get(16..)?;
    let mut link = Link {
        index,
        name: String::new(),
        mtu: 0,
        mac: None,
        master: None,
        port: None,
        up: flags & libc::IFF_UP as u32 != 0,
        kind: String::new(),
        vxlan: None,
        group: 0,
    };
    for (kind, data) in attributes(body) {
        match kind {
            libc::IFLA_IFNAME => link.name = as_text(data),
            libc::IFLA_MTU => link.mtu = as_u32(data)?,
            libc::IFLA_ADDRESS => link.mac = data.try_into().ok(),
            libc::IFLA_MASTER => link.master = as_u32(data),
            libc::IFLA_GROUP => link.group = as_u32(data)?,
            libc::IFLA_LINKINFO => {
                link.kind = attribute(data, IFLA_INFO_KIND).map_or_else(String::new, as_text);
                link.port = attribute(data, IFLA_INFO_SLAVE_DATA).and_then(parse_port);
                if link.kind == "vxlan" {
                    link.vxlan = attribute(data, IFLA_INFO_DATA).and_then(parse_vxlan);
                }
            }
            _ => {}
        }
    }
    Some(link)
}

fn parse_port(data: &[u8]) -> Option<(bool, bool)> {
    let flag = |kind| Some(*attribute(data, kind)?.first()? != 0);
    Some((flag(IFLA_BRPORT_ISOLATED)?, flag(IFLA_BRPORT_MODE)?))
}

fn parse_vxlan(data: &[u8]) -> Option<Vxlan> {
    Some(Vxlan {
        vni: attribute(data, IFLA_VXLAN_ID).and_then(as_u32)?,
        local: attribute(data, IFLA_VXLAN_LOCAL)
            .or_else(|| attribute(data, IFLA_VXLAN_LOCAL6))
            .and_then(address)
            .unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
        port: u16::from_be_bytes(attribute(data, IFLA_VXLAN_PORT)?.try_into().ok()?),
    })
}

impl Route {
    /// Opens a socket in the calling thread's namespace.
    pub fn open() -> io::Result<Self> {
        Ok(Self {
            socket: Socket::open(libc::NETLINK_ROUTE)?,
        })
    }

    fn call(&self, write: impl FnOnce(&mut Request)) -> io::Result<()> {
        let mut request = Request::default();
        write(&mut request);
        self.socket.call(&request)
    }

    /// Lists all interfaces.
    pub fn links(&self) -> io::Result<Vec<Link>> {
        let mut request = Request::default();
        request.message(libc::RTM_GETLINK, DUMP, &link_header(0, 0, false));
        self.socket.dump(&request, parse_link)
    }

    /// Returns the interface with this name, if it exists.
    pub fn link(&self, name: &str) -> io::Result<Option<Link>> {
        let mut request = Request::default();
        request
            .message(libc::RTM_GETLINK, ACK, &link_header(0, 0, false))
            .text(libc::IFLA_IFNAME, name);
        match self.socket.dump(&request, parse_link) {
            Ok(found) => Ok(found.into_iter().next()),
            Err(error) => ignore_gone(Err(error)).map(|()| None),
        }
    }

    /// Lists all addresses except IPv6 link-local ones, with their interface index.
    pub fn addresses(&self) -> io::Result<Vec<(u32, IpNet)>> {
        let mut request = Request::default();
        request.message(libc::RTM_GETADDR, DUMP, &[BOTH; 8]);
        self.socket.dump(&request, parse_address)
    }

    /// Lists the output interface and destination of all routes except default routes.
    pub fn routes(&self) -> io::Result<Vec<(u32, IpNet)>> {
        let mut request = Request::default();
        request.message(libc::RTM_GETROUTE, DUMP, &[BOTH; 12]);
        self.socket.dump(&request, parse_route)
    }

    /// Returns the default gateway, preferring IPv4 if both families have one.
    pub fn default_gateway(&self) -> io::Result<Option<IpAddr>> {
        let mut request = Request::default();
        request.message(libc::RTM_GETROUTE, DUMP, &[BOTH; 12]);
        let found = self.socket.dump(&request, |payload| {
            let is_default = payload.get(1) == Some(&0);
            let gateway = attribute(payload.get(12..)?, libc::RTA_GATEWAY).and_then(address);
            gateway.filter(|_| is_default)
        })?;
        Ok(found.first().copied())
    }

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
        ignore_exists(self.call(|request| {
            request
                .message(
                    libc::RTM_NEWLINK,
                    ACK | CREATE | EXCL,
                    &link_header(0, 0, true),
                )
                .text(libc::IFLA_IFNAME, name)
                .u32(libc::IFLA_GROUP, group)
                .u32(libc::IFLA_MTU, mtu);
            if let Some(mac) = mac {
                request.attr(libc::IFLA_ADDRESS, &mac);
            }
            request.nest(libc::IFLA_LINKINFO, |info| {
                info.text(IFLA_INFO_KIND, "bridge")
                    .nest(IFLA_INFO_DATA, |data| {
                        data.u8(IFLA_BR_MCAST_SNOOPING, 0);
                    });
            });
        }))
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
        let local = match vxlan.local {
            IpAddr::V4(_) => IFLA_VXLAN_LOCAL,
            IpAddr::V6(_) => IFLA_VXLAN_LOCAL6,
        };
        self.call(|request| {
            request
                .message(
                    libc::RTM_NEWLINK,
                    ACK | CREATE | EXCL,
                    &link_header(0, 0, false),
                )
                .text(libc::IFLA_IFNAME, name)
                .u32(libc::IFLA_MTU, mtu)
                .u32(libc::IFLA_NET_NS_FD, netns.as_raw_fd() as u32)
                .nest(libc::IFLA_LINKINFO, |info| {
                    info.text(IFLA_INFO_KIND, "vxlan")
                        .nest(IFLA_INFO_DATA, |data| {
                            data.u32(IFLA_VXLAN_ID, vxlan.vni)
                                .attr(local, &octets(vxlan.local))
                                .u8(IFLA_VXLAN_LEARNING, 0)
                                .u8(IFLA_VXLAN_PROXY, 1)
                                .attr(IFLA_VXLAN_PORT, &vxlan.port.to_be_bytes());
                        });
                });
        })
    }

    /// Creates a veth pair with its final names and namespaces in one request. The far end stays
    /// down, because the kernel cannot bring it up in the same request.
    pub fn add_veth(&self, near: VethEnd<'_>, far: VethEnd<'_>, mtu: u32) -> io::Result<()> {
        self.call(|request| {
            request.message(
                libc::RTM_NEWLINK,
                ACK | CREATE | EXCL,
                &link_header(0, 0, true),
            );
            write_end(request, near, mtu);
            request.nest(libc::IFLA_LINKINFO, |info| {
                info.text(IFLA_INFO_KIND, "veth")
                    .nest(IFLA_INFO_DATA, |data| {
                        data.nest_after(VETH_INFO_PEER, &link_header(0, 0, false), |peer| {
                            write_end(peer, far, mtu);
                        });
                    });
            });
        })
    }

    /// Makes a link a port of a bridge, and brings it up.
    pub fn enslave(&self, index: u32, master: u32) -> io::Result<()> {
        self.call(|request| {
            request
                .message(libc::RTM_NEWLINK, ACK, &link_header(0, index, true))
                .u32(libc::IFLA_MASTER, master);
        })
    }

    /// Passes this bridge's IPv6 traffic to netfilter, regardless of the host-wide setting.
    pub fn filter_bridged_ipv6(&self, bridge: u32) -> io::Result<()> {
        const IFLA_BR_NF_CALL_IP6TABLES: u16 = 37;
        self.call(|request| {
            request
                .message(libc::RTM_NEWLINK, ACK, &link_header(0, bridge, false))
                .nest(libc::IFLA_LINKINFO, |info| {
                    info.text(IFLA_INFO_KIND, "bridge")
                        .nest(IFLA_INFO_DATA, |data| {
                            data.u8(IFLA_BR_NF_CALL_IP6TABLES, 1);
                        });
                });
        })
    }

    /// Brings a link up.
    pub fn set_up(&self, index: u32) -> io::Result<()> {
        self.call(|request| {
            request.message(libc::RTM_NEWLINK, ACK, &link_header(0, index, true));
        })
    }

    /// Sets the MAC address of an interface.
    pub fn set_mac(&self, index: u32, mac: Mac) -> io::Result<()> {
        self.call(|request| {
            request
                .message(libc::RTM_NEWLINK, ACK, &link_header(0, index, false))
                .attr(libc::IFLA_ADDRESS, &mac);
        })
    }

    /// Sets the MTU of an interface.
    pub fn set_mtu(&self, index: u32, mtu: u32) -> io::Result<()> {
        self.call(|request| {
            request
                .message(libc::RTM_NEWLINK, ACK, &link_header(0, index, false))
                .u32(libc::IFLA_MTU, mtu);
        })
    }

    /// Sets the flags of a bridge port. An `isolated` port reaches the bridge but no other isolated
    /// port; a `hairpin` port can receive frames that it has sent.
    pub fn set_port(&self, index: u32, isolated: bool, hairpin: bool) -> io::Result<()> {
        self.call(|request| {
            request
                .message(
                    libc::RTM_SETLINK,
                    ACK,
                    &link_header(AF_BRIDGE, index, false),
                )
                .nest(libc::IFLA_PROTINFO, |port| {
                    port.u8(IFLA_BRPORT_ISOLATED, u8::from(isolated))
                        .u8(IFLA_BRPORT_MODE, u8::from(hairpin));
                });
        })
    }

    /// Disables MAC address learning on a bridge port.
    pub fn stop_learning(&self, index: u32) -> io::Result<()> {
        self.call(|request| {
            request
                .message(
                    libc::RTM_SETLINK,
                    ACK,
                    &link_header(AF_BRIDGE, index, false),
                )
                .nest(libc::IFLA_PROTINFO, |port| {
                    port.u8(IFLA_BRPORT_LEARNING, 0);
                });
        })
    }

    /// Removes an interface. Succeeds if it is already gone.
    pub fn remove_link(&self, name: &str) -> io::Result<()> {
        ignore_gone(self.call(|request| {
            request
                .message(libc::RTM_DELLINK, ACK, &link_header(0, 0, false))
                .text(libc::IFLA_IFNAME, name);
        }))
    }

    /// Removes all interfaces of a group, at the cost of one RCU grace period. Succeeds if the
    /// group is empty.
    pub fn remove_group(&self, group: u32) -> io::Result<()> {
        ignore_gone(self.call(|request| {
            request
                .message(libc::RTM_DELLINK, ACK, &link_header(0, 0, false))
                .u32(libc::IFLA_GROUP, group);
        }))
    }

    /// Adds an address to an interface. Succeeds if it already exists.
    pub fn add_address(&self, index: u32, addr: IpNet) -> io::Result<()> {
        ignore_exists(self.call(|request| {
            request
                .message(
                    libc::RTM_NEWADDR,
                    ACK | CREATE | EXCL,
                    &address_header(addr, index),
                )
                .attr(libc::IFA_LOCAL, &octets(addr.addr()))
                .attr(libc::IFA_ADDRESS, &octets(addr.addr()));
        }))
    }

    /// Adds an `onlink` default route via `gateway` to `table`. With `None`, adds it to the main
    /// table with a high metric, as a fallback.
    pub fn add_onlink_default_route(
        &self,
        index: u32,
        gateway: IpAddr,
        table: Option<u8>,
    ) -> io::Result<()> {
        const LAST_RESORT: u32 = 4096;
        const ONLINK: u32 = 4;
        let [a, b, c, d] = ONLINK.to_ne_bytes();
        let header = [
            Family::of(gateway).number(),
            0,
            0,
            0,
            table.unwrap_or(libc::RT_TABLE_MAIN),
            libc::RTPROT_STATIC,
            libc::RT_SCOPE_UNIVERSE,
            libc::RTN_UNICAST,
            a,
            b,
            c,
            d,
        ];
        ignore_exists(self.call(|request| {
            request
                .message(libc::RTM_NEWROUTE, ACK | CREATE | EXCL, &header)
                .u32(libc::RTA_OIF, index)
                .attr(libc::RTA_GATEWAY, &octets(gateway));
            if table.is_none() {
                request.u32(libc::RTA_PRIORITY, LAST_RESORT);
            }
        }))
    }

    /// Adds a directly connected route to `table`. Succeeds if it already exists.
    pub fn set_route_in(&self, table: u8, index: u32, destination: IpNet) -> io::Result<()> {
        let header = [
            Family::of(destination.addr()).number(),
            destination.prefix_len(),
            0,
            0,
            table,
            libc::RTPROT_STATIC,
            libc::RT_SCOPE_LINK,
            libc::RTN_UNICAST,
            0,
            0,
            0,
            0,
        ];
        ignore_exists(self.call(|request| {
            request
                .message(libc::RTM_NEWROUTE, ACK | CREATE | EXCL, &header)
                .attr(libc::RTA_DST, &octets(destination.network()))
                .u32(libc::RTA_OIF, index);
        }))
    }

    /// Adds a policy routing rule. Succeeds if it already exists.
    pub fn add_routing_rule(&self, policy: RoutingRule<'_>) -> io::Result<()> {
        ignore_exists(self.call(|request| policy.write(request, libc::RTM_NEWRULE, CREATE | EXCL)))
    }

    /// Removes a policy routing rule. Succeeds if it is already gone.
    pub fn remove_routing_rule(&self, policy: RoutingRule<'_>) -> io::Result<()> {
        ignore_gone(self.call(|request| policy.write(request, libc::RTM_DELRULE, 0)))
    }

    /// Attaches a tc BPF filter on ingress (`arrives`) or egress, atomically replacing our old one.
    pub fn filter(&self, index: u32, arrives: bool, program: BorrowedFd<'_>) -> io::Result<()> {
        const KIND: u16 = 1;
        const OPTIONS: u16 = 2;
        const PROGRAM: u16 = 6;
        const FLAGS: u16 = 8;
        /// Direct action: the program's return value is the verdict.
        const DIRECT: u32 = 1;
        const CLSACT: u32 = 0xffff_fff1;
        const ARRIVING: u32 = 0xffff_fff2;
        const LEAVING: u32 = 0xffff_fff3;
        const HANDLE: u32 = 0xffff_0000;
        let header = |handle: u32, parent: u32, info: u32| {
            let mut header = [0; 20];
            header[4..8].copy_from_slice(&index.to_ne_bytes());
            header[8..12].copy_from_slice(&handle.to_ne_bytes());
            header[12..16].copy_from_slice(&parent.to_ne_bytes());
            header[16..20].copy_from_slice(&info.to_ne_bytes());
            header
        };
        ignore_exists(self.call(|request| {
            let header = header(HANDLE, CLSACT, 0);
            request
                .message(libc::RTM_NEWQDISC, ACK | CREATE | EXCL, &header)
                .text(KIND, "clsact");
        }))?;
        let all = u32::from((libc::ETH_P_ALL as u16).to_be());
        self.call(|request| {
            let header = header(1, if arrives { ARRIVING } else { LEAVING }, 1 << 16 | all);
            request
                .message(libc::RTM_NEWTFILTER, ACK | CREATE | REPLACE, &header)
                .text(KIND, "bpf")
                .nest(OPTIONS, |options| {
                    options
                        .u32(PROGRAM, program.as_raw_fd() as u32)
                        .u32(FLAGS, DIRECT);
                });
        })
    }
}

#[cfg(test)]
mod tests;
