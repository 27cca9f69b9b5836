//! Bridges of this node's own: Docker's network `bridge`, and those that persons make.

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

/// Identifier and name of the bridge that a container is on unless its person says otherwise.
pub const DEFAULT: &str = "bridge";
/// Link of that bridge: not `docker0`, which belongs to a Docker Engine on the same host.
pub const DEFAULT_LINK: &str = "swarm0";

/// All bridges are of IPv4.
pub(super) const FAMILY: Family = Family::V4;
/// Characters of a link's name.
const LINK_MAX: usize = 15;

/// Options of a bridge, as Docker's clients write them.
pub mod option {
    /// Name of the link on the host.
    pub const LINK: &str = "com.docker.network.bridge.name";
    /// "false": containers on the bridge do not reach each other.
    pub const ICC: &str = "com.docker.network.bridge.enable_icc";
    /// "false": the outside sees the containers' own addresses.
    pub const MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
    /// Where ports are published that name no address of the host.
    pub const HOST_ADDRESS: &str = "com.docker.network.bridge.host_binding_ipv4";
    /// Largest packet, in bytes.
    pub const MTU: &str = "com.docker.network.driver.mtu";
    /// "true" for [`super::DEFAULT`].
    pub const IS_DEFAULT: &str = "com.docker.network.bridge.default_bridge";
}

/// The bridge that is called "bridge", for [`super::Dataplane::ensure_bridge`]. Whoever keeps bridges makes it before the first
/// container, or the first question about it, and keeps it like any other.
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

/// A bridge on the host, checked: one that a person has made, or the gateway bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BridgePlan {
    /// The network.
    pub id: NetworkId,
    /// Of the network.
    pub name: String,
    /// Name of the link on the host.
    pub link: String,
    /// The bridge's own address, with prefix length.
    pub addr: Ipv4Net,
    /// Containers' addresses are taken from it.
    pub range: Ipv4Net,
    /// But these belong to somebody else.
    pub reserved: Vec<Ipv4Addr>,
    /// Largest packet.
    pub mtu: u32,
    /// Containers on it do not reach each other, but for published ports.
    pub apart: bool,
    /// The outside sees the host's address instead of the containers'.
    pub masquerade: bool,
    /// Nothing leaves it, and nothing comes in.
    pub internal: bool,
    /// Where ports are published that name no address; `None` = at all.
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

/// Its link on the host, as asked for or made of its identifier.
fn link_of(bridge: &BridgeNetwork) -> Result<String, NetworkError> {
    let asked = bridge.options.get(option::LINK).map(String::as_str);
    let Some(link) = asked.filter(|link| !link.is_empty()) else {
        return Ok(format!("br-{}", short(&docker_id(&bridge.id))));
    };
    let plain = |byte: u8| byte.is_ascii_graphic() && byte != b'/' && byte != b':';
    if link.len() > LINK_MAX || !link.bytes().all(plain) || [".", "..", "lo"].contains(&link) {
        return Err(invalid(format!(
            "{link:?} cannot be the name of a bridge: at most {LINK_MAX} characters, no space, slash or colon"
        )));
    }
    if [GATEWAY, INGRESS].contains(&link) || link.starts_with("swg") || link.starts_with("swb") {
        return Err(invalid(format!(
            "the link name {link} is in use by this node itself"
        )));
    }
    Ok(link.to_owned())
}

impl BridgePlan {
    /// The gateway bridge.
    pub fn gateway(addr: Ipv4Net, mtu: u32) -> Self {
        Self {
            id: GATEWAY.into(),
            name: GATEWAY.to_owned(),
            link: GATEWAY.to_owned(),
            addr,
            range: addr.trunc(),
            reserved: Vec::new(),
            mtu,
            apart: true,
            masquerade: true,
            internal: false,
            published_at: None,
        }
    }

    /// It is the gateway bridge, not a person's.
    pub fn is_gateway(&self) -> bool {
        self.id.as_str() == GATEWAY
    }

    /// Checks what a person has asked for, once it has a subnet.
    pub fn parse(bridge: &BridgeNetwork) -> Result<Self, NetworkError> {
        let pool = bridge.pool.clone().unwrap_or_default();
        let subnet: Ipv4Net = (pool.subnet.parse())
            .map_err(|_| invalid(format!("{:?} is no IPv4 subnet", pool.subnet)))?;
        if subnet != subnet.trunc() {
            return Err(invalid(format!(
                "invalid subnet {subnet}: it should be {}",
                subnet.trunc()
            )));
        }
        if !(8..=30).contains(&subnet.prefix_len()) {
            return Err(invalid(format!(
                "subnet {subnet} has no room for containers, or too much: /8 to /30"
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
                .ok_or_else(|| {
                    invalid(format!(
                        "{mtu:?} is no usable packet size: 68 to 65535 bytes"
                    ))
                })?,
        };
        let published_at = match option(option::HOST_ADDRESS) {
            "" => None,
            at => {
                let at: Ipv4Addr = (at.parse()).map_err(|_| {
                    invalid(format!("{at:?} is no IPv4 address to publish ports at"))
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
            apart: !flag(bridge, option::ICC, true)?,
            masquerade: flag(bridge, option::MASQUERADE, true)?,
            internal: bridge.internal,
            published_at,
        })
    }
}

pub(super) fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(&other.network()) || other.contains(&one.network())
}

/// The first of Docker's subnets for bridges that overlaps none of these. 172.17.0.0/16 is for [`DEFAULT`], if it can be had.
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

/// Whether a subnet that was asked for is free among those of other bridges.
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
    fn a_bridge_is_what_its_options_say() {
        let plain = BridgePlan::parse(&bridge("172.20.0.0/16", "", "", &[])).unwrap();
        assert_eq!(plain.addr.to_string(), "172.20.0.1/16");
        assert!(!plain.apart && plain.masquerade && plain.link.starts_with("br-"));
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
        assert!(special.apart && !special.masquerade);
        assert_eq!(special.published_at, Some([127, 0, 0, 1].into()));
        assert_eq!(special.addr.to_string(), "10.1.0.9/24");
        assert_eq!(special.range.to_string(), "10.1.0.128/25");
    }

    #[test]
    fn what_makes_no_sense_is_named() {
        for (bad, word) in [
            (bridge("172.20.0.1/16", "", "", &[]), "172.20.0.0/16"),
            (bridge("fd00::/64", "", "", &[]), "IPv4"),
            (bridge("10.0.0.0/31", "", "", &[]), "room"),
            (bridge("10.0.0.0/24", "10.0.1.1", "", &[]), "10.0.1.1"),
            (bridge("10.0.0.0/24", "", "10.1.0.0/25", &[]), "ip-range"),
            (
                bridge("10.0.0.0/24", "", "", &[(option::MTU, "x")]),
                "packet",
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
    fn a_free_subnet_is_in_nobodys_way() {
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
