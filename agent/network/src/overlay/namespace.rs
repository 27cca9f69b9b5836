//! The kernel objects of one overlay: its namespace, bridge, VXLAN devices and veth pairs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::BorrowedFd;
use std::path::Path;

use swarm_proto::network::IPV6_MTU_MIN;
use swarm_proto::v1::OverlayEncryption;
use swarm_sys::owner::Owner;

use super::config::{DeviceSet, OverlayConfig};
use super::fast_path::FastPath;
use super::forwarding::{Forwarding, Step};
use super::traffic::TrafficWatch;
use crate::host::netlink;
use crate::host::netns::{self, Netns};
use crate::host::route::{Link, Mac, Route, VethEnd, Vxlan};
use crate::interfaces::SANDBOX_LINKS;
use crate::naming::{mac_of, short};
use crate::underlay::Underlay;

const BRIDGE: &str = "br0";

/// The sandboxes that are attached to an overlay, and their addresses.
pub type Users = BTreeMap<Owner, Vec<IpAddr>>;

/// The interface index and parameters of each VXLAN device of one set, by VNI.
type Devices = BTreeMap<u32, (u32, Vxlan)>;

/// Returns the name of a sandbox's port on the overlay bridge.
fn port_name(owner: &Owner) -> String {
    format!("p{}", short(owner.as_str()))
}

/// The kernel state of one overlay network on this node.
#[derive(Debug)]
pub struct Overlay {
    netns: Netns,
    bridge: u32,
    mtu: u32,
    /// The devices that send, and the set that they are.
    devices: Devices,
    sending: DeviceSet,
    /// The devices of the other set, which only receive.
    standby: Devices,
    /// The encryption stage of the last successful sync.
    pub(super) applied: Option<OverlayEncryption>,
    /// Why the last sync could not set up the standby path.
    pub(super) standby_error: Option<String>,
    forwarding: Forwarding,
    fast_path: FastPath,
    /// The ports to which this process has attached an eBPF program, by interface name. Each value
    /// is (interface index, whether anti-spoofing is on).
    programs: BTreeMap<String, (u32, bool)>,
    /// Whether container ports must drop frames with a spoofed source address.
    anti_spoofing: bool,
    users: Users,
    traffic: Option<TrafficWatch>,
}

impl Overlay {
    /// Creates the namespace with its bridge, or adopts an existing one with its contents.
    pub fn open_or_create(path: &Path) -> io::Result<Self> {
        if let Some(overlay) = Self::open(path)? {
            return Ok(overlay);
        }
        let netns = Netns::create(path, |route| {
            disable_ip_stack();
            route.add_bridge(BRIDGE, 1500, None)
        })?;
        let adopted = Self::adopt(netns);
        if adopted.is_err() {
            let _ = netns::remove(path);
        }
        adopted
    }

