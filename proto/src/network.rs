//! Interpretation of network specs and endpoint table rows, shared by managers and agents.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::{IpNet, Ipv6Net};
use sha2::{Digest as _, Sha256};

use crate::v1::{
    EndpointEntry, Network, NetworkAttachmentConfig, NetworkPolicy, NetworkSpec, ServiceEntry,
};

/// Driver options of a network, as Docker's clients write them.
pub mod option {
    /// Largest packet, in bytes.
    pub const MTU: &str = "com.docker.network.driver.mtu";
    /// For an overlay network: encrypt traffic between nodes with WireGuard.
    pub const ENCRYPTED: &str = "encrypted";
    /// IPv6 egress: "nat" uses the node's address as the source, "routed" the container's.
    pub const GATEWAY_MODE: &str = "com.docker.network.bridge.gateway_mode_ipv6";
    /// Comma-separated policy rules, for Compose files and Docker clients. Managers convert them to
    /// the network's policy.
    pub const ALLOW: &str = "swarm.allow";
    /// For an overlay network: the VNIs in Docker's notation. A requested value is only stored.
    pub const VXLAN_IDS: &str = "com.docker.network.driver.overlay.vxlanid_list";
    /// For a macvlan network: the parent link on each node.
    pub const PARENT: &str = "parent";
    /// For a macvlan network: the mode. Only "bridge" is supported.
    pub const MACVLAN_MODE: &str = "macvlan_mode";
}

/// Driver option on a service's network attachment that lists static addresses, separated by
/// spaces. The nth address of each IP family belongs to replica n. A driver option is used, rather
/// than a new field, so that Docker clients can set the addresses and preserve them in updates.
pub const SLOT_ADDRESSES: &str = "swarm.addresses";
/// Node label that sets the node's external WireGuard endpoint, as "address" or "address:port".
/// Needed where the endpoint cannot be detected automatically.
pub const TUNNEL_ENDPOINT: &str = "swarm.tunnel-endpoint";
/// The network ID of the relay table, which has a row with the WireGuard key and endpoints of each
/// node. It is assigned like a network's table while the cluster has an encrypted network.
pub const RELAY_TABLE: &str = "relay-table";
/// The minimum MTU for IPv6 (RFC 8200).
pub const IPV6_MTU_MIN: u32 = 1280;
/// Node-local IPv6 prefix of the gateway bridge. The last 32 bits are the IPv4 address.
pub const GATEWAY_IPV6: Ipv6Net =
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd73, 0x7761, 0x726d, 0, 0, 0, 0, 0), 96);
/// IPv6 prefix of the ingress network. The last 32 bits are the IPv4 address.
pub const INGRESS_IPV6: Ipv6Net =
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd73, 0x7761, 0x726d, 1, 0, 0, 0, 0), 96);

/// Combines a /96 prefix with the last 32 bits of `addr`.
#[must_use]
pub fn embed(prefix: Ipv6Net, addr: IpAddr) -> IpNet {
    let end = match addr {
        IpAddr::V4(addr) => addr.to_bits(),
        IpAddr::V6(addr) => addr.to_bits() as u32,
    };
    let bits = prefix.network().to_bits() | u128::from(end);
    Ipv6Net::new_assert(bits.into(), prefix.prefix_len()).into()
}

/// Derives a node's address inside WireGuard tunnels from its ID, because the real addresses of
/// nodes behind NAT may collide. The result is in 1.0.0.0 to 126.255.255.255. It cannot conflict
/// with a public address, because it is used only in isolated network namespaces.
#[must_use]
pub fn mesh_addr(node_id: &str) -> Ipv4Addr {
    let digest = Sha256::digest(node_id);
    Ipv4Addr::new(1 + digest[0] % 126, digest[1], digest[2], digest[3])
}

/// Returns the WireGuard UDP port: the VXLAN port plus one.
#[must_use]
pub fn tunnel_port(data_path_port: u16) -> u16 {
    data_path_port.saturating_add(1)
}

/// Parses a WireGuard endpoint: "address:port", or an address, which gets `port`.
#[must_use]
pub fn parse_endpoint(text: &str, port: u16) -> Option<SocketAddr> {
    let with_port = |_| text.parse().map(|addr| SocketAddr::new(addr, port));
    text.parse().or_else(with_port).ok()
}

