//! Selects the advertise and listen addresses from the user's flags and the host's interfaces.
//!
//! Pure, except for [`local_addresses`], which queries the kernel.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use swarm_network::bridges::DEFAULT_LINK;
use swarm_proto::defaults::{API_PORT, GATEWAY_BRIDGE, INGRESS_LINK};

/// How an address was selected. This determines how to find a replacement if the host loses it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// The user gave the address literally, so no other address may replace it.
    Given,
    /// The user named this interface.
    Interface(String),
    /// Auto-detected as the only candidate, on this interface.
    Found(String),
}

/// An IP address assigned to an interface of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalAddress {
    /// Name of the interface.
    pub interface: String,
    /// The IP address.
    pub addr: IpAddr,
}

/// An error in selecting an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The value is neither an IP address nor an interface of this host.
    #[error(
        "address {text:?} is neither an IP address (with an optional port) nor a network interface of this machine"
    )]
    Invalid {
        /// The value as given.
        text: String,
    },
    /// The host has no address that other nodes could reach.
    #[error(
        "could not find an IP address to advertise: this system has only loopback addresses - specify one with --advertise-addr"
    )]
    None,
    /// The host or the interface has several candidate addresses.
    #[error(
        "could not choose an IP address to advertise since this system has multiple addresses {place} ({list}) - specify one with --advertise-addr"
    )]
    Several {
        /// "on interface eth0" or "on different interfaces".
        place: String,
        /// The candidate addresses.
        list: String,
    },
    /// A multicast or broadcast address cannot be advertised.
    #[error("invalid advertise address {addr}: expected the address of one host, not of a group")]
    NotUnicast {
        /// The address as given.
        addr: IpAddr,
    },
    /// The unspecified address (0.0.0.0 or ::) cannot be advertised.
    #[error("invalid advertise address {addr}: expected a specific IP address, not a wildcard")]
    Unspecified {
        /// The address as given.
        addr: IpAddr,
    },
    /// Port 0 can be neither advertised nor found again after a restart.
    #[error("invalid port 0 in the advertise or listen address: expected 1 to 65535")]
    PortZero,
    /// The given data path address is on no interface.
    #[error(
        "the data path address must be a local address, but this host does not have {addr} - specify one with --data-path-addr"
    )]
    NotLocal {
        /// The address as given.
        addr: IpAddr,
    },
    /// The advertise address is on no interface, and no local address stands out.
    #[error(
        "could not choose a local address for overlay traffic: this host does not have the advertised address {addr}, and has no route to it - specify one with --data-path-addr"
    )]
    NoDataPath {
        /// The advertised address.
        addr: IpAddr,
    },
}

/// Lists the addresses of all interfaces that are up, except loopback and link-local addresses.
///
/// # Errors
/// Fails if `getifaddrs` fails.
pub fn local_addresses() -> std::io::Result<Vec<LocalAddress>> {
    let mut found = Vec::new();
    for interface in nix::ifaddrs::getifaddrs()? {
        if !interface
            .flags
            .contains(nix::net::if_::InterfaceFlags::IFF_UP)
        {
            continue;
        }
        let Some(address) = interface.address else {
            continue;
        };
        let addr = if let Some(v4) = address.as_sockaddr_in() {
            IpAddr::V4(v4.ip())
        } else if let Some(v6) = address.as_sockaddr_in6() {
            IpAddr::V6(v6.ip())
        } else {
            continue;
        };
        let link_local = match addr {
            IpAddr::V4(v4) => v4.is_link_local(),
            IpAddr::V6(v6) => v6.is_unicast_link_local(),
        };
        if !addr.is_loopback() && !link_local {
            found.push(LocalAddress {
                interface: interface.interface_name,
                addr,
            });
        }
    }
    Ok(found)
}

/// Returns whether `interface` is a container bridge, whose address other nodes cannot reach.
pub fn is_container_bridge(interface: &str) -> bool {
    // Docker names bridges after 12 hex digits of the network ID; "br-lan" is not such a bridge.
    let of_a_network = |id: &str| id.len() == 12 && id.bytes().all(|b| b.is_ascii_hexdigit());
    matches!(
        interface,
        "docker0" | "docker_gwbridge" | GATEWAY_BRIDGE | INGRESS_LINK | DEFAULT_LINK
    ) || interface.strip_prefix("br-").is_some_and(of_a_network)
}

