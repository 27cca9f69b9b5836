//! Tells public addresses from private ones, to recognise NAT.

use std::net::IpAddr;

/// Whether packets to this address may cross the internet. Documentation ranges count as public.
#[must_use]
pub fn is_public(addr: IpAddr) -> bool {
    let addr = addr.to_canonical();
    let is_private = match addr {
        IpAddr::V4(addr) => {
            addr.is_private()
                || addr.is_link_local()
                || matches!(addr.octets(), [100, 64..=127, ..])
        }
        IpAddr::V6(addr) => addr.is_unique_local() || addr.is_unicast_link_local(),
    };
    !(is_private || addr.is_loopback() || addr.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_shared_and_unique_local_addresses_are_not_public() {
        for addr in [
            "10.0.0.1",
            "100.127.0.1",
            "fd00::1",
            "::ffff:192.168.0.1",
            "::1",
        ] {
            assert!(!is_public(addr.parse().unwrap()), "{addr}");
        }
        for addr in ["198.51.100.1", "100.128.0.1", "172.32.0.1", "2001:db8::1"] {
            assert!(is_public(addr.parse().unwrap()), "{addr}");
        }
    }
}
