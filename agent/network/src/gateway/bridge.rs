//! One host bridge: its interface, its address leases and the veth pairs of its sandboxes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;

use ipnet::IpNet;
use swarm_proto::NetworkId;
use swarm_proto::id::docker_id;
use swarm_sys::owner::Owner;

use super::host_port::PublishedPort;
use super::plan::{BridgeAttachment, BridgePlan};
use crate::error::{NetworkError, failed_to};
use crate::host::Host;
use crate::host::netns::{self, Netns};
use crate::host::route::{Link, Mac, VethEnd};
use crate::interfaces::SANDBOX_LINKS;
use crate::naming::{mac_of, short};

/// Interface group (`IFLA_GROUP`) that marks the bridges of bridge networks.
pub const BRIDGE_NETWORK_GROUP: u32 = 43;

/// Name prefix of the host-side veth interfaces of standalone containers.
pub const STANDALONE_VETH_PREFIX: &str = "swb";

/// Name prefix of the host-side veth interfaces of tasks.
pub const TASK_VETH_PREFIX: &str = "swg";

/// The host's bridges by network ID, including the gateway bridge.
pub type Bridges = BTreeMap<NetworkId, Bridge>;

/// A sandbox, with the bridge networks and host ports that it requests.
#[derive(Clone, Copy, Debug)]
pub struct BridgeUser<'a> {
    pub owner: &'a Owner,
    pub netns: &'a Netns,
    pub attachments: &'a [BridgeAttachment],
    pub ports: &'a [PublishedPort],
}

/// A sandbox's addresses and names on a bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    pub addr: Ipv4Addr,
    pub mac: Mac,
    /// The sandbox's DNS names on this bridge.
    pub names: Vec<String>,
}

/// A host bridge and its address leases.
#[derive(Debug)]
pub struct Bridge {
    pub plan: BridgePlan,
    /// The interface index; 0 while the interface is missing.
    pub index: u32,
    pub leases: BTreeMap<Owner, Lease>,
    /// Addresses of tasks that were running before `swarmd` restarted. They are not allocated to
    /// others before `reconcile` has taken over those tasks.
    pub reserved: BTreeSet<Ipv4Addr>,
    /// The offset in the bridge's IP range at which the next search for a free address starts.
    next: u32,
}

impl Bridge {
    pub fn new(plan: BridgePlan, index: u32) -> Self {
        Self {
            plan,
            index,
            leases: BTreeMap::new(),
            reserved: BTreeSet::new(),
            next: 0,
        }
    }

    /// Returns or allocates a sandbox's lease. Unless an address is requested, allocation is
    /// round-robin, so that a released address is not reused immediately.
    fn lease(&mut self, owner: &Owner, wanted: &BridgeAttachment) -> Result<Lease, NetworkError> {
        let net = self.plan.addr;
        let known = self.leases.get(owner).map(|lease| lease.addr);
        let addr = match (wanted.addr, known) {
            (Some(addr), known) if known == Some(addr) => addr,
            (None, Some(addr)) => addr,
            (Some(addr), _) => {
                if !net.contains(&addr) || addr == net.network() || addr == net.broadcast() {
                    return Err(NetworkError::Invalid(format!(
                        "invalid address {addr}: it does not belong to any of this network's subnets"
                    )));
                }
                if addr == net.addr() || self.is_taken(addr) {
                    return Err(NetworkError::AddressTaken);
                }
                addr
            }
            (None, None) => self.free().ok_or_else(|| {
                NetworkError::Invalid(format!(
                    "no free IP address left on bridge {} ({})",
                    self.plan.link,
                    net.trunc()
                ))
            })?,
        };
        let lease = Lease {
            addr,
            mac: wanted.mac.unwrap_or_else(|| mac_of(addr.into())),
            names: wanted.names.clone(),
        };
        self.leases.insert(owner.clone(), lease.clone());
        Ok(lease)
    }

    /// Whether `reserved` is empty: no address is set aside for a task from before the restart.
    pub fn is_claimed(&self) -> bool {
        self.reserved.is_empty()
    }

    fn is_reserved(&self, addr: Ipv4Addr) -> bool {
        self.reserved.contains(&addr) || self.plan.reserved.contains(&addr)
    }

    fn is_taken(&self, addr: Ipv4Addr) -> bool {
        self.is_reserved(addr) || self.leases.values().any(|lease| lease.addr == addr)
    }

