//! Overlay networks: what their forwarding must hold, and the namespace that holds it.
//!
//! [`Forwarding::plan`] and [`Forwarding::changes`] are pure. An [`Overlay`] is one network on this node:
//! a namespace with a bridge and one VXLAN device per subnet. Where a frame goes is known from the endpoint
//! table alone: nothing is learned, nothing flooded, and the address questions of containers are
//! answered by the device itself and never leave the node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::BorrowedFd;
use std::path::Path;

use ipnet::IpNet;
use sha2::{Digest as _, Sha256};
use swarm_proto::NetworkId;
use swarm_proto::network::{Driver, IPV6_MTU_MIN};
use swarm_proto::v1::{EndpointEntry, Network, NetworkSpec};

use super::host::family::Family;
use super::host::netlink;
use super::host::netns::{self, Netns};
use super::host::route::{Link, Mac, Route, VethEnd, Vxlan};
use super::shortcut::Shortcut;
use super::{NetworkError, NetworkView};
use crate::owner::Owner;

const BRIDGE: &str = "br0";
/// Group of the links in a sandbox.
pub const SANDBOX_LINKS: u32 = 42;
/// What VXLAN adds to a packet, without the header of IP.
const OVERHEAD: u32 = 30;
/// What WireGuard adds, with the header of IPv6: a peer may be reached over either family.
const WIREGUARD_OVERHEAD: u32 = 80;

/// `02:42:` and the four bytes of the address. For IPv6 `06:` and its last five, mixed with a digest of the others, since
/// the subnets of a network count alike.
#[must_use]
pub fn mac_of(addr: IpAddr) -> Mac {
    match addr {
        IpAddr::V4(addr) => {
            let [a, b, c, d] = addr.octets();
            [0x02, 0x42, a, b, c, d]
        }
        IpAddr::V6(addr) => {
            let octets = addr.octets();
            let subnet = Sha256::digest(&octets[..11]);
            std::array::from_fn(|at| {
                if at == 0 {
                    0x06
                } else {
                    octets[10 + at] ^ subnet[at]
                }
            })
        }
    }
}

/// "02:42:0a:00:01:02"
pub fn mac_text(mac: Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// An endpoint's first address without the prefix length.
#[must_use]
pub fn endpoint_addr(endpoint: &EndpointEntry) -> Option<IpAddr> {
    endpoint.addr.split('/').next()?.parse().ok()
}

/// Where the packets to other nodes leave from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Underlay {
    /// The data-path address.
    pub addr: IpAddr,
    /// UDP port.
    pub port: u16,
    /// Number of the link that has the address.
    pub link: u32,
    /// Of that link.
    pub mtu: u32,
    /// The node's address inside tunnels.
    pub mesh: Ipv4Addr,
}

impl Underlay {
    /// What encrypted networks stand on.
    #[must_use]
    pub fn in_tunnel(self) -> Self {
        Self {
            addr: self.mesh.into(),
            mtu: self.mtu.saturating_sub(WIREGUARD_OVERHEAD),
            ..self
        }
    }

    /// What this network stands on.
    #[must_use]
    pub fn of(self, network: &Network) -> Self {
        if network.is(NetworkSpec::is_encrypted) {
            self.in_tunnel()
        } else {
            self
        }
    }

    /// The largest packet of a container that fits through it.
    #[must_use]
    pub fn room(self) -> u32 {
        self.mtu
            .saturating_sub(OVERHEAD + Family::of(self.addr).header())
    }
}

/// Where the endpoints on other nodes are: (VNI, address) → node and Ethernet address. This is both the neighbours and the
/// forwarding table. An endpoint's Ethernet address follows from its first address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forwarding(BTreeMap<(u32, IpAddr), (IpAddr, Mac)>);

/// One step from one forwarding to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The endpoint is behind this tunnel address (now).
    Set {
        /// Network number.
        vni: u32,
        /// The endpoint.
        addr: IpAddr,
        /// The node.
        vtep: IpAddr,
        /// Of the endpoint.
        mac: Mac,
    },
    /// The endpoint is gone, or has moved to this node.
    Remove {
        /// Network number.
        vni: u32,
        /// The endpoint.
        addr: IpAddr,
    },
}

