//! Host-mode published ports: their validation, their bindings and their nftables map encoding.

use std::net::IpAddr;
use std::os::fd::OwnedFd;

use swarm_proto::ports::overlap;
use swarm_proto::v1::{PortConfig, PortProtocol};

use crate::NetworkError;
use crate::host::family::octets;
use crate::host::nft::Value;
use crate::proxy::{ProxyPort, ipv4_side};

/// The nftables map of ports published on all host addresses.
pub const PORTS: &str = "ports";
/// The nftables map of ports published on a specific host address.
pub const PORTS_AT: &str = "ports-at";

/// A host port that is DNATed to a sandbox. A bound socket (`holder`) keeps other programs off it.
#[derive(Debug)]
pub struct Binding {
    pub protocol: u8,
    /// The host address that the port is published on; `None` means all addresses.
    pub at: Option<IpAddr>,
    pub host_port: u16,
    pub target: (IpAddr, u16),
    pub holder: Option<OwnedFd>,
    /// Whether a port on all addresses should be open in the IPv6 proxy.
    pub dual_stack: bool,
    /// Whether the port is open in the IPv6 proxy.
    pub is_proxied: bool,
}

impl Binding {
    /// Returns the name of the binding's nftables map, and its element in that map.
    pub fn element(&self) -> (&'static str, (Vec<u8>, Value)) {
        let at = ipv4_side(self.at);
        let key = key(at, self.protocol, self.host_port);
        (map(at), (key, Value::Data(encode_target(self.target))))
    }

    /// Returns the port that the IPv6 proxy must listen on for this binding, if any.
    pub fn proxy_port(&self) -> Option<ProxyPort> {
        ProxyPort::of(self.protocol, self.host_port, self.at, self.dual_stack)
    }

    /// Whether the port is published on all IPv6 addresses if its sandbox has IPv6.
    pub fn covers_ipv6(&self) -> bool {
        self.at.is_none_or(|at| at.is_ipv6() && at.is_unspecified())
    }

    /// Whether this binding conflicts with the given port.
    pub fn excludes(&self, protocol: u8, port: u16, at: Option<IpAddr>) -> bool {
        overlap(self.at, at) && (self.protocol, self.host_port) == (protocol, port)
    }

    /// Whether this binding satisfies the requested port.
    pub fn serves(&self, port: &PublishedPort, target: IpAddr, at: Option<IpAddr>) -> bool {
        self.protocol == port.protocol
            && self.target == (target, port.target)
            && self.at == at
            && self.dual_stack == port.dual_stack
            && (port.published == 0 || port.published == self.host_port)
    }
}

fn map(at: Option<IpAddr>) -> &'static str {
    if at.is_some() { PORTS_AT } else { PORTS }
}

pub fn key(at: Option<IpAddr>, protocol: u8, port: u16) -> Vec<u8> {
    let mut key = at.map(octets).unwrap_or_default();
    key.extend([protocol, 0, 0, 0]);
    key.extend(port.to_be_bytes());
    key.extend([0, 0]);
    key
}

/// Encodes an address and port as an nftables map value.
pub fn encode_target((addr, port): (IpAddr, u16)) -> Vec<u8> {
    [&octets(addr)[..], &port.to_be_bytes(), &[0, 0]].concat()
}

/// A validated request to publish a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishedPort {
    pub protocol: u8,
    pub published: u16,
    pub target: u16,
    /// See `PortConfig::dual_stack`.
    pub dual_stack: bool,
    /// The host address; `None` = the bridge's default, or all addresses.
    at: Option<IpAddr>,
}

impl PublishedPort {
    /// Validates the port config of a task or a standalone container.
    pub fn parse(port: &PortConfig) -> Result<Self, NetworkError> {
        let protocol = match port.protocol() {
            PortProtocol::Tcp => libc::IPPROTO_TCP,
            PortProtocol::Udp => libc::IPPROTO_UDP,
            other => {
                return Err(NetworkError::Invalid(format!(
                    "protocol {} is not supported for host ports; use tcp or udp",
                    other.as_str_name()
                )));
            }
        };
        let number = |value: u32| {
            u16::try_from(value)
                .map_err(|_| NetworkError::Invalid(format!("invalid port number {value}")))
        };
        let target = number(port.target_port)?;
        if target == 0 {
            return Err(NetworkError::Invalid("invalid target port 0".to_owned()));
        }
        let at = match port.address.as_str() {
            "" => None,
            address => {
                let at: IpAddr = address.parse().map_err(|_| {
                    NetworkError::Invalid(format!(
                        "cannot publish a port on {address:?}: use an IP address of this host"
                    ))
                })?;
                Some(at.to_canonical())
            }
        };
        Ok(Self {
            protocol: protocol as u8,
            published: number(port.published_port)?,
            target,
            dual_stack: port.dual_stack,
            at,
        })
    }

    /// Returns the host address to bind, or `None` for all addresses. `otherwise` is the bridge's
    /// default; it applies only if the port specifies no address, not even 0.0.0.0.
    pub fn host_address(&self, otherwise: Option<IpAddr>) -> Option<IpAddr> {
        self.at.or(otherwise.filter(|at| !at.is_unspecified()))
    }
}

/// The DNAT target of a sandbox's published ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The sandbox's address on its egress bridge.
    pub addr: IpAddr,
    /// The bridge's default host address for published ports.
    pub published_at: Option<IpAddr>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(published_port: u32, target_port: u32, protocol: PortProtocol) -> PortConfig {
        PortConfig {
            published_port,
            target_port,
            protocol: protocol.into(),
            ..Default::default()
        }
    }

    #[test]
    fn invalid_host_ports_are_rejected() {
        assert!(PublishedPort::parse(&port(80, 80, PortProtocol::Tcp)).is_ok());
        assert!(PublishedPort::parse(&port(0, 80, PortProtocol::Udp)).is_ok());
        let elsewhere = PortConfig {
            address: "localhost".to_owned(),
            ..port(80, 80, PortProtocol::Tcp)
        };
        for bad in [
            port(80, 0, PortProtocol::Tcp),
            port(65536, 80, PortProtocol::Tcp),
            port(80, 65536, PortProtocol::Tcp),
            port(80, 80, PortProtocol::Sctp),
            elsewhere,
        ] {
            assert!(PublishedPort::parse(&bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_port_is_published_once_at_each_address() {
        let at = |last| Some(IpAddr::from([127, 0, 0, last]));
        let binding = |at| Binding {
            protocol: 6,
            at,
            host_port: 80,
            target: ([172, 17, 0, 2].into(), 80),
            holder: None,
            dual_stack: false,
            is_proxied: false,
        };
        assert!(binding(at(1)).excludes(6, 80, at(1)));
        assert!(binding(at(1)).excludes(6, 80, None));
        assert!(binding(None).excludes(6, 80, at(1)));
        assert!(!binding(at(1)).excludes(6, 80, at(2)));
        assert!(!binding(None).excludes(17, 80, None));
    }

    #[test]
    fn a_port_without_an_address_uses_the_bridge_default() {
        let parse = |address: &str| {
            let port = PortConfig {
                address: address.to_owned(),
                ..port(80, 80, PortProtocol::Tcp)
            };
            PublishedPort::parse(&port).unwrap()
        };
        let own = Some(IpAddr::from([192, 0, 2, 1]));
        assert_eq!(parse("").host_address(None), None);
        assert_eq!(parse("").host_address(own), own);
        assert_eq!(
            parse("0.0.0.0").host_address(own),
            Some([0, 0, 0, 0].into())
        );
    }
}
