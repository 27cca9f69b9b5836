//! A sandbox's validated plan and its live kernel state.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::id::docker_id;
use swarm_sys::owner::Owner;

use super::host::family::Family;
use super::host::firewall;
use super::host::netns::{self, Netns};
use super::host::nft::{Batch, POLICY_TABLE};
use super::host::route::Mac;
use super::host_port::PublishedPort;
use super::lb::{self, Balance};
use super::overlay::short;
use super::policy::{self, Filters};
use super::{NetworkError, NetworkView, SandboxAttachment, SandboxSpec};

/// The label prefix of standalone containers' sandboxes.
pub const STANDALONE_PREFIX: &str = "own-";

/// Whether the owner is a standalone container.
pub fn is_standalone(owner: &Owner) -> bool {
    matches!(owner, Owner::Container(_))
}

/// Returns a sandbox's label: the name of its namespace file and its ID in the DNS server.
pub fn label(owner: &Owner) -> String {
    match owner {
        Owner::Container(id) => format!("{STANDALONE_PREFIX}{id}"),
        _ => owner.to_string(),
    }
}

/// A sandbox's validated attachment to a host bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BridgeAttachment {
    /// The bridge.
    pub network: NetworkId,
    /// The requested address; `None` allocates a free one.
    pub addr: Option<Ipv4Addr>,
    /// The requested MAC address; `None` derives it from the IP address.
    pub mac: Option<Mac>,
    /// The sandbox's DNS names on the bridge.
    pub names: Vec<String>,
    /// The gateway priority; the bridge with the highest provides egress.
    pub priority: i32,
}

impl BridgeAttachment {
    /// Creates an attachment with a dynamic address and no DNS names.
    pub fn on(network: NetworkId) -> Self {
        Self {
            network,
            addr: None,
            mac: None,
            names: Vec::new(),
            priority: 0,
        }
    }

    fn parse(spec: &SandboxSpec, attachment: &SandboxAttachment) -> Result<Self, NetworkError> {
        if !attachment.addr6.is_empty() {
            let text = "bridge networks do not support IPv6: --ip6 needs a cluster network created with --ipv6";
            return Err(NetworkError::Invalid(text.to_owned()));
        }
        let addr = attachment.addr.split('/').next().unwrap_or_default();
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
            network: attachment.network_id.clone(),
            addr,
            mac: parse_mac(&attachment.mac)?,
            names: names
                .into_iter()
                .chain(attachment.aliases.clone())
                .collect(),
            priority: attachment.gateway_priority,
        })
    }
}

/// Parses a unicast MAC address; `None` for an empty string.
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
    // Reject multicast and all-zero addresses.
    if mac[0] & 1 == 1 || mac == Mac::default() {
        return Err(wrong());
    }
    Ok(Some(mac))
}

/// A validated sandbox spec.
#[derive(Clone, Debug, PartialEq)]
pub struct SandboxPlan {
    /// The original spec.
    pub spec: SandboxSpec,
    /// The cluster networks and the primary address on each, in interface order.
    pub attachments: Vec<(NetworkId, IpNet)>,
    /// The IPv6 addresses of dual-stack endpoints.
    pub second: BTreeMap<NetworkId, IpNet>,
    /// The host bridges, in interface order.
    pub bridges: Vec<BridgeAttachment>,
    /// The host-mode published ports.
    pub host_ports: Vec<PublishedPort>,
    /// The ingress network and the address on it, if ports are published there.
    pub ingress: Option<(NetworkId, IpNet)>,
}

