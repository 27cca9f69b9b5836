//! IP address families, and the kernel constants and packet offsets that depend on them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// IPv4 or IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// IPv4
    V4,
    /// IPv6
    V6,
}

impl Family {
    /// Both families, IPv4 first.
    pub const BOTH: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the family of an address.
    pub fn of(addr: IpAddr) -> Self {
        match addr {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    fn pick<T>(self, v4: T, v6: T) -> T {
        match self {
            Self::V4 => v4,
            Self::V6 => v6,
        }
    }

    /// Returns `AF_INET` or `AF_INET6`; netfilter uses the same numbers.
    pub fn number(self) -> u8 {
        self.pick(libc::AF_INET, libc::AF_INET6) as u8
    }

    /// Returns the `nft` data type and the length in bytes of an address.
    pub fn address(self) -> (u32, u32) {
        self.pick((7, 4), (8, 16))
    }

    /// Returns the offset of the source address in the IP header; the destination follows it.
    pub fn source(self) -> u32 {
        self.pick(12, 8)
    }

    /// Returns the length of the IP header, in bytes.
    pub fn header(self) -> u32 {
        self.pick(20, 40)
    }

    /// Returns the TCP maximum segment size that fits into `mtu`.
    pub fn segment_size(self, mtu: u32) -> u16 {
        const TCP_HEADER: u32 = 20;
        u16::try_from(mtu.saturating_sub(self.header() + TCP_HEADER)).unwrap_or(u16::MAX)
    }

    /// Returns the number of the first free 4-byte nftables register after an address has been
    /// loaded into register 1. The kernel numbers the 4-byte registers from 8.
    pub fn after_address(self) -> u32 {
        self.pick(9, 12)
    }

    /// Returns the protocol number of ICMP or ICMPv6.
    pub fn icmp(self) -> u8 {
        self.pick(libc::IPPROTO_ICMP, libc::IPPROTO_ICMPV6) as u8
    }

    /// Returns the ICMP code for "port unreachable".
    pub fn port_unreachable(self) -> u8 {
        self.pick(3, 4)
    }

    /// Returns the loopback subnet.
    pub fn loopback(self) -> IpNet {
        let v4 = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);
        self.pick(v4.into(), IpAddr::from(Ipv6Addr::LOCALHOST).into())
    }

    /// Returns the destination of a default route: 0.0.0.0/0 or ::/0.
    pub fn all(self) -> IpNet {
        self.pick(Ipv4Net::default().into(), Ipv6Net::default().into())
    }
}

/// Encodes an address in network byte order.
pub fn octets(addr: IpAddr) -> Vec<u8> {
    match addr {
        IpAddr::V4(addr) => addr.octets().to_vec(),
        IpAddr::V6(addr) => addr.octets().to_vec(),
    }
}

/// Decodes an address of 4 or 16 bytes.
pub fn address(octets: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from))
        .ok()
}
