//! One sandbox, from the kernel's side.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::id::docker_id;

use super::host::family::Family;
use super::host::firewall;
use super::host::netns::{self, Netns};
use super::host::nft::{Batch, POLICY_TABLE};
use super::host::route::Mac;
use super::lb::{self, Balance};
use super::overlay::short;
use super::policy::{self, Filters};
use super::port::PublishedPort;
use super::{NetworkError, NetworkView, SandboxAttachment, SandboxSpec};
use crate::owner::Owner;

/// What labels of persons' sandboxes begin with.
pub const PERSONS: &str = "own-";

/// It is a person's container, not a task's.
pub fn is_persons(owner: &Owner) -> bool {
    matches!(owner, Owner::Container(_))
}

/// Name of a sandbox's file, and of its entry in the name server.
pub fn label(owner: &Owner) -> String {
    match owner {
        Owner::Container(id) => format!("{PERSONS}{id}"),
        _ => owner.to_string(),
    }
}

/// What a sandbox asks for on a bridge of this host, checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BridgePlace {
    /// The bridge.
    pub network: NetworkId,
    /// `None`: any free one.
    pub addr: Option<Ipv4Addr>,
    /// `None`: made of the address.
    pub mac: Option<Mac>,
    /// By which others on the bridge find it.
    pub names: Vec<String>,
    /// The way out is by the bridge with the highest.
    pub priority: i32,
}

impl BridgePlace {
    /// A place at any address, without names.
    pub fn on(network: NetworkId) -> Self {
        Self {
            network,
            addr: None,
            mac: None,
            names: Vec::new(),
            priority: 0,
        }
    }

    fn parse(spec: &SandboxSpec, place: &SandboxAttachment) -> Result<Self, NetworkError> {
        if !place.addr6.is_empty() {
            let text = "bridges of a node have no IPv6: --ip6 needs a network of the cluster that was made with --ipv6";
            return Err(NetworkError::Invalid(text.to_owned()));
        }
        let addr = place.addr.split('/').next().unwrap_or_default();
        let addr =
            match addr {
                "" => None,
                addr => Some(addr.parse().map_err(|_| {
                    NetworkError::Invalid(format!("invalid IPv4 address: {addr:?}"))
                })?),
            };
        let names = match &spec.owner {
            Owner::Container(id) => vec![spec.name.clone(), short(&docker_id(id)).to_owned()],
            _ => vec![spec.name.clone()],
        };
        Ok(Self {
            network: place.network_id.clone(),
            addr,
            mac: parse_mac(&place.mac)?,
            names: names.into_iter().chain(place.aliases.clone()).collect(),
            priority: place.gateway_priority,
        })
    }
}

/// An Ethernet address that one interface may have; `None` for none.
fn parse_mac(text: &str) -> Result<Option<Mac>, NetworkError> {
    if text.is_empty() {
        return Ok(None);
    }
    let wrong = || NetworkError::Invalid(format!("invalid MAC address: {text:?}"));
    let parts: Vec<&str> = text.split([':', '-']).collect();
    let mut mac = Mac::default();
    if parts.len() != mac.len() {
        return Err(wrong());
    }
    for (byte, part) in mac.iter_mut().zip(parts) {
        *byte = match part.len() {
            2 => u8::from_str_radix(part, 16).map_err(|_| wrong())?,
            _ => return Err(wrong()),
        };
    }
    // One for groups, or for nobody.
    if mac[0] & 1 == 1 || mac == Mac::default() {
        return Err(wrong());
    }
    Ok(Some(mac))
}

/// A sandbox's spec, checked.
#[derive(Clone, Debug, PartialEq)]
pub struct SandboxPlan {
    /// As given.
    pub spec: SandboxSpec,
    /// Networks of the cluster and the first address on each, in the order of the links.
    pub attachments: Vec<(NetworkId, IpNet)>,
    /// IPv6 addresses beside those of IPv4.
    pub second: BTreeMap<NetworkId, IpNet>,
    /// Bridges of this host, in the order of the links.
    pub bridges: Vec<BridgePlace>,
    /// Ports on the host.
    pub host_ports: Vec<PublishedPort>,
    /// Its place on the ingress network, if it is published.
    pub ingress: Option<(NetworkId, IpNet)>,
}