impl Forwarding {
    /// What the table says, for the node with this tunnel address. While an address passes from one task
    /// to another, two rows may name it: the one that is not being stopped counts, and removing
    /// the other changes nothing. An address that any live row places here is never sent elsewhere.
    #[must_use]
    pub fn plan<'a>(endpoints: impl IntoIterator<Item = &'a EndpointEntry>, here: IpAddr) -> Self {
        // The Ethernet address goes with the first address, so a row that loses that one loses all.
        let mut best = BTreeMap::new();
        for endpoint in endpoints {
            let (Some(addr), Ok(vtep)) = (endpoint_addr(endpoint), endpoint.vtep.parse()) else {
                continue;
            };
            // A tunnel has both ends in one family.
            if Family::of(vtep) != Family::of(here) {
                continue;
            }
            let rank = (!endpoint.draining, endpoint.ready);
            let found = (rank, vtep, endpoint);
            let row = best.entry((endpoint.vni, addr)).or_insert(found);
            if rank > row.0 {
                *row = found;
            }
        }
        // The better row comes later, and counts where two have the same second address.
        let mut rows: Vec<_> = best.into_iter().collect();
        rows.sort_by_key(|(_, (rank, ..))| *rank);
        let mut ways = BTreeMap::new();
        for ((vni, first), (_, vtep, endpoint)) in rows {
            ways.extend(
                endpoint
                    .addrs()
                    .map(|addr| ((vni, addr), (vtep, mac_of(first)))),
            );
        }
        ways.retain(|_, (vtep, _)| *vtep != here);
        Self(ways)
    }

    /// Without IPv6. Rows of the ingress network have such addresses, and nobody there asks for neighbours.
    #[must_use]
    pub fn of_ipv4(mut self) -> Self {
        self.0.retain(|(_, addr), _| addr.is_ipv4());
        self
    }

    /// The steps from this to `new`: removals first.
    #[must_use]
    pub fn changes(&self, new: &Self) -> Vec<Step> {
        let removed = self
            .0
            .keys()
            .filter(|place| !new.0.contains_key(place))
            .map(|&(vni, addr)| Step::Remove { vni, addr });
        let set = new
            .0
            .iter()
            .filter(|(place, vtep)| self.0.get(place) != Some(vtep))
            .map(|(&(vni, addr), &(vtep, mac))| Step::Set {
                vni,
                addr,
                vtep,
                mac,
            });
        removed.chain(set).collect()
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Set {
                vni,
                addr,
                vtep,
                mac,
            } => {
                self.0.insert((vni, addr), (vtep, mac));
            }
            Step::Remove { vni, addr } => {
                self.0.remove(&(vni, addr));
            }
        }
    }
}

/// What must be built for a network, checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The network.
    pub id: NetworkId,
    /// One VXLAN device each.
    pub vnis: Vec<u32>,
    /// Its endpoints have IPv6 addresses.
    pub ipv6: bool,
    /// Of bridge, VXLAN devices and endpoints.
    pub mtu: u32,
}

