//! IPv6 on the gateway bridge: egress and published ports for containers with IPv6.
//!
//! IPv6 is set up when the first such container starts. A container's IPv6 address is derived from
//! its IPv4 address ([`GATEWAY_IPV6`]), so it needs no allocation. Linux can enable IPv6 forwarding
//! only for the whole host. If forwarding is off, this module enables it, keeps accepting router
//! advertisements, and drops forwarded packets that are neither from nor for a container.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::{fs, io};

use ipnet::IpNet;
use swarm_proto::defaults::INGRESS_LINK as INGRESS;
use swarm_proto::network::{GATEWAY_IPV6, embed};
use swarm_sys::owner::Owner;

use super::bridge::{Bridge, port_settings};
use super::host_port::{PORTS, encode_target, key};
use super::rules;
use super::state::GatewayState;
use crate::BRIDGE;
use crate::host::Host;
use crate::host::family::Family;
use crate::host::firewall::Rule;
use crate::host::netns::{self, Netns};
use crate::host::nft::{Batch, TABLE, Value};
use crate::host::route::{Link, NewRoute};
use crate::host::settings::uplinks;

const FORWARDING: &str = "ipv6/conf/all/forwarding";

/// A sandbox's IPv6 addresses, and whether each is routed rather than NATed.
pub type Ipv6Addrs = BTreeMap<IpAddr, bool>;

/// The inputs of the IPv6 nftables rules.
#[derive(Debug, Default, PartialEq, Eq)]
struct Wanted {
    /// Elements of the map of published ports.
    ports: Vec<(Vec<u8>, Value)>,
    /// The published ports of routed (not NATed) container addresses: (address, protocol, port).
    direct: Vec<(IpAddr, u8, u16)>,
    /// `Some` if swarm enabled IPv6 forwarding and must therefore drop non-container traffic. Holds
    /// the names of the host's other bridges, whose bridged traffic is exempt.
    only_for_us: Option<Vec<String>>,
    vxlan_port: Option<u16>,
}

/// The host's IPv6 state for containers.
#[derive(Debug)]
pub struct Ipv6Gateway {
    /// The containers with IPv6.
    users: BTreeMap<Owner, Ipv6Addrs>,
    /// The file with the original values of the sysctls we changed. It exists only while IPv6 is
    /// enabled for containers.
    file: PathBuf,
    written: Option<(Wanted, Vec<Rule>)>,
}

impl Ipv6Gateway {
    /// Creates an empty state. If `file` exists, a previous `swarmd` process has enabled IPv6.
    pub fn new(file: PathBuf) -> Self {
        Self {
            users: BTreeMap::new(),
            file,
            written: None,
        }
    }

    /// Returns the recorded addresses of a sandbox.
    pub fn addrs_of(&self, owner: &Owner) -> Option<&Ipv6Addrs> {
        self.users.get(owner)
    }

    /// Records a sandbox's IPv6 addresses, or forgets the sandbox if `addrs` is empty. Returns
    /// whether the caller must now call [`Self::sync`].
    pub fn set_user(&mut self, owner: &Owner, addrs: Ipv6Addrs) -> bool {
        if addrs.is_empty() {
            return self.users.remove(owner).is_some();
        }
        self.users.insert(owner.clone(), addrs);
        true
    }

    /// Whether IPv6 has been enabled for a container.
    pub fn is_on(&self) -> bool {
        self.file.exists()
    }