impl SandboxPlan {
    /// Checks a spec before the kernel is touched. `is_bridge`: the network is a bridge of this host.
    pub fn parse(
        spec: &SandboxSpec,
        is_bridge: impl Fn(&NetworkId) -> bool,
    ) -> Result<Self, NetworkError> {
        let id = spec.owner.as_str();
        // It becomes a file's name.
        if id.is_empty() || id.len() > 64 || !id.bytes().all(|b| b.is_ascii_alphanumeric()) {
            return Err(NetworkError::Invalid(format!("{id:?} is no ID")));
        }
        let parsed = |addr: &str| -> Result<IpNet, NetworkError> {
            addr.parse().map_err(|_| {
                NetworkError::Invalid(format!(
                    "{}: {:?} is no address with prefix length",
                    spec.owner.in_words(),
                    addr
                ))
            })
        };
        let ingress = match &spec.ingress {
            Some(place) => Some((place.network_id.clone(), parsed(&place.addr)?)),
            None => None,
        };
        let mut attachments: Vec<(NetworkId, IpNet)> = Vec::new();
        let mut bridges = Vec::new();
        let mut second = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for attachment in &spec.attachments {
            if !seen.insert(&attachment.network_id) {
                return Err(NetworkError::Invalid(format!(
                    "{}: network {} twice",
                    spec.owner.in_words(),
                    attachment.network_id
                )));
            }
            if is_bridge(&attachment.network_id) {
                bridges.push(BridgePlace::parse(spec, attachment)?);
            } else {
                attachments.push((attachment.network_id.clone(), parsed(&attachment.addr)?));
                if !attachment.addr6.is_empty() {
                    second.insert(attachment.network_id.clone(), parsed(&attachment.addr6)?);
                }
            }
        }
        let host_ports = spec
            .host_ports
            .iter()
            .map(PublishedPort::parse)
            .collect::<Result<_, _>>()?;
        Ok(Self {
            spec: spec.clone(),
            attachments,
            second,
            bridges,
            host_ports,
            ingress,
        })
    }

    /// Its addresses on a network of the cluster, IPv4 first.
    pub fn addrs(&self, network: &NetworkId) -> Vec<IpNet> {
        let first = self
            .attachments
            .iter()
            .chain(&self.ingress)
            .filter(|(id, _)| id == network);
        first
            .map(|(_, addr)| addr)
            .chain(self.second.get(network))
            .copied()
            .collect()
    }

    /// Its IPv6 addresses.
    pub fn ipv6(&self) -> impl Iterator<Item = (&NetworkId, IpAddr)> {
        let all = self
            .attachments
            .iter()
            .map(|(id, addr)| (id, addr))
            .chain(&self.second);
        all.map(|(id, addr)| (id, addr.addr()))
            .filter(|(_, addr)| addr.is_ipv6())
    }

    /// Those that it needs packet rules for. Names are asked for over IPv4, whatever the networks.
    pub fn families(&self) -> &'static [Family] {
        if self.ipv6().next().is_some() {
            &Family::BOTH
        } else {
            &[Family::V4]
        }
    }
}

/// The published ports of a task (protocol and number), and its address on the gateway bridge.
pub type Opened = (BTreeSet<(u8, u16)>, Option<IpAddr>);

/// What the link and the routes to one network were made from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Routed {
    /// All of the network's.
    pub subnets: Vec<IpNet>,
    /// Of the link.
    pub mtu: u32,
    /// The largest packet that reaches all its nodes; `u32::MAX` if any does, `None` if that is not measured yet.
    pub path_mtu: Option<u32>,
    /// The kernel has taken all of it.
    pub written: bool,
}

/// A sandbox in the kernel.
#[derive(Debug)]
pub struct LiveSandbox {
    /// What it was made from.
    pub plan: SandboxPlan,
    /// Its namespace.
    pub netns: Netns,
    /// Names of its links, by network; the gateway bridge is one.
    pub links: BTreeMap<NetworkId, String>,
    /// Address on the gateway bridge.
    pub gateway_addr: Option<IpAddr>,
    /// Host ports as bound, in the plan's order.
    pub bound: Vec<u16>,
    /// What its balancing holds; `None` = adopted and not yet compared.
    pub balance: Option<Balance>,
    /// What its rules for published ports were made from; `None` = never written by this process.
    pub open: Option<Opened>,
    /// Its routes, as this process has written them.
    pub routed: BTreeMap<NetworkId, Routed>,
    /// Who may call it; `None` = never written by this process.
    pub filters: Option<Filters>,
    /// The rules that the kernel has made of that.
    filter_rules: Vec<firewall::Rule>,
}