impl Shape {
    /// Checks what the managers sent, before the kernel is touched.
    pub fn parse(view: &NetworkView, underlay: Underlay) -> Result<Self, NetworkError> {
        let network = &view.network;
        let wrong = |what: String| NetworkError::Invalid(format!("network {}: {what}", network.id));
        let mut segments = Vec::new();
        for state in &network.subnets {
            let subnet = state.pool.as_ref().map_or("", |pool| pool.subnet.as_str());
            let subnet: IpNet = subnet
                .parse()
                .map_err(|_| wrong(format!("{subnet:?} is no subnet")))?;
            if state.vni == 0 || state.vni >= 1 << 24 {
                return Err(wrong(format!("{} is no VXLAN network number", state.vni)));
            }
            segments.push((state.vni, subnet.addr().is_ipv6()));
        }
        if segments.is_empty() {
            return Err(wrong("it has no subnet".to_owned()));
        }
        let ipv6 = segments.iter().any(|(_, ipv6)| *ipv6);
        // Both addresses of an endpoint go by the device of its first one.
        let first = segments.iter().map(|(_, ipv6)| *ipv6).min();
        segments.retain(|(_, ipv6)| Some(*ipv6) == first && network.kind() == Driver::Overlay);
        let mtu = match (network.mtu, network.kind()) {
            // Where IPv6's least does not fit, the outer packets go in fragments.
            (0, Driver::Overlay) if ipv6 => underlay.of(network).room().max(IPV6_MTU_MIN),
            (0, Driver::Overlay) => underlay.of(network).room(),
            (0, _) => underlay.mtu,
            (mtu, _) => mtu,
        };
        if !(68..=65535).contains(&mtu) {
            return Err(wrong(format!("{mtu} bytes is no usable packet size")));
        }
        Ok(Self {
            id: network.id.clone().into(),
            vnis: segments.into_iter().map(|(vni, _)| vni).collect(),
            ipv6,
            mtu,
        })
    }
}

/// The first characters of an identifier, for names of links and files.
#[must_use]
pub fn short(id: &str) -> &str {
    id.get(..12).unwrap_or(id)
}

fn vxlan_name(vni: u32) -> String {
    format!("vx{vni:06x}")
}

/// Name of the bridge's port for a sandbox.
fn port_name(owner: &Owner) -> String {
    format!("p{}", short(owner.as_str()))
}

/// One network in this node's kernel.
#[derive(Debug)]
pub struct Overlay {
    netns: Netns,
    bridge: u32,
    mtu: u32,
    /// VNI → link, and what it was made with.
    devices: BTreeMap<u32, (u32, Vxlan)>,
    forwarding: Forwarding,
    shortcut: Shortcut,
    /// Ports that have a program of this process, by name: their number, and whether it checks senders.
    wired: BTreeMap<String, (u32, bool)>,
    /// Senders are to be checked.
    guarded: bool,
    /// Whose sandboxes are attached to it, and their addresses.
    pub users: BTreeMap<Owner, Vec<IpAddr>>,
}

impl Overlay {
    /// Makes the namespace with its bridge, or adopts it with whatever is in it.
    pub fn open_or_create(path: &Path) -> io::Result<Self> {
        if let Some(overlay) = Self::open(path)? {
            return Ok(overlay);
        }
        let netns = Netns::create(path, |route| {
            quiet();
            route.add_bridge(BRIDGE, 1500, None)
        })?;
        let adopted = Self::adopt(netns);
        if adopted.is_err() {
            let _ = netns::remove(path);
        }
        adopted
    }

    /// Adopts one that is there; `None` if there is none that could be used.
    pub fn open(path: &Path) -> io::Result<Option<Self>> {
        match Netns::open(path)? {
            Some(netns) if netns.route.link(BRIDGE)?.is_some() => Self::adopt(netns).map(Some),
            _ => Ok(None),
        }
    }

    fn adopt(netns: Netns) -> io::Result<Self> {
        let mut overlay = Self {
            bridge: 0,
            mtu: 0,
            devices: BTreeMap::new(),
            forwarding: Forwarding::default(),
            shortcut: Shortcut::new(),
            wired: BTreeMap::new(),
            guarded: false,
            users: BTreeMap::new(),
            netns,
        };
        overlay.read_back()?;
        for (mac, port) in overlay.netns.route.stations()? {
            let near = overlay.devices.values().all(|(link, _)| *link != port);
            overlay.shortcut.set(mac, port, near);
        }
        Ok(overlay)
    }

