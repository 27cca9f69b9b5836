//! Rules for the host addresses and address families of published ports.

use std::net::IpAddr;

use crate::v1::{PortConfig, PortProtocol, PublishMode};

/// The service label that sets or clears `PortConfig::dual_stack` on all ports: "true" or "false".
pub const IPV6_LABEL: &str = "swarm.publish.ipv6";

/// The container ports on which programs usually serve plain HTTP.
const HTTP_PORTS: [u32; 6] = [80, 3000, 5000, 8000, 8080, 8888];

/// Whether two host addresses of the same port conflict. `None` covers all addresses, and 0.0.0.0
/// and :: cover all addresses of their family.
#[must_use]
pub fn overlap(one: Option<IpAddr>, other: Option<IpAddr>) -> bool {
    let (Some(one), Some(other)) = (one, other) else {
        return true;
    };
    one.is_ipv4() == other.is_ipv4()
        && (one == other || one.is_unspecified() || other.is_unspecified())
}

impl PortConfig {
    /// Whether the port is published on a particular address of its nodes, rather than on all.
    #[must_use]
    pub fn is_on_one_address(&self) -> bool {
        !self.address.is_empty() && self.host_ip().is_none_or(|ip| !ip.is_unspecified())
    }

    /// The host address, if it is given as an IP address.
    #[must_use]
    pub fn host_ip(&self) -> Option<IpAddr> {
        self.address.parse().ok()
    }

    /// Returns where the port is reached, given the name or address of any node; `None` if that
    /// depends on the node.
    #[must_use]
    pub fn url(&self, any_node: &str) -> Option<String> {
        if self.publish_mode() != PublishMode::Ingress || self.published_port == 0 {
            return None;
        }
        let host = match self.host_ip() {
            Some(address) if !address.is_unspecified() => &self.address,
            None if !self.address.is_empty() => return None,
            _ => any_node,
        };
        let address = if host.parse::<IpAddr>().is_ok_and(|it| it.is_ipv6()) {
            format!("[{host}]:{}", self.published_port)
        } else {
            format!("{host}:{}", self.published_port)
        };
        let scheme = match (self.protocol(), self.target_port) {
            (PortProtocol::Tcp, 443) => "https",
            (PortProtocol::Tcp, target) if HTTP_PORTS.contains(&target) => "http",
            (protocol, _) => protocol.word(),
        };
        Some(format!("{scheme}://{address}"))
    }

    /// Returns the port without `dual_stack`, which the cluster sets and clients do not send.
    #[must_use]
    pub fn as_requested(&self) -> Self {
        Self {
            dual_stack: false,
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_a_web_address_only_if_its_target_suggests_that() {
        for (target_port, address, expected) in [
            (80, "", Some("http://[fd00::1]:81")),
            (5432, "127.0.0.1", Some("tcp://127.0.0.1:81")),
            (80, "node.labels.public", None),
        ] {
            let port = PortConfig {
                target_port,
                published_port: 81,
                address: address.to_owned(),
                ..PortConfig::default()
            };
            assert_eq!(port.url("fd00::1").as_deref(), expected);
        }
    }

    #[test]
    fn an_unspecified_address_covers_only_its_family() {
        for (one, other, expected) in [
            ("", "::1", true),
            ("0.0.0.0", "127.0.0.1", true),
            ("::", "::1", true),
            ("::1", "::1", true),
            ("0.0.0.0", "::", false),
            ("::", "127.0.0.1", false),
            ("127.0.0.1", "127.0.0.2", false),
        ] {
            let (one, other) = (one.parse().ok(), other.parse().ok());
            assert_eq!(overlap(one, other), expected, "{one:?} and {other:?}");
            assert_eq!(overlap(other, one), expected, "{other:?} and {one:?}");
        }
    }
}
