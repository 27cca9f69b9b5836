//! This node as a relay: passes signals on, and decides which ports to forward. Does no I/O.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use super::signal::Signal;

/// The first forwarded port. All are above the range of data-path ports.
const FIRST_PORT: u16 = 49152;

/// The UDP ports inside the tunnel namespace that are forwarded, each with its target node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Relay {
    pub ports: BTreeMap<u16, Ipv4Addr>,
}

impl Relay {
    /// Returns the message to send in response to `signal`. `endpoint` returns the endpoint of a
    /// node to which this node has a direct tunnel; no other node is served.
    pub fn pass(
        &mut self,
        from: Ipv4Addr,
        signal: Signal,
        endpoint: impl Fn(Ipv4Addr) -> Option<SocketAddr>,
    ) -> Option<(Ipv4Addr, Signal)> {
        let (Signal::Request { peer: to } | Signal::Accept { peer: to }) = signal else {
            return None;
        };
        let seen = endpoint(to).and(endpoint(from)).filter(|_| to != from)?;
        let passed = match signal {
            Signal::Request { .. } => Signal::Invite { peer: from, seen },
            _ => Signal::Offer {
                peer: from,
                seen,
                port: self.port_of(from)?,
            },
        };
        Some((to, passed))
    }

    /// Derives the port from the address, so that it matches the flows from before a restart.
    fn port_of(&mut self, target: Ipv4Addr) -> Option<u16> {
        let preferred = FIRST_PORT | (target.to_bits() as u16);
        let mut ports = (preferred..=u16::MAX).chain(FIRST_PORT..preferred);
        ports.find(|port| *self.ports.entry(*port).or_insert(target) == target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_serves_only_its_peers_and_gives_each_its_own_port() {
        let [a, b, stranger] = [1, 2, 3].map(|n| Ipv4Addr::new(n, 0, 255, 255));
        let endpoint = |addr: Ipv4Addr| (addr != stranger).then_some(SocketAddr::from((addr, 1)));
        let mut relay = Relay::default();
        for (from, peer) in [(a, stranger), (stranger, a), (a, a)] {
            assert_eq!(relay.pass(from, Signal::Accept { peer }, endpoint), None);
        }
        for (from, peer) in [(a, b), (b, a), (a, b)] {
            assert!(
                relay
                    .pass(from, Signal::Accept { peer }, endpoint)
                    .is_some()
            );
        }
        assert_eq!(
            relay.ports,
            BTreeMap::from([(u16::MAX, a), (FIRST_PORT, b)])
        );
    }
}