impl SandboxPlan {
    /// Validates a spec, before any change to the kernel. `is_bridge` identifies host bridges.
    pub fn parse(
        spec: &SandboxSpec,
        is_bridge: impl Fn(&NetworkId) -> bool,
    ) -> Result<Self, NetworkError> {
        let id = spec.owner.as_str();
        // The ID becomes a file name.
        if id.is_empty() || id.len() > 64 || !id.bytes().all(|b| b.is_ascii_alphanumeric()) {
            return Err(NetworkError::Invalid(format!("invalid sandbox ID {id:?}")));
        }
        let parsed = |addr: &str| -> Result<IpNet, NetworkError> {
            addr.parse().map_err(|_| {
                NetworkError::Invalid(format!(
                    "{}: {:?} is not an address in CIDR notation",
                    spec.owner.describe(),
                    addr
                ))
            })
        };
        let ingress = match &spec.ingress {
            Some(attachment) => Some((attachment.network_id.clone(), parsed(&attachment.addr)?)),
            None => None,
        };
        let mut attachments: Vec<(NetworkId, IpNet)> = Vec::new();
        let mut bridges = Vec::new();
        let mut second = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for attachment in &spec.attachments {
            if !seen.insert(&attachment.network_id) {
                return Err(NetworkError::Invalid(format!(
                    "{}: network {} is attached twice",
                    spec.owner.describe(),
                    attachment.network_id
                )));
            }
            if is_bridge(&attachment.network_id) {
                bridges.push(BridgeAttachment::parse(spec, attachment)?);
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

    /// Returns the sandbox's addresses on a cluster network, IPv4 first.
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

    /// Returns the sandbox's IPv6 addresses with their networks.
    pub fn ipv6(&self) -> impl Iterator<Item = (&NetworkId, IpAddr)> {
        let all = self
            .attachments
            .iter()
            .map(|(id, addr)| (id, addr))
            .chain(&self.second);
        all.map(|(id, addr)| (id, addr.addr()))
            .filter(|(_, addr)| addr.is_ipv6())
    }

    /// Returns the address families that need nftables rules. DNS always needs IPv4.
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

/// The values from which a sandbox's interface MTU and routes on one network are computed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Routed {
    /// All subnets of the network.
    pub subnets: Vec<IpNet>,
    /// The interface MTU.
    pub mtu: u32,
    /// The lowest path MTU to the network's nodes; `u32::MAX` if unrestricted, `None` if
    /// unmeasured.
    pub path_mtu: Option<u32>,
    /// Whether the MTU and all routes were written to the kernel.
    pub written: bool,
}

/// A sandbox in the kernel.
#[derive(Debug)]
pub struct LiveSandbox {
    /// The plan that the sandbox was built from.
    pub plan: SandboxPlan,
    /// The sandbox's network namespace.
    pub netns: Netns,
    /// Interface names by network, including the gateway bridge.
    pub links: BTreeMap<NetworkId, String>,
    /// Address on the gateway bridge.
    pub gateway_addr: Option<IpAddr>,
    /// Host ports as bound, in the plan's order.
    pub bound: Vec<u16>,
    /// The installed load balancer state; `None` until this process has written it.
    pub balance: Option<Balance>,
    /// The ports and address in the installed ingress rules; `None` until this process writes them.
    pub open: Option<Opened>,
    /// The routes that this process has written, by network.
    pub routed: BTreeMap<NetworkId, Routed>,
    /// The installed policy filters; `None` until this process has written them.
    pub filters: Option<Filters>,
    /// A snapshot of the policy rules in the kernel, for detecting changes.
    filter_rules: Vec<firewall::Rule>,
}

impl LiveSandbox {
    /// Creates the namespace, or opens an existing one.
    pub fn open_or_create(path: &Path, plan: SandboxPlan) -> io::Result<Self> {
        let netns = match Netns::open(path)? {
            Some(netns) => netns,
            None => Netns::create(path, |_| prepare(&plan))?,
        };
        Ok(Self::adopt(netns, plan))
    }

    /// Wraps an open namespace. Its interfaces and rules are discovered later.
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

    /// Returns the interface name for a network: the existing interface whose address matches
    /// `is_its`, or else the first free name of eth0, eth1, and so on.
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

    /// Returns the interface name for a cluster network.
    pub fn overlay_link(&mut self, network: &NetworkId) -> io::Result<String> {
        let own = self.plan.addrs(network);
        self.link_to(network, |addr| own.contains(addr))
    }

    /// Installs the policies of the sandbox's networks. `views` must be in attachment order.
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

    /// Whether the policy rules in the kernel are unchanged since they were written.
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

    /// Syncs the load balancer with the endpoint tables. `gone` lists addresses of removed tasks;
    /// their conntrack entries are deleted, so that the next packet is rejected rather than lost.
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
        // After a restart or a failure, the previous backends are unknown.
        let is_first = self.balance.is_none();
        let withdrawn = match self.balance.take() {
            Some(old) if old == wanted => Default::default(),
            Some(old) => {
                if let Err(error) = write(&|family| lb::update(family, &old, &wanted)) {
                    // Another program has changed our table; rewrite it completely.
                    tracing::warn!(%owner, %error, "cannot update load balancing rules; rewriting them");
                    write(&install)?;
                }
                lb::withdrawn(&old, &wanted)
            }
            None => {
                write(&install)?;
                Default::default()
            }
        };
        // Delete neighbour entries: a reused IPv6 address may get a different MAC address.
        for addr in gone.iter().filter(|addr| addr.is_ipv6()) {
            if let Some((link, _)) = self.netns.route.lookup_route(*addr) {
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
            // Keep TCP connections to a draining task. Delete other flows, which would otherwise
            // never switch to another backend.
            nft.delete_connections(|protocol, to, reply_source| {
                gone.contains(&reply_source)
                    || (i32::from(protocol) != libc::IPPROTO_TCP && is_withdrawn(to, reply_source))
            })?;
        }
        self.balance = Some(wanted);
        Ok(())
    }
}

/// Sets a new sandbox's sysctls as Docker does: disables IPv6, and lets unprivileged processes bind
/// low ports and send pings.
fn prepare(plan: &SandboxPlan) -> io::Result<()> {
    // Let a half-closed connection through a VIP stay idle for an hour instead of a minute. Skip
    // this if ports are published, because external clients could then fill the conntrack table.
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
        // Ignore router advertisements, which could come from other containers.
        ("ipv6/conf/default/accept_ra", "0"),
        ("ipv4/ip_unprivileged_port_start", "0"),
        ("ipv4/ping_group_range", "0 2147483647"),
    ] {
        if let Err(error) = netns::sysctl(path, value) {
            tracing::debug!(path, %error, "sysctl not available");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(attachments: Vec<SandboxAttachment>) -> SandboxSpec {
        SandboxSpec {
            owner: Owner::Container("c1".into()),
            name: "web".to_owned(),
            attachments,
            ingress: None,
            host_ports: Vec::new(),
            nameservers: Vec::new(),
            search: Vec::new(),
        }
    }

    fn parse(attachment: SandboxAttachment) -> Result<SandboxPlan, NetworkError> {
        SandboxPlan::parse(&spec(vec![attachment]), |id| id.as_str() == "bridge")
    }

    #[test]
    fn a_bridge_attachment_keeps_the_requested_addresses_and_aliases() {
        let any = parse(SandboxAttachment::new("bridge".into(), "")).unwrap();
        assert_eq!((any.bridges[0].addr, any.bridges[0].mac), (None, None));
        let attachment = SandboxAttachment {
            mac: "02:42:ac:11:00:09".to_owned(),
            aliases: vec!["db".to_owned()],
            ..SandboxAttachment::new("bridge".into(), "172.17.0.9/16")
        };
        let requested = parse(attachment).unwrap();
        let requested = &requested.bridges[0];
        assert_eq!(requested.addr, Some(Ipv4Addr::new(172, 17, 0, 9)));
        assert_eq!(requested.mac, Some([2, 0x42, 0xac, 0x11, 0, 9]));
        assert_eq!(requested.names, ["web", short(&docker_id("c1")), "db"]);
        // An overlay's address comes from the managers.
        assert!(parse(SandboxAttachment::new("n1".into(), "")).is_err());
    }

    #[test]
    fn invalid_mac_addresses_are_rejected() {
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
