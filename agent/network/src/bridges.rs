//! Validation and subnet allocation for node-local bridge networks: Docker's default network
//! `bridge` and user-defined ones.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use swarm_proto::NetworkId;
use swarm_proto::id::docker_id;
use swarm_proto::v1::BridgeNetwork;

use super::host::family::Family;
use super::ingress::LINK as INGRESS;
use super::overlay::short;
use super::{BRIDGE as GATEWAY, NetworkError};

/// ID and name of the default network of standalone containers.
pub const DEFAULT: &str = "bridge";
/// Interface name of the default bridge. It is not `docker0`, which Docker Engine may be using.
pub const DEFAULT_LINK: &str = "swarm0";

/// The address family of all bridges.
pub(super) const FAMILY: Family = Family::V4;
/// Maximum length of an interface name, in bytes.
const LINK_MAX: usize = 15;

/// Docker's driver options for bridge networks.
pub mod option {
    /// The name of the bridge interface on the host.
    pub const LINK: &str = "com.docker.network.bridge.name";
    /// "false" blocks traffic between containers on the bridge.
    pub const ICC: &str = "com.docker.network.bridge.enable_icc";
    /// "false" disables source NAT for outbound traffic.
    pub const MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
    /// The default host address for published ports.
    pub const HOST_ADDRESS: &str = "com.docker.network.bridge.host_binding_ipv4";
    /// The MTU, in bytes.
    pub const MTU: &str = "com.docker.network.driver.mtu";
    /// "true" marks the default bridge network, [`super::DEFAULT`].
    pub const IS_DEFAULT: &str = "com.docker.network.bridge.default_bridge";
}

/// Returns the network named "bridge", for [`super::Dataplane::ensure_bridge`]. The caller creates
/// it when a container or an API request first needs it, and stores it like any other bridge.
#[must_use]
pub fn default_bridge() -> BridgeNetwork {
    let options = [
        (option::LINK, DEFAULT_LINK),
        (option::ICC, "true"),
        (option::MASQUERADE, "true"),
        (option::HOST_ADDRESS, "0.0.0.0"),
        (option::MTU, "1500"),
        (option::IS_DEFAULT, "true"),
    ];
    let options = options.map(|(name, value)| (name.to_owned(), value.to_owned()));
    BridgeNetwork {
        id: DEFAULT.to_owned(),
        name: DEFAULT.to_owned(),
        options: BTreeMap::from(options),
        ..BridgeNetwork::default()
    }
}

/// The validated configuration of a host bridge: a bridge network or the gateway bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BridgePlan {
    /// The network.
    pub id: NetworkId,
    /// The network's name.
    pub name: String,
    /// The name of the bridge interface on the host.
    pub link: String,
    /// The bridge's own address, with prefix length.
    pub addr: Ipv4Net,
    /// The range that container addresses are allocated from.
    pub range: Ipv4Net,
    /// Addresses excluded from allocation (`--aux-address`).
    pub reserved: Vec<Ipv4Addr>,
    /// The MTU, in bytes.
    pub mtu: u32,
    /// Whether containers on the bridge reach each other only through published ports.
    pub icc_disabled: bool,
    /// Whether outbound traffic is source-NATed to the host's address.
    pub masquerade: bool,
    /// Whether all traffic to and from other networks is blocked.
    pub internal: bool,
    /// The default host address for published ports; `None` = all addresses.
    pub published_at: Option<IpAddr>,
}

fn invalid(what: String) -> NetworkError {
    NetworkError::Invalid(what)
}

fn flag(bridge: &BridgeNetwork, name: &str, otherwise: bool) -> Result<bool, NetworkError> {
    match bridge.options.get(name).map(String::as_str) {
        None | Some("") => Ok(otherwise),
        Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
        Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
        Some(value) => Err(invalid(format!(
            "option {name} is {value:?}: use \"true\" or \"false\""
        ))),
    }
}

/// Returns the bridge's interface name: the configured one, or one derived from the network ID.
fn link_of(bridge: &BridgeNetwork) -> Result<String, NetworkError> {
    let requested = bridge.options.get(option::LINK).map(String::as_str);
    let Some(link) = requested.filter(|link| !link.is_empty()) else {
        return Ok(format!("br-{}", short(&docker_id(&bridge.id))));
    };
    let plain = |byte: u8| byte.is_ascii_graphic() && byte != b'/' && byte != b':';
    if link.len() > LINK_MAX || !link.bytes().all(plain) || [".", "..", "lo"].contains(&link) {
        return Err(invalid(format!(
            "invalid bridge name {link:?}: use at most {LINK_MAX} characters, no space, slash or colon"
        )));
    }
    if [GATEWAY, INGRESS].contains(&link) || link.starts_with("swg") || link.starts_with("swb") {
        return Err(invalid(format!(
            "the interface name {link} is reserved for swarm: choose another"
        )));
    }
    Ok(link.to_owned())
}

