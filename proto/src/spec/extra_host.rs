//! Entries of `ContainerSpec.hosts`, which a node adds to the container's `/etc/hosts`.

use std::net::IpAddr;

/// The address of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Address {
    /// A fixed address.
    Ip(IpAddr),
    /// "host-gateway": the address at which the container reaches its host.
    HostGateway,
}

impl Address {
    /// Parses an IP address or "host-gateway".
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "host-gateway" => Some(Self::HostGateway),
            _ => text.parse().ok().map(Self::Ip),
        }
    }
}

/// Parses "NAME:ADDRESS". The name must be one word.
#[must_use]
pub fn parse(entry: &str) -> Option<(&str, Address)> {
    let (name, address) = entry.split_once(':')?;
    let is_word = !name.is_empty() && !name.contains(char::is_whitespace);
    is_word.then_some(name).zip(Address::parse(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_a_name_and_an_address() {
        let loopback = Address::Ip(std::net::Ipv6Addr::LOCALHOST.into());
        assert_eq!(parse("db:::1"), Some(("db", loopback)));
        assert_eq!(parse("h:host-gateway"), Some(("h", Address::HostGateway)));
        for invalid in ["db", "db:", ":10.0.0.1", "a b:10.0.0.1", "db:nonsense"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
