//! Validates bridges and chooses their subnets, without any I/O.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use swarm_proto::NetworkId;
use swarm_proto::defaults::{GATEWAY_BRIDGE as GATEWAY, INGRESS_LINK as INGRESS};
use swarm_proto::id::docker_id;
use swarm_proto::v1::BridgeNetwork;

use crate::bridges::option;
use crate::error::NetworkError;
use crate::host::family::Family;
use crate::host::route::Mac;
use crate::naming::short;

/// The address family of all bridges.
pub const FAMILY: Family = Family::V4;

/// Maximum length of an interface name, in bytes.
const LINK_MAX: usize = 15;

/// Returns the placeholder network ID of the gateway bridge, which is not a user-visible network.
pub fn gateway_id() -> NetworkId {
    GATEWAY.into()
}

/// A sandbox's validated attachment to a host bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BridgeAttachment {
    /// The ID of the bridge network.
    pub network: NetworkId,
    /// The requested address; `None` allocates a free one.
    pub addr: Option<Ipv4Addr>,
    /// The requested MAC address; `None` derives it from the IP address.
    pub mac: Option<Mac>,
    /// The sandbox's DNS names on the bridge.
    pub names: Vec<String>,
    /// The gateway priority. The sandbox's default route uses the bridge with the highest value.
    pub priority: i64,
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
}

/// The validated configuration of a host bridge: a bridge network or the gateway bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BridgePlan {
    /// The network's ID.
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
            "invalid option {name}={value:?}: use \"true\" or \"false\""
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
            "the interface name {link} is reserved for swarm: choose another name"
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
        let subnet: Ipv4Net = pool
            .subnet
            .parse()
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
            mtu => mtu
                .parse()
                .ok()
                .filter(|mtu| (68..=65535).contains(mtu))
                .ok_or_else(|| invalid(format!("invalid MTU {mtu:?}: use 68 to 65535 bytes")))?,
        };
        let published_at = match option(option::HOST_ADDRESS) {
            "" => None,
            at => {
                let at: Ipv4Addr = at.parse().map_err(|_| {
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

/// Whether two subnets have an address in common.
pub fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(&other.network()) || other.contains(&one.network())
}

/// Returns the first of Docker's default bridge subnets that overlaps none of `taken`.
/// 172.17.0.0/16 is reserved for the default bridge.
pub fn free_subnet(is_default: bool, taken: &[IpNet]) -> Result<Ipv4Net, NetworkError> {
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
pub fn check_subnet(subnet: Ipv4Net, others: &[IpNet]) -> Result<(), NetworkError> {
    if others
        .iter()
        .any(|other| overlap(&IpNet::V4(subnet), other))
    {
        Err(NetworkError::PoolOverlaps)
    } else {
        Ok(())
    }
}

/// Picks the first of `pools` that overlaps no subnet in `taken`, and returns its first host
/// address for the gateway bridge.
pub fn gateway_addr(pools: &[Ipv4Net], taken: &[IpNet]) -> Result<Ipv4Net, NetworkError> {
    let is_free = |pool: &&Ipv4Net| !taken.iter().any(|other| overlap(&IpNet::V4(**pool), other));
    let pool = pools.iter().find(is_free).ok_or_else(|| {
        invalid(
            "cannot choose a subnet for the gateway bridge: every candidate subnet overlaps a route on this host".to_owned(),
        )
    })?;
    let own = Ipv4Addr::from(u32::from(pool.network()) + 1);
    Ipv4Net::new(own, pool.prefix_len()).map_err(|error| invalid(error.to_string()))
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

    #[test]
    fn the_gateway_bridge_takes_the_first_pool_that_is_free() {
        let pools = ["172.18.0.0/16", "172.19.0.0/16"].map(|pool| pool.parse().unwrap());
        let addr = |taken: &str| gateway_addr(&pools, &[taken.parse().unwrap()]);
        assert_eq!(addr("10.0.0.0/8").unwrap().to_string(), "172.18.0.1/16");
        assert_eq!(addr("172.18.5.0/24").unwrap().to_string(), "172.19.0.1/16");
        assert!(addr("172.16.0.0/12").is_err());
    }
}