    /// Adopts an existing overlay; `None` if the namespace or its bridge is missing.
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
            sending: DeviceSet::Own,
            standby: BTreeMap::new(),
            applied: None,
            standby_error: None,
            forwarding: Forwarding::default(),
            fast_path: FastPath::new(),
            programs: BTreeMap::new(),
            anti_spoofing: false,
            users: BTreeMap::new(),
            traffic: None,
            netns,
        };
        overlay.read_back()?;
        for (mac, port) in overlay.netns.route.bridge_fdb()? {
            let near = overlay
                .devices
                .values()
                .chain(overlay.standby.values())
                .all(|(link, _)| *link != port);
            overlay.fast_path.set(mac, port, near);
        }
        Ok(overlay)
    }

    /// Reloads the cached state from the kernel, and restores interfaces that are down or detached
    /// from the bridge. Returns descriptions of external changes, such as "the link … was removed".
    /// Other damage is left for [`Overlay::ensure_devices`] and [`Overlay::forward`] to repair.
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
            changed.push("the overlay bridge was down".to_owned());
        }
        let ports = links
            .iter()
            .filter(|link| ["veth", "vxlan"].contains(&link.kind.as_str()));
        for link in ports.filter(|link| !link.up || link.master != Some(bridge.index)) {
            route.enslave(link.index, bridge.index)?;
            route.stop_learning(link.index)?;
            changed.push(format!(
                "the link {} was down or detached from its bridge",
                link.name
            ));
        }
        let devices_of = |set: DeviceSet| -> Devices {
            let found = links.iter().filter_map(|link| {
                let vxlan = link
                    .vxlan
                    .filter(|vxlan| link.name == set.name(vxlan.vni))?;
                Some((vxlan.vni, (link.index, vxlan)))
            });
            found.collect()
        };
        self.standby = devices_of(self.sending.other());
        if !self.standby.is_empty() {
            // This removes the entries that are left from the time when these devices sent.
            read_forwarding(route, &self.standby)?;
        }
        let before = std::mem::replace(&mut self.devices, devices_of(self.sending));
        let gone = before.keys().filter(|vni| !self.devices.contains_key(vni));
        changed.extend(gone.map(|vni| format!("the link {} was removed", self.sending.name(*vni))));
        let before =
            std::mem::replace(&mut self.forwarding, read_forwarding(route, &self.devices)?);
        changed.extend(
            self.forwarding
                .changes(&before)
                .into_iter()
                .map(|step| match step {
                    Step::Set { addr, .. } => {
                        format!("the forwarding entry (FDB) of {addr} was missing or wrong")
                    }
                    Step::Remove { addr, .. } => format!(
                        "there was a stale forwarding entry (FDB) for {addr}, an address that no other node uses"
                    ),
                }),
        );
        Ok(changed)
    }

    /// Attaches the eBPF program to each port. With `anti_spoofing`, it drops spoofed frames.
    pub fn attach_programs(&mut self, anti_spoofing: bool) -> io::Result<()> {
        self.anti_spoofing = anti_spoofing;
        let devices = self.device_names().into_iter().map(|name| (name, None));
        let users = self
            .users
            .iter()
            .map(|(owner, addrs)| (port_name(owner), Some(addrs.as_slice())));
        for (name, addrs) in devices.chain(users) {
            if self
                .programs
                .get(&name)
                .is_some_and(|(_, checks)| *checks == anti_spoofing)
            {
                continue;
            }
            // Skip a missing port: its sandbox may be in the process of being removed.
            let Some(link) = self.netns.route.link(&name)? else {
                continue;
            };
            self.fast_path.attach(
                &self.netns.route,
                link.index,
                addrs.is_some(),
                addrs.filter(|_| anti_spoofing),
            )?;
            self.programs.insert(name, (link.index, anti_spoofing));
        }
        Ok(())
    }

    fn device_names(&self) -> Vec<String> {
        let sending = self.devices.keys().map(|vni| self.sending.name(*vni));
        let standby = self
            .standby
            .keys()
            .map(|vni| self.sending.other().name(*vni));
        sending.chain(standby).collect()
    }

    fn devices_mut(&mut self, set: DeviceSet) -> &mut Devices {
        if set == self.sending {
            &mut self.devices
        } else {
            &mut self.standby
        }
    }

    /// Chooses the devices to which [`Overlay::forward`] directs frames. Removes the other set,
    /// unless `keep_standby` is true.
    pub fn send_through(&mut self, set: DeviceSet, keep_standby: bool) -> io::Result<()> {
        if self.sending != set {
            self.forwarding = read_forwarding(&self.netns.route, &self.standby)?;
            std::mem::swap(&mut self.devices, &mut self.standby);
            self.sending = set;
        }
        if !keep_standby {
            for vni in self.standby.keys() {
                self.netns.route.remove_link(&set.other().name(*vni))?;
            }
            self.standby.clear();
        }
        Ok(())
    }

    /// Syncs the VXLAN devices with the config and the underlay. The devices' UDP sockets are in
    /// the namespace of `host`.
    pub fn ensure_devices(
        &mut self,
        host: &Route,
        config: &OverlayConfig,
        underlay: Underlay,
    ) -> io::Result<()> {
        let wanted: BTreeMap<u32, Vxlan> = config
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
            .devices_mut(config.set)
            .iter()
            .filter(|(vni, (_, vxlan))| wanted.get(vni) != Some(vxlan))
            .map(|(vni, _)| *vni)
            .collect();
        for vni in stale {
            self.netns.route.remove_link(&config.set.name(vni))?;
            self.devices_mut(config.set).remove(&vni);
            if config.set == self.sending {
                self.forwarding.0.retain(|(of, _), _| *of != vni);
            }
        }
        for (vni, vxlan) in wanted {
            if self.devices_mut(config.set).contains_key(&vni) {
                continue;
            }
            let name = config.set.name(vni);
            self.programs.remove(&name);
            host.add_vxlan(&name, vxlan, config.mtu, self.netns.fd())
                .map_err(|error| match netlink::code(&error) {
                    Some(libc::EEXIST) => vni_in_use_error(host, vxlan),
                    Some(libc::EOPNOTSUPP) => io::Error::other(
                        "the kernel has no vxlan module: install it, or reboot if the kernel was upgraded",
                    ),
                    _ => error,
                })?;
            // Look up the index in the overlay's namespace, where it may differ from the host's.
            let link = self.netns.route.existing_link(&name)?;
            if config.ipv6 {
                // IPv6 neighbour entries require IPv6 on the device.
                self.netns.allow_ipv6(&[&name])?;
            }
            self.netns.route.enslave(link.index, self.bridge)?;
            self.netns.route.stop_learning(link.index)?;
            self.devices_mut(config.set)
                .insert(vni, (link.index, vxlan));
        }
        if self.mtu != config.mtu {
            for link in self.netns.route.links()? {
                if link.name != "lo" && link.mtu != config.mtu {
                    self.netns.route.set_mtu(link.index, config.mtu)?;
                }
            }
            self.mtu = config.mtu;
        }
        Ok(())
    }

    /// Syncs the FDB, the neighbour table and the fast path with `wanted`.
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
                        route.set_bridge_fdb(*link, mac)?;
                        route.set_neighbour(*link, addr, mac)?;
                        self.fast_path.set(mac, *link, false);
                        self.forwarding.record(step);
                    }
                }
                Step::Remove { vni, addr } => {
                    if let Some((link, _)) = self.devices.get(&vni) {
                        route.remove_neighbour(*link, addr)?;
                        // The FDB is keyed by the primary address's MAC, so these calls do nothing
                        // for a secondary address.
                        self.fast_path.remove(mac_of(addr), *link);
                        route.remove_bridge_fdb(*link, mac_of(addr))?;
                        route.remove_forwarding(*link, mac_of(addr))?;
                    }
                    self.forwarding.record(step);
                }
            }
        }
        Ok(())
    }

    /// Connects a sandbox to this network with a veth pair, or keeps a correct existing pair. `of`
    /// is the sandbox's namespace and `name` its interface, which starts down and without address.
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
            self.programs.remove(&port);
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
        let near = self.netns.route.existing_link(&port)?;
        self.netns.route.stop_learning(near.index)?;
        self.netns.route.set_bridge_fdb(near.index, mac)?;
        self.fast_path.set(mac, near.index, true);
        self.attach_programs(self.anti_spoofing)?;
        route.existing_link(name)
    }

    /// Registers sandboxes that a previous process attached.
    pub fn adopt_users(&mut self, users: Users) {
        self.users.extend(users);
    }

    /// Whether no sandbox is attached.
    pub fn is_unused(&self) -> bool {
        self.users.is_empty()
    }

    /// Calls `on_traffic` at the next packet to or from another node. Does nothing if an earlier
    /// call is still waiting for that packet.
    pub fn watch_traffic(&mut self, on_traffic: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let links: Vec<u32> = self.devices.values().map(|(link, _)| *link).collect();
        let is_watched = self
            .traffic
            .as_ref()
            .is_some_and(|watch| watch.is_watching(&links));
        if !is_watched && !links.is_empty() {
            self.traffic = Some(TrafficWatch::start(&self.netns, links, on_traffic)?);
        }
        Ok(())
    }

    /// Returns the MTU, in bytes.
    pub fn mtu(&self) -> u32 {
        self.mtu
    }

    /// Returns the overlay's namespace.
    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// Removes a sandbox's veth pair. Succeeds if it is already gone.
    pub fn detach(&mut self, owner: &Owner) -> io::Result<()> {
        let addrs = self.users.remove(owner).unwrap_or_default();
        if let (Some(addr), Some((port, _))) =
            (addrs.first(), self.programs.remove(&port_name(owner)))
        {
            self.fast_path.remove(mac_of(*addr), port);
        }
        self.netns.route.remove_link(&port_name(owner))
    }

    /// Removes the veth pairs that belong to no attached sandbox.
    pub fn remove_orphans(&mut self) -> io::Result<()> {
        let known: BTreeSet<String> = self.users.keys().map(port_name).collect();
        for link in self.netns.route.links()? {
            if link.name.starts_with('p') && !known.contains(&link.name) {
                self.netns.route.remove_link(&link.name)?;
            }
        }
        Ok(())
    }

    /// Removes the network. Deletes the VXLAN devices first to release their VNIs at once, because
    /// the kernel frees a namespace asynchronously.
    pub fn destroy(self) -> io::Result<()> {
        let mut result = Ok(());
        for name in self.device_names() {
            result = result.and(self.netns.route.remove_link(&name));
        }
        result.and(netns::remove(self.netns.path()))
    }
}