impl BridgePlan {
    /// Returns the configuration of the gateway bridge.
    pub fn gateway(addr: Ipv4Net, mtu: u32) -> Self {
        Self {
            id: GATEWAY.into(),
            name: GATEWAY.to_owned(),
            link: GATEWAY.to_owned(),
            addr,
            range: addr.trunc(),
            reserved: Vec::new(),
            mtu,
            icc_disabled: true,
            masquerade: true,
            internal: false,
            published_at: None,
        }
    }

    /// Whether this is the gateway bridge rather than a bridge network.
    pub fn is_gateway(&self) -> bool {
        self.id.as_str() == GATEWAY
    }

    /// Validates a bridge network. Its subnet must already be set.
    pub fn parse(bridge: &BridgeNetwork) -> Result<Self, NetworkError> {
        let pool = bridge.pool.clone().unwrap_or_default();
        let subnet: Ipv4Net = (pool.subnet.parse())
            .map_err(|_| invalid(format!("invalid IPv4 subnet {:?}", pool.subnet)))?;
        if subnet != subnet.trunc() {
            return Err(invalid(format!(
                "invalid subnet {subnet}: it should be {}",
                subnet.trunc()
            )));
        }
        if !(8..=30).contains(&subnet.prefix_len()) {
            return Err(invalid(format!(
                "invalid subnet {subnet}: the prefix length must be between /8 and /30"
            )));
        }
        let inside = |addr: &Ipv4Addr| {
            subnet.contains(addr) && *addr != subnet.network() && *addr != subnet.broadcast()
        };
        let own: Ipv4Addr = match pool.gateway.as_str() {
            "" => Ipv4Addr::from(u32::from(subnet.network()) + 1),
            gateway => gateway
                .parse()
                .map_err(|_| invalid(format!("invalid gateway address {gateway:?}")))?,
        };
        if !inside(&own) {
            return Err(invalid(format!("gateway {own} is not in subnet {subnet}")));
        }
        let range: Ipv4Net = match pool.ip_range.as_str() {
            "" => subnet,
            range => range
                .parse()
                .map_err(|_| invalid(format!("invalid ip-range {range:?}")))?,
        };
        if !subnet.contains(&range) {
            return Err(invalid(format!(
                "ip-range {range} is not in subnet {subnet}"
            )));
        }
        let mut reserved = Vec::new();
        for (name, address) in &pool.auxiliary_addresses {
            let address = address.parse().ok().filter(inside);
            reserved.push(address.ok_or_else(|| {
                invalid(format!(
                    "no matching subnet for aux-address {name}={}",
                    pool.auxiliary_addresses[name]
                ))
            })?);
        }
        let option = |name| bridge.options.get(name).map_or("", String::as_str);
        let mtu = match option(option::MTU) {
            "" => 1500,
            mtu => (mtu.parse().ok())
                .filter(|mtu| (68..=65535).contains(mtu))
                .ok_or_else(|| invalid(format!("invalid MTU {mtu:?}: use 68 to 65535 bytes")))?,
        };
        let published_at = match option(option::HOST_ADDRESS) {
            "" => None,
            at => {
                let at: Ipv4Addr = (at.parse()).map_err(|_| {
                    invalid(format!("invalid IPv4 address {at:?} for published ports"))
                })?;
                Some(IpAddr::V4(at)).filter(|at| !at.is_unspecified())
            }
        };
        let addr =
            Ipv4Net::new(own, subnet.prefix_len()).map_err(|error| invalid(error.to_string()))?;
        Ok(Self {
            id: NetworkId::from(&bridge.id),
            name: bridge.name.clone(),
            link: link_of(bridge)?,
            addr,
            range: range.trunc(),
            reserved,
            mtu,
            icc_disabled: !flag(bridge, option::ICC, true)?,
            masquerade: flag(bridge, option::MASQUERADE, true)?,
            internal: bridge.internal,
            published_at,
        })
    }
}

pub(super) fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(&other.network()) || other.contains(&one.network())
}

/// Returns the first of Docker's default bridge subnets that overlaps none of `taken`.
/// 172.17.0.0/16 is reserved for [`DEFAULT`].
pub(super) fn free_subnet(is_default: bool, taken: &[IpNet]) -> Result<Ipv4Net, NetworkError> {
    let first = if is_default { 17 } else { 18 };
    let large = (first..32).map(|n| Ipv4Net::new_assert([172, n, 0, 0].into(), 16));
    let small = (0..16).map(|n| Ipv4Net::new_assert([192, 168, n * 16, 0].into(), 20));
    let mut free = large.chain(small).filter(|subnet| {
        !taken
            .iter()
            .any(|other| overlap(&IpNet::V4(*subnet), other))
    });
    free.next().ok_or_else(|| {
        invalid(
            "could not find an available, non-overlapping IPv4 address pool among the defaults to assign to the network"
                .to_owned(),
        )
    })
}

