//! Rules for the host addresses and address families of published ports.

use std::net::IpAddr;

use crate::v1::PortConfig;

/// The service label that sets or clears `PortConfig::dual_stack` on all ports: "true" or "false".
pub const IPV6_LABEL: &str = "swarm.publish.ipv6";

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
    /// The host address, if it is given as an IP address.
    #[must_use]
    pub fn host_ip(&self) -> Option<IpAddr> {
        self.address.parse().ok()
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