/// An address without its prefix length.
#[must_use]
pub fn without_prefix(addr: &str) -> &str {
    addr.split_once('/').map_or(addr, |(addr, _)| addr)
}

/// Whether an address or subnet is IPv6.
#[must_use]
pub fn is_ipv6(text: &str) -> bool {
    text.contains(':')
}

/// The driver of a cluster network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Driver {
    /// A VXLAN overlay across all nodes.
    #[default]
    Overlay,
    /// A separate bridge on each node.
    Bridge,
    /// Macvlan interfaces on a link of each node.
    Macvlan,
}

impl Driver {
    /// Parses a driver name. An empty name means overlay.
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
    /// The network's driver.
    #[must_use]
    pub fn kind(&self) -> Driver {
        Driver::named(&self.driver).unwrap_or_default()
    }

    /// Whether the spec has the option `encrypted`. As in Docker, the option needs no value.
    #[must_use]
    pub fn asks_for_encryption(&self) -> bool {
        let value = self.driver_opts.get(option::ENCRYPTED);
        value.is_some_and(|value| !matches!(value.as_str(), "false" | "0"))
    }

    /// Whether IPv6 egress keeps the containers' addresses instead of using NAT.
    #[must_use]
    pub fn is_routed(&self) -> bool {
        self.driver_opts
            .get(option::GATEWAY_MODE)
            .is_some_and(|mode| mode == "routed")
    }

    /// Whether the subnet is also part of the hosts' physical network, in which case nodes may
    /// already have routes to it.
    #[must_use]
    pub fn shares(&self, subnet: IpNet) -> bool {
        self.kind() == Driver::Macvlan || (self.is_routed() && subnet.addr().is_ipv6())
    }
}

impl Network {
    /// Whether the network has a spec that satisfies the predicate.
    pub fn is(&self, fact: impl FnOnce(&NetworkSpec) -> bool) -> bool {
        self.spec.as_ref().is_some_and(fact)
    }

    /// The network's driver.
    #[must_use]
    pub fn kind(&self) -> Driver {
        self.spec
            .as_ref()
            .map(NetworkSpec::kind)
            .unwrap_or_default()
    }

    /// The network's policy; `None` = all connections are allowed.
    #[must_use]
    pub fn policy(&self) -> Option<&NetworkPolicy> {
        self.spec.as_ref()?.policy.as_ref()
    }

    /// The network's IPv4 and IPv6 subnets.
    pub fn cidrs(&self) -> impl Iterator<Item = IpNet> {
        self.subnets
            .iter()
            .filter_map(|subnet| subnet.pool.as_ref()?.subnet.parse().ok())
    }
}

impl NetworkAttachmentConfig {
    /// Returns the static addresses, each with its replica number. See [`SLOT_ADDRESSES`].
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

    /// Returns a slot's static address of one IP family.
    #[must_use]
    pub fn slot_address(&self, slot: u64, ipv6: bool) -> Option<&str> {
        let found = self
            .slot_addresses()
            .find(|(of, addr)| *of == slot && is_ipv6(addr) == ipv6);
        found.map(|(_, addr)| addr)
    }

    /// Appends a static address, for the first replica that has none of that IP family.
    pub fn add_slot_address(&mut self, addr: &str) {
        let all = self
            .driver_opts
            .entry(SLOT_ADDRESSES.to_owned())
            .or_default();
        *all = format!("{all} {addr}").trim_start().to_owned();
    }
}

impl EndpointEntry {
    /// The endpoint's addresses, IPv4 first.
    pub fn addrs(&self) -> impl Iterator<Item = IpAddr> {
        [&self.addr, &self.addr6]
            .into_iter()
            .filter_map(|addr| without_prefix(addr).parse().ok())
    }

    /// Whether this endpoint is a node's attachment to the ingress network rather than a task's.
    #[must_use]
    pub fn is_node(&self) -> bool {
        self.task_id == self.node_id
    }
}

impl ServiceEntry {
    /// Returns the service's routes, also from a manager below [`crate::level::Gate::WholeRouteRows`].
    pub fn all_routes(&self) -> impl Iterator<Item = &crate::v1::Route> {
        self.routes.iter().chain(&self.withheld_routes)
    }

    /// The service's virtual IP addresses, IPv4 first.
    pub fn vips(&self) -> impl Iterator<Item = IpAddr> {
        [&self.vip, &self.vip6]
            .into_iter()
            .filter_map(|vip| vip.parse().ok())
    }
}