/// Fails if a requested subnet overlaps the subnet of another bridge.
pub(super) fn check_subnet(subnet: Ipv4Net, others: &[IpNet]) -> Result<(), NetworkError> {
    match others
        .iter()
        .any(|other| overlap(&IpNet::V4(subnet), other))
    {
        true => Err(NetworkError::PoolOverlaps),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::IpamPool;

    use super::*;

    fn bridge(subnet: &str, gateway: &str, range: &str, options: &[(&str, &str)]) -> BridgeNetwork {
        let options = options.iter();
        BridgeNetwork {
            id: "n1".to_owned(),
            name: "mynet".to_owned(),
            options: options
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            pool: Some(IpamPool {
                subnet: subnet.to_owned(),
                gateway: gateway.to_owned(),
                ip_range: range.to_owned(),
                ..IpamPool::default()
            }),
            ..BridgeNetwork::default()
        }
    }

    #[test]
    fn bridge_options_are_parsed() {
        let plain = BridgePlan::parse(&bridge("172.20.0.0/16", "", "", &[])).unwrap();
        assert_eq!(plain.addr.to_string(), "172.20.0.1/16");
        assert!(!plain.icc_disabled && plain.masquerade && plain.link.starts_with("br-"));
        let options = [
            (option::LINK, "mybr"),
            (option::ICC, "false"),
            (option::MASQUERADE, "0"),
            (option::HOST_ADDRESS, "127.0.0.1"),
            (option::MTU, "1400"),
        ];
        let special = bridge("10.1.0.0/24", "10.1.0.9", "10.1.0.128/25", &options);
        let special = BridgePlan::parse(&special).unwrap();
        assert_eq!((special.link.as_str(), special.mtu), ("mybr", 1400));
        assert!(special.icc_disabled && !special.masquerade);
        assert_eq!(special.published_at, Some([127, 0, 0, 1].into()));
        assert_eq!(special.addr.to_string(), "10.1.0.9/24");
        assert_eq!(special.range.to_string(), "10.1.0.128/25");
    }

    #[test]
    fn invalid_bridge_options_are_named_in_the_error() {
        for (bad, word) in [
            (bridge("172.20.0.1/16", "", "", &[]), "172.20.0.0/16"),
            (bridge("fd00::/64", "", "", &[]), "IPv4"),
            (bridge("10.0.0.0/31", "", "", &[]), "prefix length"),
            (bridge("10.0.0.0/24", "10.0.1.1", "", &[]), "10.0.1.1"),
            (bridge("10.0.0.0/24", "", "10.1.0.0/25", &[]), "ip-range"),
            (
                bridge("10.0.0.0/24", "", "", &[(option::MTU, "x")]),
                "invalid MTU",
            ),
            (
                bridge("10.0.0.0/24", "", "", &[(option::ICC, "no")]),
                "enable_icc",
            ),
            (
                bridge("10.0.0.0/24", "", "", &[(option::LINK, "a/b")]),
                "a/b",
            ),
            (
                bridge("10.0.0.0/24", "", "", &[(option::LINK, GATEWAY)]),
                GATEWAY,
            ),
        ] {
            let error = BridgePlan::parse(&bad).unwrap_err().to_string();
            assert!(error.contains(word), "{error}");
        }
    }

    #[test]
    fn a_free_subnet_overlaps_no_other() {
        let nets = |texts: &[&str]| -> Vec<IpNet> {
            texts.iter().map(|text| text.parse().unwrap()).collect()
        };
        let free = |is_default, taken: &[&str]| {
            free_subnet(is_default, &nets(taken)).map(|net| net.to_string())
        };
        assert_eq!(free(true, &[]).unwrap(), "172.17.0.0/16");
        assert_eq!(free(false, &["172.18.5.0/24"]).unwrap(), "172.19.0.0/16");
        assert_eq!(free(true, &["172.16.0.0/12"]).unwrap(), "192.168.0.0/20");
        assert!(free(false, &["172.16.0.0/12", "192.168.0.0/16"]).is_err());
        let taken = check_subnet("10.1.2.0/24".parse().unwrap(), &nets(&["10.1.0.0/16"]));
        assert!(matches!(taken, Err(NetworkError::PoolOverlaps)));
    }
}