    /// Goes by the kernel from now on, and puts links that are down or off the bridge back. Returns what somebody else has
    /// changed, as "the link … was removed". [`Overlay::ensure_devices`] and [`Overlay::forward`] put the rest back.
    pub fn read_back(&mut self) -> io::Result<Vec<String>> {
        let route = &self.netns.route;
        let mut changed = Vec::new();
        route.add_bridge(BRIDGE, self.mtu.max(IPV6_MTU_MIN), None)?;
        let links = route.links()?;
        let bridge = links
            .iter()
            .find(|link| link.name == BRIDGE)
            .ok_or(io::ErrorKind::NotFound)?;
        (self.bridge, self.mtu) = (bridge.index, bridge.mtu);
        if !bridge.up {
            route.set_up(bridge.index)?;
            changed.push("its bridge was down".to_owned());
        }
        let ports = links
            .iter()
            .filter(|link| ["veth", "vxlan"].contains(&link.kind.as_str()));
        for link in ports.filter(|link| !link.up || link.master != Some(bridge.index)) {
            route.enslave(link.index, bridge.index)?;
            route.stop_learning(link.index)?;
            changed.push(format!(
                "the link {} was down, or off its bridge",
                link.name
            ));
        }
        let devices = links
            .iter()
            .filter_map(|link| link.vxlan.map(|vxlan| (vxlan.vni, (link.index, vxlan))));
        let before = std::mem::replace(&mut self.devices, devices.collect());
        let gone = before.keys().filter(|vni| !self.devices.contains_key(vni));
        changed.extend(gone.map(|vni| format!("the link {} was removed", vxlan_name(*vni))));
        let before = std::mem::replace(&mut self.forwarding, observe(route, &self.devices)?);
        changed.extend(
            self.forwarding
                .changes(&before)
                .into_iter()
                .map(|step| match step {
                    Step::Set { addr, .. } => {
                        format!("the forwarding entry (FDB) of {addr} was missing or wrong")
                    }
                    Step::Remove { addr, .. } => format!(
                        "there was a forwarding entry (FDB) of {addr}, which is on no other node"
                    ),
                }),
        );
        Ok(changed)
    }

    /// Gives each port its program. `guarded`: nobody may send under another's address.
    pub fn wire(&mut self, guarded: bool) -> io::Result<()> {
        self.guarded = guarded;
        let devices = self.devices.keys().map(|vni| (vxlan_name(*vni), None));
        let users = self
            .users
            .iter()
            .map(|(owner, addrs)| (port_name(owner), Some(addrs.as_slice())));
        for (name, addrs) in devices.chain(users) {
            if self
                .wired
                .get(&name)
                .is_some_and(|(_, checks)| *checks == guarded)
            {
                continue;
            }
            // Its sandbox may be going just now.
            let Some(link) = self.netns.route.link(&name)? else {
                continue;
            };
            self.shortcut.attach(
                &self.netns.route,
                link.index,
                addrs.is_some(),
                addrs.filter(|_| guarded),
            )?;
            self.wired.insert(name, (link.index, guarded));
        }
        Ok(())
    }

    /// Makes the VXLAN devices what the shape and underlay say. Their packets leave from the namespace of `host`.
    pub fn ensure_devices(
        &mut self,
        host: &Route,
        shape: &Shape,
        underlay: Underlay,
    ) -> io::Result<()> {
        let wanted: BTreeMap<u32, Vxlan> = shape
            .vnis
            .iter()
            .map(|&vni| {
                let vxlan = Vxlan {
                    vni,
                    local: underlay.addr,
                    port: underlay.port,
                };
                (vni, vxlan)
            })
            .collect();
        let stale: Vec<u32> = self
            .devices
            .iter()
            .filter(|(vni, (_, vxlan))| wanted.get(vni) != Some(vxlan))
            .map(|(vni, _)| *vni)
            .collect();
        for vni in stale {
            self.netns.route.remove_link(&vxlan_name(vni))?;
            self.devices.remove(&vni);
            self.forwarding.0.retain(|(of, _), _| *of != vni);
        }
        for (vni, vxlan) in wanted {
            if self.devices.contains_key(&vni) {
                continue;
            }
            let name = vxlan_name(vni);
            self.wired.remove(&name);
            host.add_vxlan(&name, vxlan, shape.mtu, self.netns.fd())
                .map_err(|error| match netlink::code(&error) {
                    Some(libc::EEXIST) => taken(host, vxlan),
                    _ => error,
                })?;
            // Its number may differ from what the host's namespace would have given it.
            let link = self
                .netns
                .route
                .link(&name)?
                .ok_or(io::ErrorKind::NotFound)?;
            if shape.ipv6 {
                // Or it could have no neighbours.
                self.netns.allow_ipv6(&[&name])?;
            }
            self.netns.route.enslave(link.index, self.bridge)?;
            self.netns.route.stop_learning(link.index)?;
            self.devices.insert(vni, (link.index, vxlan));
        }
        if self.mtu != shape.mtu {
            for link in self.netns.route.links()? {
                if link.name != "lo" && link.mtu != shape.mtu {
                    self.netns.route.set_mtu(link.index, shape.mtu)?;
                }
            }
            self.mtu = shape.mtu;
        }
        Ok(())
    }