impl LiveSandbox {
    /// Makes the namespace, or opens what is there.
    pub fn open_or_create(path: &Path, plan: SandboxPlan) -> io::Result<Self> {
        let netns = match Netns::open(path)? {
            Some(netns) => netns,
            None => Netns::create(path, |_| prepare(&plan))?,
        };
        Ok(Self::adopt(netns, plan))
    }

    /// One that an earlier process has made: what is in it will be found out.
    pub fn adopt(netns: Netns, plan: SandboxPlan) -> Self {
        Self {
            plan,
            netns,
            links: BTreeMap::new(),
            gateway_addr: None,
            bound: Vec::new(),
            balance: None,
            open: None,
            routed: BTreeMap::new(),
            filters: None,
            filter_rules: Vec::new(),
        }
    }

    /// Name of its link to a network: of the one with the network's address, or a new one, the first free of eth0, eth1 and so on.
    pub fn link_to(
        &mut self,
        network: &NetworkId,
        is_its: impl Fn(&IpNet) -> bool,
    ) -> io::Result<String> {
        if let Some(name) = self.links.get(network) {
            return Ok(name.clone());
        }
        let links = self.netns.route.links()?;
        let addresses = self.netns.route.addresses()?;
        let there = addresses.iter().find(|(_, addr)| is_its(addr));
        let there = there.and_then(|(index, _)| links.iter().find(|link| link.index == *index));
        let name = match there {
            Some(link) => link.name.clone(),
            None => {
                let used: BTreeSet<&str> = (links.iter().map(|link| link.name.as_str()))
                    .chain(self.links.values().map(String::as_str))
                    .collect();
                let mut names = (0..=used.len()).map(|number| format!("eth{number}"));
                let free = names.find(|name| !used.contains(name.as_str()));
                free.ok_or(io::ErrorKind::AlreadyExists)?
            }
        };
        self.links.insert(network.clone(), name.clone());
        Ok(name)
    }

    /// Name of its link to a network of the cluster.
    pub fn overlay_link(&mut self, network: &NetworkId) -> io::Result<String> {
        let own = self.plan.addrs(network);
        self.link_to(network, |addr| own.contains(addr))
    }

    /// Lets in who the policies of its networks let in. `views` are in the order of its attachments.
    pub fn set_filters(&mut self, views: &[&NetworkView]) -> io::Result<()> {
        let mut wanted = Filters::new();
        for ((network, own), view) in self.plan.attachments.clone().iter().zip(views) {
            if let Some(filter) = policy::plan(view, &self.plan.spec.owner, own.addr()) {
                wanted.insert(self.overlay_link(network)?, filter);
            }
        }
        if self.filters.as_ref() != Some(&wanted) {
            if !wanted.is_empty() || !self.read_filters()?.is_empty() {
                for family in self.plan.families() {
                    self.netns.nft.commit(policy::rules(*family, &wanted))?;
                }
            }
            self.filter_rules = self.read_filters()?;
        }
        self.filters = Some(wanted);
        Ok(())
    }

    /// Whether the rules of its policies are those that were written.
    pub fn filters_are_intact(&self) -> io::Result<bool> {
        Ok(self.filter_rules.is_empty() || self.read_filters()? == self.filter_rules)
    }

    fn read_filters(&self) -> io::Result<Vec<firewall::Rule>> {
        let mut rules = Vec::new();
        for family in self.plan.families() {
            rules.extend(self.netns.nft.rules(family.number(), POLICY_TABLE)?);
        }
        Ok(rules)
    }