    fn free(&mut self) -> Option<Ipv4Addr> {
        let (net, range) = (self.plan.addr, self.plan.range);
        let taken: BTreeSet<Ipv4Addr> = self.leases.values().map(|lease| lease.addr).collect();
        let first = u32::from(range.network());
        let count = u32::from(range.broadcast()) - first + 1;
        for step in 0..count {
            let number = (self.next + step) % count;
            let addr = Ipv4Addr::from(first + number);
            let special = [net.network(), net.broadcast(), net.addr()].contains(&addr);
            if !special && !taken.contains(&addr) && !self.is_reserved(addr) {
                self.next = (number + 1) % count;
                return Some(addr);
            }
        }
        None
    }

    /// Connects a sandbox through its interface `name`, and assigns its address.
    pub fn attach(
        &mut self,
        host: &Host,
        user: BridgeUser<'_>,
        name: &str,
        attachment: &BridgeAttachment,
    ) -> Result<Ipv4Addr, NetworkError> {
        let lease = self.lease(user.owner, attachment)?;
        self.plug(host, user, name, &lease)
            .map_err(failed_to(format!(
                "attach the sandbox to {}",
                self.plan.link
            )))?;
        Ok(lease.addr)
    }

    /// Creates a sandbox's veth pair unless a correct one exists, and configures both ends.
    fn plug(&self, host: &Host, user: BridgeUser<'_>, name: &str, lease: &Lease) -> io::Result<()> {
        let (sandbox, plan) = (user.netns, &self.plan);
        let port = port_name(&plan.id, user.owner);
        let there = sandbox
            .route
            .link(name)?
            .is_some_and(|link| link.mac == Some(lease.mac));
        if !there || host.route.link(&port)?.is_none() {
            sandbox.route.remove_link(name)?;
            host.route.remove_link(&port)?;
            host.route.add_veth(
                VethEnd {
                    name: &port,
                    mac: None,
                    netns: None,
                    master: Some(self.index),
                    group: 0,
                },
                VethEnd {
                    name,
                    mac: Some(lease.mac),
                    netns: Some(sandbox.fd()),
                    group: SANDBOX_LINKS,
                    master: None,
                },
                plan.mtu,
            )?;
        }
        let near = host.route.existing_link(&port)?;
        let (isolated, hairpin) = port_settings(host, plan.icc_disabled)?;
        host.route.set_port(near.index, isolated, hairpin)?;
        let far = sandbox.route.existing_link(name)?;
        let with_prefix = IpNet::new(lease.addr.into(), plan.addr.prefix_len())
            .map_err(|_| io::ErrorKind::InvalidInput)?;
        sandbox.route.add_address(far.index, with_prefix)?;
        sandbox.route.set_up(far.index)
    }
}

/// Returns the name of the host-side veth interface that connects a sandbox to a bridge.
pub fn port_name(bridge: &NetworkId, owner: &Owner) -> String {
    match owner {
        Owner::Container(_) => {
            let attachment = docker_id(&format!("{owner} on {bridge}"));
            format!("{STANDALONE_VETH_PREFIX}{}", short(&attachment))
        }
        _ => format!("{TASK_VETH_PREFIX}{}", short(owner.as_str())),
    }
}

/// Creates a bridge interface with its address, if it does not exist, and returns its index.
pub fn create_bridge(host: &Host, plan: &BridgePlan) -> io::Result<u32> {
    // Set a fixed MAC address; otherwise it would change as ports are added and removed.
    let mac = mac_of(plan.addr.addr().into());
    let group = if plan.is_gateway() {
        0
    } else {
        BRIDGE_NETWORK_GROUP
    };
    host.route
        .add_bridge_to(group, &plan.link, plan.mtu, Some(mac))?;
    let set_up = || -> io::Result<u32> {
        let link = host.route.existing_link(&plan.link)?;
        // A kernel without IPv6 has no such setting.
        let _ = host.run(|| netns::sysctl(&format!("ipv6/conf/{}/disable_ipv6", plan.link), "1"));
        host.route.add_address(link.index, IpNet::V4(plan.addr))?;
        Ok(link.index)
    };
    let made = set_up();
    if made.is_err() {
        let _ = host.route.remove_link(&plan.link);
    }
    made
}