    /// Makes forwarding and neighbours what the table says.
    pub fn forward(&mut self, wanted: &Forwarding) -> io::Result<()> {
        for step in self.forwarding.changes(wanted) {
            let route = &self.netns.route;
            match step {
                Step::Set {
                    vni,
                    addr,
                    vtep,
                    mac,
                } => {
                    if let Some((link, _)) = self.devices.get(&vni) {
                        route.set_forwarding(*link, mac, vtep)?;
                        route.set_station(*link, mac)?;
                        route.set_neighbour(*link, addr, mac)?;
                        self.shortcut.set(mac, *link, false);
                        self.forwarding.take(step);
                    }
                }
                Step::Remove { vni, addr } => {
                    if let Some((link, _)) = self.devices.get(&vni) {
                        route.remove_neighbour(*link, addr)?;
                        // The entries of an endpoint's Ethernet address go with its first address.
                        self.shortcut.remove(mac_of(addr), *link);
                        route.remove_station(*link, mac_of(addr))?;
                        route.remove_forwarding(*link, mac_of(addr))?;
                    }
                    self.forwarding.take(step);
                }
            }
        }
        Ok(())
    }

    /// Gives `owner` a link into this network, in the namespace `of`. There already, and right: nothing is touched.
    /// The link has no address yet, and is not up.
    pub fn plug(
        &mut self,
        owner: &Owner,
        of: (&Route, BorrowedFd<'_>),
        name: &str,
        addrs: &[IpAddr],
    ) -> io::Result<Link> {
        let (route, netns) = of;
        self.users.insert(owner.clone(), addrs.to_vec());
        let port = port_name(owner);
        let mac = mac_of(*addrs.first().ok_or(io::ErrorKind::InvalidInput)?);
        let inside = route.link(name)?;
        let right = inside.is_some_and(|link| link.mac == Some(mac))
            && self.netns.route.link(&port)?.is_some();
        if !right {
            self.wired.remove(&port);
            route.remove_link(name)?;
            self.netns.route.remove_link(&port)?;
            self.netns.route.add_veth(
                VethEnd {
                    name: &port,
                    mac: None,
                    netns: None,
                    master: Some(self.bridge),
                    group: 0,
                },
                VethEnd {
                    name,
                    mac: Some(mac),
                    netns: Some(netns),
                    group: SANDBOX_LINKS,
                    master: None,
                },
                self.mtu,
            )?;
        }
        let near = self
            .netns
            .route
            .link(&port)?
            .ok_or(io::ErrorKind::NotFound)?;
        self.netns.route.stop_learning(near.index)?;
        self.netns.route.set_station(near.index, mac)?;
        self.shortcut.set(mac, near.index, true);
        self.wire(self.guarded)?;
        Ok(route.link(name)?.ok_or(io::ErrorKind::NotFound)?)
    }

    /// Largest packet.
    pub fn mtu(&self) -> u32 {
        self.mtu
    }

    /// Its namespace.
    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// Removes a sandbox's link. Already gone is success.
    pub fn detach(&mut self, owner: &Owner) -> io::Result<()> {
        let addrs = self.users.remove(owner).unwrap_or_default();
        if let (Some(addr), Some((port, _))) = (addrs.first(), self.wired.remove(&port_name(owner)))
        {
            self.shortcut.remove(mac_of(*addr), port);
        }
        self.netns.route.remove_link(&port_name(owner))
    }

    /// Removes links of sandboxes that are not attached.
    pub fn remove_strangers(&mut self) -> io::Result<()> {
        let known: BTreeSet<String> = self.users.keys().map(port_name).collect();
        for link in self.netns.route.links()? {
            if link.name.starts_with('p') && !known.contains(&link.name) {
                self.netns.route.remove_link(&link.name)?;
            }
        }
        Ok(())
    }

    /// Removes the network from the kernel. The devices go first: the namespace itself is freed later.
    pub fn destroy(self) -> io::Result<()> {
        let mut result = Ok(());
        for vni in self.devices.keys() {
            result = result.and(self.netns.route.remove_link(&vxlan_name(*vni)));
        }
        result.and(netns::remove(self.netns.path()))
    }
}

/// Says who has the VXLAN number.
fn taken(host: &Route, wanted: Vxlan) -> io::Error {
    let Vxlan { vni, port, .. } = wanted;
    let links = host.links().unwrap_or_default();
    let same = |v: Vxlan| (v.vni, v.port) == (vni, port);
    let owner = links.iter().find(|link| link.vxlan.is_some_and(same));
    let owner = match owner {
        Some(link) => format!("the link {0} of this host: ip link del {0}", link.name),
        None => "a link in another network namespace, perhaps of another container engine".into(),
    };
    let text = format!("VXLAN number {vni} at UDP port {port} is taken by {owner}");
    io::Error::new(io::ErrorKind::AlreadyExists, text)
}

/// A bridge namespace speaks no IP of its own, and its frames are nobody else's business.
fn quiet() {
    netns::forbid_ipv6();
    for (path, value) in [
        // Frames between containers must not be taken for routed packets where br_netfilter is loaded.
        ("bridge/bridge-nf-call-iptables", "0"),
        ("bridge/bridge-nf-call-ip6tables", "0"),
        ("bridge/bridge-nf-call-arptables", "0"),
    ] {
        // Absent where the kernel has no br_netfilter: then there is nothing to turn off.
        if let Err(error) = netns::sysctl(path, value) {
            tracing::debug!(path, %error, "setting not available");
        }
    }
}

/// What forwarding the kernel holds. An entry of which a part is missing is left out, and so written again.
fn observe(route: &Route, devices: &BTreeMap<u32, (u32, Vxlan)>) -> io::Result<Forwarding> {
    let vni_of: BTreeMap<u32, u32> = devices
        .iter()
        .map(|(vni, (link, _))| (*link, *vni))
        .collect();
    let tunnels: BTreeMap<(u32, Mac), IpAddr> = route
        .forwarding()?
        .into_iter()
        .map(|(link, mac, vtep)| ((link, mac), vtep))
        .collect();
    let neighbours = route.neighbours()?;
    let known: BTreeSet<(u32, Mac)> = neighbours
        .iter()
        .map(|(link, _, mac)| (*link, *mac))
        .collect();
    for (link, mac) in tunnels.keys() {
        if vni_of.contains_key(link) && !known.contains(&(*link, *mac)) {
            route.remove_forwarding(*link, *mac)?;
        }
    }
    let stations = BTreeSet::from_iter(route.stations()?);
    let mut found = Forwarding::default();
    for (link, addr, mac) in neighbours {
        let Some(vni) = vni_of.get(&link) else {
            continue;
        };
        match tunnels.get(&(link, mac)) {
            Some(vtep) if stations.contains(&(mac, link)) => {
                found.0.insert((*vni, addr), (*vtep, mac));
            }
            _ => route.remove_neighbour(link, addr)?,
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests;
