//! What a network's spec and rows mean, for managers and agents alike.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv6Net};
use sha2::{Digest as _, Sha256};

use crate::v1::{
    EndpointEntry, Network, NetworkAttachmentConfig, NetworkPolicy, NetworkSpec, ServiceEntry,
};

/// Driver options of a network, as Docker's clients write them.
pub mod option {
    /// Largest packet, in bytes.
    pub const MTU: &str = "com.docker.network.driver.mtu";
    /// Of an overlay: WireGuard between the nodes.
    pub const ENCRYPTED: &str = "encrypted";
    /// "nat": the outside sees the node's IPv6 address. "routed": it sees the container's.
    pub const GATEWAY_MODE: &str = "com.docker.network.bridge.gateway_mode_ipv6";
    /// Rules of its policy, separated by commas, for Compose files and Docker's clients. The managers make the policy of it.
    pub const ALLOW: &str = "swarm.allow";
    /// Of a macvlan network: the link of each node that it is on.
    pub const PARENT: &str = "parent";
    /// Of a macvlan network: only "bridge".
    pub const MACVLAN_MODE: &str = "macvlan_mode";
}

/// Driver option of a service's network: the addresses of its slots from 1 on, separated by spaces. Each family counts
/// by itself. It is an option so that Docker's clients can give it, and keep it when they update the service.
pub const SLOT_ADDRESSES: &str = "swarm.addresses";
/// Label of a node: where others reach its WireGuard, if the node cannot know. "address" or "address:port".
pub const TUNNEL_ENDPOINT: &str = "swarm.tunnel-endpoint";
/// The least MTU that IPv6 allows (RFC 8200).
pub const IPV6_MTU_MIN: u32 = 1280;
/// IPv6 on the gateway bridge: this prefix, then the IPv4 address. It never leaves a node.
pub const GATEWAY_IPV6: Ipv6Net =
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd73, 0x7761, 0x726d, 0, 0, 0, 0, 0), 96);
/// The same on the ingress network.
pub const INGRESS_IPV6: Ipv6Net =
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd73, 0x7761, 0x726d, 1, 0, 0, 0, 0), 96);

/// The IPv6 address in a /96 that ends as `addr` does.
#[must_use]
pub fn embed(prefix: Ipv6Net, addr: IpAddr) -> IpNet {
    let end = match addr {
        IpAddr::V4(addr) => addr.to_bits(),
        IpAddr::V6(addr) => addr.to_bits() as u32,
    };
    let bits = prefix.network().to_bits() | u128::from(end);
    Ipv6Net::new_assert(bits.into(), prefix.prefix_len()).into()
}

/// A node's address inside tunnels, made of its ID: nodes behind NAT may share all their other addresses.
/// One of 1.0.0.0 to 126.255.255.255; it is used only in namespaces that lead nowhere else.
#[must_use]
pub fn mesh_addr(node_id: &str) -> Ipv4Addr {
    let digest = Sha256::digest(node_id);
    Ipv4Addr::new(1 + digest[0] % 126, digest[1], digest[2], digest[3])
}

/// UDP port of WireGuard: the one after that of VXLAN.
#[must_use]
pub fn tunnel_port(data_path_port: u16) -> u16 {
    data_path_port.saturating_add(1)
}

/// An address without its prefix length.
#[must_use]
pub fn without_prefix(addr: &str) -> &str {
    addr.split_once('/').map_or(addr, |(addr, _)| addr)
}

/// Whether an address or a subnet is of IPv6.
#[must_use]
pub fn is_ipv6(text: &str) -> bool {
    text.contains(':')
}

/// How the containers of a network are joined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Driver {
    /// Over all nodes, by VXLAN.
    #[default]
    Overlay,
    /// Within each node.
    Bridge,
    /// As machines of their own on a link of their node.
    Macvlan,
}