/// Returns the (isolated, hairpin) flags of a bridge port. Even if inter-container traffic is
/// disabled (`icc_disabled`), containers must reach their own and each other's published ports.
///
/// With br_netfilter on, a packet to a published port is DNATed inside the bridge and travels from
/// one bridge port to another, or back to the same one. The flags must allow that, so nftables
/// rules block the other traffic. With br_netfilter off, the host routes such a packet, so bridge
/// ports can be isolated. We never change br_netfilter, because other programs rely on it.
pub fn port_settings(host: &Host, icc_disabled: bool) -> io::Result<(bool, bool)> {
    let filtered = host.run(|| {
        let setting = netns::read_sysctl("bridge/bridge-nf-call-iptables");
        Ok(setting.is_ok_and(|setting| setting == "1"))
    })?;
    Ok((icc_disabled && !filtered, filtered))
}

/// Fails if an interface with the bridge's name is not a bridge or belongs to another program.
pub fn check_bridge(plan: &BridgePlan, link: Option<&Link>) -> Result<(), NetworkError> {
    let name = &plan.link;
    match link {
        Some(link) if link.kind != "bridge" => Err(NetworkError::Invalid(format!(
            "the host interface {name} is not a bridge, but swarm needs that name for one: \
             remove or rename it (ip link set {name} name other)"
        ))),
        Some(link) if !plan.is_gateway() && link.group != BRIDGE_NETWORK_GROUP => {
            Err(NetworkError::Invalid(format!(
                "the bridge {name} on this host belongs to another program: \
                 choose another bridge name for the network, or remove that bridge (ip link del {name})"
            )))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use ipnet::Ipv4Net;
    use proptest::prelude::*;

    use super::*;
    use crate::gateway::plan::gateway_id;

    fn bridge(prefix: u8) -> Bridge {
        let addr = Ipv4Net::new([172, 18, 0, 1].into(), prefix).unwrap();
        Bridge::new(BridgePlan::gateway(addr, 1500), 1)
    }

    fn anywhere() -> BridgeAttachment {
        BridgeAttachment::on(gateway_id())
    }

    fn owner(name: &str) -> Owner {
        Owner::Task(name.into())
    }

    proptest! {
        #[test]
        fn leases_are_unique_and_inside_the_subnet(
            prefix in 24u8..=29,
            steps in proptest::collection::vec((any::<bool>(), 0u8..40), 0..200),
        ) {
            let mut bridge = bridge(prefix);
            let net = bridge.plan.addr;
            for (take, task) in steps {
                let owner = owner(&task.to_string());
                if !take {
                    bridge.leases.remove(&owner);
                    continue;
                }
                let room = (1usize << (32 - prefix)) - 3;
                let full = bridge.leases.len() >= room && !bridge.leases.contains_key(&owner);
                match bridge.lease(&owner, &anywhere()) {
                    Ok(Lease { addr, .. }) => {
                        prop_assert!(net.contains(&addr));
                        prop_assert!(addr != net.addr());
                        prop_assert!(addr != net.network() && addr != net.broadcast());
                        let holders = bridge.leases.values().filter(|held| held.addr == addr).count();
                        prop_assert_eq!(holders, 1);
                    }
                    Err(_) => prop_assert!(full, "{} of {room}", bridge.leases.len()),
                }
            }
        }
    }

    #[test]
    fn a_released_address_is_not_reused_immediately() {
        let mut bridge = bridge(24);
        let (one, two) = (owner("one"), owner("two"));
        let first = bridge.lease(&one, &anywhere()).unwrap();
        assert_eq!(first.addr, Ipv4Addr::new(172, 18, 0, 2));
        bridge.leases.remove(&one);
        assert_ne!(bridge.lease(&two, &anywhere()).unwrap().addr, first.addr);
    }

    #[test]
    fn a_requested_address_is_leased_only_once() {
        let mut bridge = bridge(24);
        let at = |last| BridgeAttachment {
            addr: Some([172, 18, 0, last].into()),
            ..anywhere()
        };
        let (one, two) = (owner("one"), owner("two"));
        assert_eq!(bridge.lease(&one, &at(9)).unwrap().addr.octets()[3], 9);
        assert_eq!(bridge.lease(&one, &at(9)).unwrap().addr.octets()[3], 9);
        for taken in [at(9), at(1)] {
            let refused = bridge.lease(&two, &taken);
            assert!(matches!(refused, Err(NetworkError::AddressTaken)));
        }
        let elsewhere = BridgeAttachment {
            addr: Some([10, 0, 0, 1].into()),
            ..anywhere()
        };
        assert!(matches!(
            bridge.lease(&two, &elsewhere),
            Err(NetworkError::Invalid(_))
        ));
    }
}