/// Selects the advertise address. `text` is an address or an interface, with an optional port, or
/// empty to auto-detect the host's only address.
///
/// # Errors
/// See [`AddressError`].
pub fn advertise(text: &str, local: &[LocalAddress]) -> Result<SocketAddr, AddressError> {
    if let Ok(addr) = text.parse::<SocketAddr>() {
        return checked(addr);
    }
    if let Ok(addr) = text.parse::<IpAddr>() {
        return checked(SocketAddr::new(addr, API_PORT));
    }
    // "eth0:2377" is an interface with a port.
    let (name, port) = match text.rsplit_once(':') {
        Some((name, port)) => match port.parse::<u16>() {
            Ok(port) => (name, port),
            Err(_) => return Err(invalid(text)),
        },
        None => (text, API_PORT),
    };
    let candidates: Vec<&LocalAddress> = local
        .iter()
        .filter(|a| {
            if name.is_empty() {
                !is_container_bridge(&a.interface)
            } else {
                a.interface == name
            }
        })
        .collect();
    if candidates.is_empty() && !name.is_empty() {
        return Err(invalid(text));
    }
    // Prefer the IPv4 address if there is exactly one, however many IPv6 addresses there are.
    let v4: Vec<_> = candidates.iter().filter(|a| a.addr.is_ipv4()).collect();
    let chosen = match (v4.as_slice(), candidates.as_slice()) {
        ([one], _) => one.addr,
        ([], [one]) => one.addr,
        (_, []) => return Err(AddressError::None),
        _ => {
            let list = candidates
                .iter()
                .map(|a| a.addr.to_string())
                .collect::<Vec<_>>()
                .join(" and ");
            let first = &candidates[0].interface;
            let place = if candidates.iter().all(|a| a.interface == *first) {
                format!("on interface {first}")
            } else {
                "on different interfaces".to_owned()
            };
            return Err(AddressError::Several { place, list });
        }
    };
    checked(SocketAddr::new(chosen, port))
}

/// Determines how the address `chosen` was derived from `text`, the flag's value. Returns `None` if
/// the host does not have that address.
#[must_use]
pub fn origin(text: &str, chosen: IpAddr, local: &[LocalAddress]) -> Option<Origin> {
    let at = local.iter().find(|address| address.addr == chosen)?;
    let interface = at.interface.clone();
    let name = text.rsplit_once(':').map_or(text, |(name, _)| name);
    Some(if text.is_empty() {
        Origin::Found(interface)
    } else if name == interface {
        Origin::Interface(interface)
    } else {
        Origin::Given
    })
}

/// Returns the stored address `known` if the host still has it. Otherwise finds a replacement.
///
/// # Errors
/// Fails with a message for the operator if the address is gone and has no unambiguous replacement.
pub fn rediscover(
    known: IpAddr,
    origin: &Origin,
    local: &[LocalAddress],
) -> Result<IpAddr, String> {
    if local.iter().any(|address| address.addr == known) {
        return Ok(known);
    }
    let only = |interface: &String| {
        let mut here = local
            .iter()
            .filter(|address| address.interface == *interface)
            .map(|address| address.addr)
            .filter(|addr| addr.is_ipv4() == known.is_ipv4());
        here.next().filter(|_| here.next().is_none())
    };
    let found = match origin {
        Origin::Given => None,
        // Never switch to another interface: while a cable is unplugged, the host's only address
        // may be that of a VM bridge.
        Origin::Interface(name) | Origin::Found(name) => only(name),
    };
    found.ok_or_else(|| {
        let list: Vec<String> = local
            .iter()
            .filter(|address| !is_container_bridge(&address.interface))
            .map(|address| format!("{} on {}", address.addr, address.interface))
            .collect();
        if list.is_empty() {
            format!(
                "this host has no address yet that other nodes could reach; the node keeps {known} as its \
                 address and resumes as soon as the network is up"
            )
        } else {
            format!(
                "this host no longer has the node's address {known} (it has {}): restore that \
                 address, or leave the swarm and join again",
                list.join(", ")
            )
        }
    })
}