impl Driver {
    /// Of this name; an overlay if it is empty.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "" | "overlay" => Some(Self::Overlay),
            "bridge" => Some(Self::Bridge),
            "macvlan" => Some(Self::Macvlan),
            _ => None,
        }
    }
}

impl NetworkSpec {
    /// Its driver.
    #[must_use]
    pub fn kind(&self) -> Driver {
        Driver::named(&self.driver).unwrap_or_default()
    }

    /// Its packets are encrypted between nodes. As with Docker the option needs no value.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        let value = self.driver_opts.get(option::ENCRYPTED);
        value.is_some_and(|value| !matches!(value.as_str(), "false" | "0"))
    }

    /// Its containers show their own IPv6 addresses to the outside.
    #[must_use]
    pub fn is_routed(&self) -> bool {
        self.driver_opts
            .get(option::GATEWAY_MODE)
            .is_some_and(|mode| mode == "routed")
    }

    /// The subnet is one of the nodes' surroundings: they may well have routes to it.
    #[must_use]
    pub fn shares(&self, subnet: IpNet) -> bool {
        self.kind() == Driver::Macvlan || (self.is_routed() && subnet.addr().is_ipv6())
    }
}

impl Network {
    /// Whether this is true of its spec.
    pub fn is(&self, fact: impl FnOnce(&NetworkSpec) -> bool) -> bool {
        self.spec.as_ref().is_some_and(fact)
    }

    /// Its driver.
    #[must_use]
    pub fn kind(&self) -> Driver {
        self.spec
            .as_ref()
            .map(NetworkSpec::kind)
            .unwrap_or_default()
    }

    /// Who may talk to whom; `None` = everybody.
    #[must_use]
    pub fn policy(&self) -> Option<&NetworkPolicy> {
        self.spec.as_ref()?.policy.as_ref()
    }

    /// Its subnets, of both families.
    pub fn cidrs(&self) -> impl Iterator<Item = IpNet> {
        self.subnets
            .iter()
            .filter_map(|subnet| subnet.pool.as_ref()?.subnet.parse().ok())
    }
}

impl NetworkAttachmentConfig {
    /// Slots that have an address of their own, with each such address. See [`SLOT_ADDRESSES`].
    pub fn slot_addresses(&self) -> impl Iterator<Item = (u64, &str)> {
        let all = self
            .driver_opts
            .get(SLOT_ADDRESSES)
            .map_or("", String::as_str);
        let of = move |ipv6| {
            (1..).zip(
                all.split_whitespace()
                    .filter(move |addr| is_ipv6(addr) == ipv6),
            )
        };
        of(false).chain(of(true))
    }

    /// The address of one family that a slot has for itself.
    #[must_use]
    pub fn slot_address(&self, slot: u64, ipv6: bool) -> Option<&str> {
        let found = self
            .slot_addresses()
            .find(|(of, addr)| *of == slot && is_ipv6(addr) == ipv6);
        found.map(|(_, addr)| addr)
    }

    /// Gives the next slot an address of its own.
    pub fn add_slot_address(&mut self, addr: &str) {
        let all = self
            .driver_opts
            .entry(SLOT_ADDRESSES.to_owned())
            .or_default();
        *all = format!("{all} {addr}").trim_start().to_owned();
    }
}

impl EndpointEntry {
    /// Its addresses, IPv4 first.
    pub fn addrs(&self) -> impl Iterator<Item = IpAddr> {
        [&self.addr, &self.addr6]
            .into_iter()
            .filter_map(|addr| without_prefix(addr).parse().ok())
    }

    /// It is a node's place on the ingress network, not a task's.
    #[must_use]
    pub fn is_node(&self) -> bool {
        self.task_id == self.node_id
    }
}

impl ServiceEntry {
    /// Its virtual addresses, IPv4 first.
    pub fn vips(&self) -> impl Iterator<Item = IpAddr> {
        [&self.vip, &self.vip6]
            .into_iter()
            .filter_map(|vip| vip.parse().ok())
    }
}