    /// Makes its balancing what the tables of its networks say. `gone` holds addresses whose tasks are no more:
    /// connections to them are forgotten, so that their next packet is refused and not lost.
    pub fn set_balance(&mut self, views: &[&NetworkView], gone: &[IpAddr]) -> io::Result<()> {
        let owner = &self.plan.spec.owner;
        let wanted = lb::plan(owner, views.iter().copied());
        let families = self.plan.families();
        let nft = &self.netns.nft;
        let write = |rules: &dyn Fn(Family) -> Batch| {
            let mut families = families.iter();
            families.try_for_each(|family| nft.commit(rules(*family)))
        };
        let install = |family| lb::install(family, &wanted);
        // After a restart or a failure, nobody knows which backends there were.
        let is_first = self.balance.is_none();
        let withdrawn = match self.balance.take() {
            Some(old) if old == wanted => Default::default(),
            Some(old) => {
                if let Err(error) = write(&|family| lb::update(family, &old, &wanted)) {
                    // Somebody else has been at our table: write it anew.
                    tracing::warn!(%owner, %error, "load balancing is not as it was left");
                    write(&install)?;
                }
                lb::withdrawn(&old, &wanted)
            }
            None => {
                write(&install)?;
                Default::default()
            }
        };
        // The next holder of an IPv6 address may have another Ethernet address.
        for addr in gone.iter().filter(|addr| addr.is_ipv6()) {
            if let Some((link, _)) = self.netns.route.way_to(*addr) {
                self.netns.route.remove_neighbour(link, *addr)?;
            }
        }
        if is_first || !withdrawn.is_empty() || !gone.is_empty() {
            let is_withdrawn = |vip, backend| {
                withdrawn.contains(&(vip, backend))
                    || wanted
                        .get(&vip)
                        .is_some_and(|backends| !backends.contains(&backend))
            };
            // TCP connections go on while their task drains; what has no connection would stay for ever.
            nft.forget_connections(|protocol, to, answers| {
                gone.contains(&answers)
                    || (i32::from(protocol) != libc::IPPROTO_TCP && is_withdrawn(to, answers))
            })?;
        }
        self.balance = Some(wanted);
        Ok(())
    }
}

/// Settings of a container's namespace, as Docker's: no IPv6 by itself, low ports and ping for everyone.
fn prepare(plan: &SandboxPlan) -> io::Result<()> {
    // A connection through a virtual address that one side has closed may be silent for an hour, not only a minute. Not where
    // strangers call: they could fill the kernel's table.
    if plan.ingress.is_none() && plan.host_ports.is_empty() {
        for state in ["close_wait", "fin_wait"] {
            let _ = netns::sysctl(
                &format!("netfilter/nf_conntrack_tcp_timeout_{state}"),
                "3600",
            );
        }
    }
    netns::forbid_ipv6();
    for (path, value) in [
        // Other containers are no routers.
        ("ipv6/conf/default/accept_ra", "0"),
        ("ipv4/ip_unprivileged_port_start", "0"),
        ("ipv4/ping_group_range", "0 2147483647"),
    ] {
        if let Err(error) = netns::sysctl(path, value) {
            tracing::debug!(path, %error, "setting not available");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(places: Vec<SandboxAttachment>) -> SandboxSpec {
        SandboxSpec {
            owner: Owner::Container("c1".into()),
            name: "web".to_owned(),
            attachments: places,
            ingress: None,
            host_ports: Vec::new(),
            nameservers: Vec::new(),
            search: Vec::new(),
        }
    }

    fn parse(place: SandboxAttachment) -> Result<SandboxPlan, NetworkError> {
        SandboxPlan::parse(&spec(vec![place]), |id| id.as_str() == "bridge")
    }

    #[test]
    fn a_place_on_a_bridge_asks_for_what_its_person_said() {
        let any = parse(SandboxAttachment::new("bridge".into(), "")).unwrap();
        assert_eq!((any.bridges[0].addr, any.bridges[0].mac), (None, None));
        let place = SandboxAttachment {
            mac: "02:42:ac:11:00:09".to_owned(),
            aliases: vec!["db".to_owned()],
            ..SandboxAttachment::new("bridge".into(), "172.17.0.9/16")
        };
        let asked = parse(place).unwrap();
        let asked = &asked.bridges[0];
        assert_eq!(asked.addr, Some(Ipv4Addr::new(172, 17, 0, 9)));
        assert_eq!(asked.mac, Some([2, 0x42, 0xac, 0x11, 0, 9]));
        assert_eq!(asked.names, ["web", short(&docker_id("c1")), "db"]);
        // An overlay's address comes from the managers.
        assert!(parse(SandboxAttachment::new("n1".into(), "")).is_err());
    }

    #[test]
    fn ethernet_addresses_that_no_interface_can_have_are_refused() {
        for bad in [
            "02:42",
            "zz:42:00:00:00:01",
            "01:00:5e:00:00:01",
            "00:00:00:00:00:00",
            "2:42:0:0:0:1",
        ] {
            let error = parse_mac(bad).unwrap_err().to_string();
            assert!(error.contains(bad), "{error}");
        }
    }
}