/// Selects the address that the API binds to. An empty `text` means "0.0.0.0:2377".
///
/// # Errors
/// Fails if `text` is neither an address nor an interface with a single usable address.
pub fn listen(text: &str, local: &[LocalAddress]) -> Result<SocketAddr, AddressError> {
    if text.is_empty() {
        return Ok(SocketAddr::from(([0, 0, 0, 0], API_PORT)));
    }
    if let Ok(addr) = text.parse::<SocketAddr>() {
        return Ok(addr);
    }
    if let Ok(addr) = text.parse::<IpAddr>() {
        return Ok(SocketAddr::new(addr, API_PORT));
    }
    advertise(text, local)
}

/// Returns whether `text`, an address or an interface, ends with a port.
#[must_use]
pub fn has_port(text: &str) -> bool {
    text.contains(':') && text.parse::<IpAddr>().is_err()
}

fn checked(addr: SocketAddr) -> Result<SocketAddr, AddressError> {
    if addr.ip().is_unspecified() {
        return Err(AddressError::Unspecified { addr: addr.ip() });
    }
    if addr.ip().is_multicast() || addr.ip() == std::net::Ipv4Addr::BROADCAST {
        return Err(AddressError::NotUnicast { addr: addr.ip() });
    }
    Ok(addr)
}