    fn changed_settings(&self) -> BTreeMap<String, String> {
        let text = fs::read(&self.file).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Enables IPv6 and configures the host for the containers in `users`. `uplink` is the
    /// interface on which routers send neighbour solicitations for routed container addresses.
    pub fn sync(
        &mut self,
        host: &Host,
        gateway: &GatewayState,
        uplink: Option<u32>,
    ) -> io::Result<()> {
        let Some(bridge) = gateway.bridge(BRIDGE).filter(|bridge| bridge.is_claimed()) else {
            return Ok(());
        };
        let links = host.route.links()?;
        let mut changed = self.changed_settings();
        let only_for_us =
            changed.contains_key(FORWARDING) || host.run(|| netns::read_sysctl(FORWARDING))? == "0";
        let wanted = self.wanted(gateway, only_for_us.then_some(&links));
        let look = || host.nft.rules(Family::V6.number(), TABLE);
        let found = look()?;
        // Install the rules before enabling forwarding, or the host would be an open router.
        if self
            .written
            .as_ref()
            .is_none_or(|written| (&written.0, &written.1) != (&wanted, &found))
        {
            host.nft.commit(rules(bridge, &wanted))?;
            self.written = Some((wanted, look()?));
        }
        // Entries are (path, from, to); a sysctl is changed only if its value is `from`.
        let mut settings = Vec::new();
        if only_for_us {
            settings.extend(
                uplinks(&links, &gateway.links())
                    .map(|link| (format!("ipv6/conf/{link}/accept_ra"), "1", "2")),
            );
            settings.push((FORWARDING.to_owned(), "0", "1"));
        }
        let is_routed = self.users.values().flatten().any(|(_, routed)| *routed);
        if let Some(link) = links
            .iter()
            .find(|link| is_routed && Some(link.index) == uplink)
        {
            settings.push((format!("ipv6/conf/{}/proxy_ndp", link.name), "0", "1"));
            // Without this, a router's unicast neighbour solicitations get no reply.
            settings.push(("ipv6/conf/all/proxy_ndp".to_owned(), "0", "1"));
        }
        host.run(|| {
            settings
                .retain(|(path, from, _)| netns::read_sysctl(path).is_ok_and(|now| now == *from));
            if !settings.is_empty() || !self.is_on() {
                changed.extend(
                    settings
                        .iter()
                        .map(|(path, from, _)| (path.clone(), (*from).to_owned())),
                );
                fs::write(&self.file, serde_json::to_vec(&changed)?)?;
            }
            settings
                .iter()
                .try_for_each(|(path, _, to)| netns::sysctl(path, to))?;
            netns::allow_ipv6(BRIDGE)
        })?;
        let own = embed(GATEWAY_IPV6, bridge.plan.addr.addr().into());
        if !host.route.addresses()?.contains(&(bridge.index, own)) {
            // If bridge ports are not isolated, only nftables separates the containers.
            if let (false, _) = port_settings(host, true)? {
                host.route.filter_bridged_ipv6(bridge.index)?;
            }
            host.route.add_address(bridge.index, own)?;
        }
        uplink.map_or(Ok(()), |uplink| self.route(host, bridge, uplink))
    }

    fn wanted(&self, gateway: &GatewayState, only_for_us: Option<&Vec<Link>>) -> Wanted {
        let bridges = |links: &Vec<Link>| {
            links
                .iter()
                .filter(|link| link.kind == "bridge")
                .map(|link| link.name.clone())
                .collect()
        };
        let mut wanted = Wanted {
            only_for_us: only_for_us.map(bridges),
            vxlan_port: gateway.vxlan_port(),
            ..Wanted::default()
        };
        for (owner, addrs) in &self.users {
            for binding in gateway
                .ports
                .of(owner)
                .iter()
                .filter(|binding| binding.covers_ipv6())
            {
                let (addr, port) = binding.target;
                let target = encode_target((embed(GATEWAY_IPV6, addr).addr(), port));
                wanted.ports.push((
                    key(None, binding.protocol, binding.host_port),
                    Value::Data(target),
                ));
                let routed = addrs.iter().filter(|(_, routed)| **routed);
                wanted
                    .direct
                    .extend(routed.map(|(addr, _)| (*addr, binding.protocol, port)));
            }
        }
        wanted
    }

    /// Syncs the host route and the proxy NDP entry of each routed address.
    fn route(&self, host: &Host, bridge: &Bridge, uplink: u32) -> io::Result<()> {
        let is_containers = |to: &IpNet| match to {
            IpNet::V6(to) => {
                to.prefix_len() == 128
                    && !GATEWAY_IPV6.contains(to)
                    && !to.addr().is_unicast_link_local()
            }
            IpNet::V4(_) => false,
        };
        let routes = host
            .route
            .routes()?
            .into_iter()
            .filter(|(link, to)| *link == bridge.index && is_containers(to));
        let mut others: BTreeSet<IpAddr> = routes.map(|(_, to)| to.addr()).collect();
        for (owner, addrs) in &self.users {
            let Some(lease) = bridge.leases.get(owner) else {
                continue;
            };
            for (addr, routed) in addrs {
                if !others.remove(addr) && *routed {
                    host.route.set_route(
                        bridge.index,
                        (*addr).into(),
                        Some(embed(GATEWAY_IPV6, lease.addr.into()).addr()),
                    )?;
                }
                if *routed {
                    host.route.set_proxy(uplink, *addr, true)?;
                }
            }
        }
        others.into_iter().try_for_each(|addr| {
            host.route.set_proxy(uplink, addr, false)?;
            host.route.remove_route(bridge.index, addr.into())
        })
    }

    /// Restores the host's sysctls and removes the IPv6 rules.
    pub fn withdraw(&mut self, host: &Host) -> io::Result<()> {
        if !self.is_on() {
            return Ok(());
        }
        let mut changed = self.changed_settings();
        host.run(|| {
            if let Some(before) = changed.remove(FORWARDING) {
                netns::sysctl(FORWARDING, &before)?;
            }
            for (path, before) in &changed {
                // Ignore errors: the sysctl's interface may no longer exist.
                let _ = netns::sysctl(path, before);
            }
            Ok(())
        })?;
        let mut batch = Batch::new(Family::V6);
        batch.add_table();
        batch.remove_table();
        host.nft.commit(batch)?;
        fs::remove_file(&self.file)
    }
}

fn rules(bridge: &Bridge, wanted: &Wanted) -> Batch {
    let mut batch = rules::table(Family::V6);
    batch.add_elements(PORTS, &wanted.ports);
    for (addr, protocol, port) in &wanted.direct {
        batch.add_rule("separate", |rule| {
            rule.destination(*addr)
                .protocol(*protocol)
                .destination_port(*port)
                .accept();
        });
    }
    rules::of_bridge(
        &mut batch,
        &bridge.plan,
        GATEWAY_IPV6.into(),
        wanted.vxlan_port,
    );
    if let Some(bridges) = &wanted.only_for_us {
        for bridge in bridges {
            batch.add_rule("separate", |rule| {
                rule.arrives_by(bridge, true)
                    .leaves_by(bridge, true)
                    .accept();
            });
        }
        batch.add_rule("separate", |rule| {
            for ours in [BRIDGE, INGRESS] {
                rule.arrives_by(ours, false).leaves_by(ours, false);
            }
            rule.drop();
        });
    }
    batch
}

/// Adds a sandbox's IPv6 address and default route on `link`. They are derived from `own` and
/// `host`, the IPv4 addresses of the sandbox and of the host on the gateway bridge. `source` is the
/// sandbox's non-NATed IPv6 address for outbound traffic, if it has one.
pub fn set_default_route(
    sandbox: &Netns,
    link: &str,
    own: IpAddr,
    host: IpAddr,
    source: Option<IpAddr>,
) -> io::Result<()> {
    sandbox.allow_ipv6(&[link])?;
    let link = sandbox.route.existing_link(link)?.index;
    sandbox.route.add_address(link, embed(GATEWAY_IPV6, own))?;
    let gateway = Some(embed(GATEWAY_IPV6, host).addr());
    sandbox.route.write_route(
        NewRoute {
            link,
            destination: Family::V6.all(),
            gateway,
            source,
            ..NewRoute::default()
        },
        true,
    )
}
