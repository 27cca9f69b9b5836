//! A port of the proxy: its listening socket, and the IPv4 address that it is relayed to.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4, SocketAddrV6};
use std::os::fd::OwnedFd;
use std::{fs, io};

use ipnet::Ipv4Net;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::host::family::Family;
use crate::host::nft::Batch;
use crate::host::ports::program_at;
use crate::host::{Host, marks};

/// The loopback addresses that stand for IPv6 host addresses. Ports on all addresses exclude them.
pub const RELAY_SUBNET: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 192, 0, 0), 10);
/// The loopback address to which dual-stack ports are relayed. With 127.0.0.1, clients could reach a
/// private program of the host while the port's DNAT rule is missing.
const DUAL_STACK_RELAY: Ipv4Addr = Ipv4Addr::new(127, 191, 255, 254);
/// Receive buffer of a UDP port in bytes, which all its clients share.
const UDP_BUFFER: usize = 1 << 20;

/// An IPv6 port that the proxy listens on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProxyPort {
    /// `IPPROTO_TCP` or `IPPROTO_UDP`.
    pub protocol: u8,
    /// The port number.
    pub number: u16,
    /// The host address; `::` = all IPv6 addresses.
    pub at: Ipv6Addr,
    /// Whether this is the IPv6 side of a port on all addresses, rather than an IPv6-only port.
    pub(super) is_dual_stack: bool,
}

impl ProxyPort {
    /// Returns the IPv6 side of a port that is published on the host address `at` (`None` = all
    /// addresses), if it has one.
    pub fn of(protocol: u8, number: u16, at: Option<IpAddr>, dual_stack: bool) -> Option<Self> {
        let (at, is_dual_stack) = match at {
            Some(IpAddr::V6(at)) => (at, false),
            None if dual_stack => (Ipv6Addr::UNSPECIFIED, true),
            _ => return None,
        };
        Some(Self {
            protocol,
            number,
            at,
            is_dual_stack,
        })
    }

    pub(super) fn is_tcp(self) -> bool {
        i32::from(self.protocol) == libc::IPPROTO_TCP
    }

    /// Returns the address that the port's traffic is relayed to.
    pub(super) fn upstream(self) -> SocketAddrV4 {
        let address = if self.is_dual_stack {
            DUAL_STACK_RELAY
        } else {
            relay_address(self.at)
        };
        SocketAddrV4::new(address, self.number)
    }

    /// Opens the listening socket in the calling thread's namespace. Returns it with its port
    /// number, which the kernel chooses if `number` is 0.
    pub(super) fn bind(self) -> io::Result<(OwnedFd, u16)> {
        // The file is missing or empty if IPv6 is not in the kernel or is disabled on all links.
        if !fs::read("/proc/thread-self/net/if_inet6").is_ok_and(|found| !found.is_empty()) {
            return Err(io::Error::from_raw_os_error(libc::EADDRNOTAVAIL));
        }
        let kind = if self.is_tcp() {
            SocketType::STREAM
        } else {
            SocketType::DGRAM
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::INET6, kind, flags, None)?;
        setsockopt(&socket, sockopt::Ipv6V6Only, &true)?;
        setsockopt(&socket, sockopt::Mark, &marks::PROXY.value)?;
        if self.is_tcp() {
            setsockopt(&socket, sockopt::ReuseAddr, &true)?;
        } else {
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
            // This fails in a user namespace, where the default size has to do.
            let _ = setsockopt(&socket, sockopt::RcvBufForce, &UDP_BUFFER);
        }
        bind(&socket, &SocketAddrV6::new(self.at, self.number, 0, 0))?;
        if self.is_tcp() {
            listen(&socket, libc::SOMAXCONN)?;
        }
        let bound = SocketAddrV6::try_from(rustix::net::getsockname(&socket)?)?;
        Ok((socket, bound.port()))
    }

    /// Describes why the port could not be opened. Returns `None` if the host merely lacks IPv6 or
    /// the port's address.
    pub fn problem(self, host: &Host, error: &io::Error) -> Option<String> {
        let reason = match error.raw_os_error() {
            Some(libc::EADDRNOTAVAIL) => return None,
            Some(libc::EADDRINUSE) => {
                let program = host.run(|| program_at(self.protocol, self.number));
                let program = program.ok().flatten();
                format!(
                    "in use by {}",
                    program.as_deref().unwrap_or("another program")
                )
            }
            _ => error.to_string(),
        };
        let protocol = if self.is_tcp() { "tcp" } else { "udp" };
        Some(format!(
            "port {}/{protocol} is not open to IPv6 clients on this node: {reason}",
            self.number
        ))
    }
}

/// Returns the loopback address that stands for an IPv6 host address in IPv4 rules. It is a digest,
/// so that it needs no state. Running helpers and existing rules rely on it, so it must not change.
fn relay_address(at: Ipv6Addr) -> Ipv4Addr {
    let digest = Sha256::digest(at.octets());
    let bits = Ipv4Addr::new(0, digest[0], digest[1], digest[2] & !1);
    // The lowest bit is clear, which rules out the broadcast address 127.255.255.255.
    RELAY_SUBNET.network() | (bits & RELAY_SUBNET.hostmask())
}

/// Returns the destination that IPv4 DNAT rules must match for a port that is published on the host
/// address `at`. `None` means all local addresses.
pub fn ipv4_side(at: Option<IpAddr>) -> Option<IpAddr> {
    match at? {
        IpAddr::V4(at) => (!at.is_unspecified()).then_some(at.into()),
        IpAddr::V6(at) => Some(relay_address(at).into()),
    }
}

/// Ends `chain` for the clients of IPv6-only ports. They must not reach a port with the same number
/// on all IPv4 addresses, so this rule has to precede the rules of such ports.
pub fn exempt_relay_subnet(batch: &mut Batch, chain: &str) {
    if batch.family == Family::V4 {
        batch.add_rule(chain, |rule| {
            rule.destination_in(RELAY_SUBNET.into()).accept();
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_ipv6_address_has_a_stable_loopback_address() {
        let side = |at: &str| ipv4_side(at.parse().ok()).map(|at| at.to_string());
        assert_eq!(side(""), None);
        assert_eq!(side("0.0.0.0"), None);
        assert_eq!(side("192.0.2.1").unwrap(), "192.0.2.1");
        assert_eq!(side("::").unwrap(), "127.247.71.8");
        assert_eq!(side("::1").unwrap(), "127.252.60.204");
    }

    #[test]
    fn a_dual_stack_port_is_not_relayed_to_localhost() {
        let upstream = ProxyPort::of(6, 80, None, true).unwrap().upstream();
        assert!(upstream.ip().is_loopback() && !RELAY_SUBNET.contains(upstream.ip()));
        assert_ne!(*upstream.ip(), Ipv4Addr::LOCALHOST);
    }

    #[test]
    fn only_ipv6_addresses_and_dual_stack_ports_are_proxied() {
        let at = |at: &str, dual_stack| {
            ProxyPort::of(6, 80, at.parse().ok(), dual_stack).map(|port| port.at)
        };
        assert_eq!(at("", true), Some(Ipv6Addr::UNSPECIFIED));
        assert_eq!(at("::1", false), Some(Ipv6Addr::LOCALHOST));
        assert_eq!(at("", false), None);
        assert_eq!(at("0.0.0.0", true), None);
    }
}