fn invalid(text: &str) -> AddressError {
    AddressError::Invalid {
        text: text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local(list: &[(&str, &str)]) -> Vec<LocalAddress> {
        list.iter()
            .map(|(interface, addr)| LocalAddress {
                interface: (*interface).to_owned(),
                addr: addr.parse().unwrap(),
            })
            .collect()
    }

    #[test]
    fn a_group_address_cannot_be_advertised() {
        for text in ["224.0.0.1", "255.255.255.255:2400", "ff02::1"] {
            let error = advertise(text, &[]).unwrap_err();
            assert!(matches!(error, AddressError::NotUnicast { .. }), "{text}");
        }
    }

    #[test]
    fn a_literal_address_gets_the_default_port() {
        assert_eq!(
            advertise("10.1.2.3", &[]).unwrap().to_string(),
            "10.1.2.3:2377"
        );
        assert_eq!(
            advertise("10.1.2.3:9", &[]).unwrap().to_string(),
            "10.1.2.3:9"
        );
        assert_eq!(advertise("::2", &[]).unwrap().to_string(), "[::2]:2377");
    }

    #[test]
    fn a_single_address_is_auto_detected() {
        let one = local(&[("eth0", "10.0.0.5"), ("eth0", "2001:db8::1")]);
        assert_eq!(advertise("", &one).unwrap().to_string(), "10.0.0.5:2377");
        assert_eq!(
            advertise("eth0", &one).unwrap().to_string(),
            "10.0.0.5:2377"
        );
        assert_eq!(
            advertise("eth0:77", &one).unwrap().to_string(),
            "10.0.0.5:77"
        );
    }

    #[test]
    fn ambiguous_addresses_are_listed_in_the_error() {
        let two = local(&[("eth0", "10.0.0.5"), ("eth1", "10.0.0.6")]);
        let error = advertise("", &two).unwrap_err().to_string();
        assert!(
            error.contains("on different interfaces (10.0.0.5 and 10.0.0.6)"),
            "{error}"
        );
        assert!(error.contains("--advertise-addr"), "{error}");
        let same = local(&[("eth0", "10.0.0.5"), ("eth0", "10.0.0.6")]);
        for text in ["", "eth0"] {
            let error = advertise(text, &same).unwrap_err().to_string();
            assert!(error.contains("on interface eth0 (10"), "{error}");
        }
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for text in ["nonsense", "eth9", "0.0.0.0", "10.0.0.0/8", "a:b:c", ":x"] {
            assert!(
                advertise(text, &local(&[("eth0", "10.0.0.5")])).is_err(),
                "{text}"
            );
        }
        assert_eq!(advertise("", &[]), Err(AddressError::None));
    }

    #[test]
    fn container_bridges_are_used_only_when_named() {
        let own = ("br-0123456789ab", "172.18.0.1");
        let all = local(&[("docker0", "172.17.0.1"), own, ("br-lan", "10.0.0.5")]);
        let chosen = |text: &str| advertise(text, &all).unwrap().ip().to_string();
        assert_eq!(chosen(""), "10.0.0.5");
        assert_eq!(chosen("docker0"), "172.17.0.1");
    }

    #[test]
    fn a_changed_address_is_rediscovered_on_its_interface() {
        let before = local(&[("eth0", "10.0.0.5"), ("eth0", "2001:db8::1")]);
        let known = "10.0.0.5".parse().unwrap();
        let after = |text: &str, now: &[(&str, &str)]| {
            let origin = origin(text, known, &before).unwrap();
            rediscover(known, &origin, &local(now)).map(|addr| addr.to_string())
        };
        type Case<'a> = (&'a str, &'a [(&'a str, &'a str)], Option<&'a str>);
        let cases: &[Case<'_>] = &[
            // The address is unchanged.
            (
                "",
                &[("eth0", "10.0.0.5"), ("eth1", "10.9.0.1")],
                Some("10.0.0.5"),
            ),
            ("10.0.0.5", &[("eth0", "10.0.0.5")], Some("10.0.0.5")),
            // The address moved to another interface.
            (
                "eth0",
                &[("bond0", "10.0.0.5"), ("eth0", "10.9.0.1")],
                Some("10.0.0.5"),
            ),
            // DHCP assigned a new address.
            (
                "",
                &[("eth0", "10.0.0.7"), ("eth1", "10.9.0.1")],
                Some("10.0.0.7"),
            ),
            (
                "eth0",
                &[("eth0", "10.0.0.7"), ("eth1", "10.9.0.1")],
                Some("10.0.0.7"),
            ),
            ("eth0:2400", &[("eth0", "10.0.0.7")], Some("10.0.0.7")),
            // Addresses on other interfaces are not used.
            ("", &[("virbr0", "192.168.122.1")], None),
            ("eth0", &[("ens3", "10.0.0.7")], None),
            // Given literally, ambiguous, of another family, or not assigned yet.
            ("10.0.0.5", &[("eth0", "10.0.0.7")], None),
            ("10.0.0.5:2377", &[("eth0", "10.0.0.7")], None),
            ("", &[("eth0", "10.0.0.7"), ("eth0", "10.0.0.8")], None),
            ("", &[("ens3", "10.0.0.7"), ("ens4", "10.0.0.8")], None),
            ("", &[("eth0", "2001:db8::1")], None),
            ("", &[], None),
            ("", &[("swarm_gwbridge", "172.18.0.1")], None),
            ("", &[("swarm0", "172.17.0.1")], None),
        ];
        for (text, now, expected) in cases {
            let found = after(text, now);
            match expected {
                Some(_) => assert_eq!(found.as_deref().ok(), *expected, "{text:?} {now:?}"),
                None => {
                    let error = found.unwrap_err();
                    let now: Vec<_> = now
                        .iter()
                        .filter(|(interface, _)| !is_container_bridge(interface))
                        .collect();
                    let what_to_do = if now.is_empty() {
                        "as soon as"
                    } else {
                        "leave"
                    };
                    assert!(
                        error.contains("10.0.0.5") && error.contains(what_to_do),
                        "{error}"
                    );
                    assert!(now.iter().all(|(_, addr)| error.contains(addr)), "{error}");
                }
            }
        }
        // A NAT address is not a local address, so it has no origin.
        let nat_addr = "203.0.113.9".parse().unwrap();
        assert_eq!(origin("203.0.113.9", nat_addr, &before), None);
    }

    #[test]
    fn the_default_listen_address_is_the_wildcard() {
        assert_eq!(listen("", &[]).unwrap().to_string(), "0.0.0.0:2377");
        assert_eq!(
            listen("127.0.0.1", &[]).unwrap().to_string(),
            "127.0.0.1:2377"
        );
    }
}