/// Returns an error that names the interface that already uses the VNI.
fn vni_in_use_error(host: &Route, wanted: Vxlan) -> io::Error {
    let Vxlan { vni, port, .. } = wanted;
    let links = host.links().unwrap_or_default();
    let same = |v: Vxlan| (v.vni, v.port) == (vni, port);
    let owner = links.iter().find(|link| link.vxlan.is_some_and(same));
    let owner = match owner {
        Some(link) => format!("the link {0} of this host: ip link del {0}", link.name),
        None => "a link in another network namespace, perhaps of another container engine".into(),
    };
    let text = format!("VXLAN ID {vni} on UDP port {port} is in use by {owner}");
    io::Error::new(io::ErrorKind::AlreadyExists, text)
}

/// Disables IPv6 and br_netfilter in an overlay namespace, which only switches frames.
fn disable_ip_stack() {
    netns::forbid_ipv6();
    for (path, value) in [
        // With br_netfilter loaded, frames between containers would otherwise be filtered like
        // routed packets.
        ("bridge/bridge-nf-call-iptables", "0"),
        ("bridge/bridge-nf-call-ip6tables", "0"),
        ("bridge/bridge-nf-call-arptables", "0"),
    ] {
        // These sysctls are missing without br_netfilter, and then there is nothing to turn off.
        if let Err(error) = netns::sysctl(path, value) {
            tracing::debug!(path, %error, "sysctl not available");
        }
    }
}

/// Reads the forwarding entries from the kernel. Omits incomplete ones, so that they are rewritten.
fn read_forwarding(route: &Route, devices: &Devices) -> io::Result<Forwarding> {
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
    let bridge_fdb = BTreeSet::from_iter(route.bridge_fdb()?);
    let mut found = Forwarding::default();
    for (link, addr, mac) in neighbours {
        let Some(vni) = vni_of.get(&link) else {
            continue;
        };
        match tunnels.get(&(link, mac)) {
            Some(vtep) if bridge_fdb.contains(&(mac, link)) => {
                found.0.insert((*vni, addr), (*vtep, mac));
            }
            _ => route.remove_neighbour(link, addr)?,
        }
    }
    Ok(found)
}
