//! Decides which peers a WireGuard device needs, and which endpoint to try for each. Does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Instant;

use super::device::{Change, Key, Remote};
use crate::timing::{HANDSHAKE_RETRY, HANDSHAKE_TIMEOUT, STALLED_TUNNEL_RETRY};

/// A peer that the direct device needs.
#[derive(Clone, Debug)]
pub struct Wanted<'a> {
    pub addr: Ipv4Addr,
    pub key: Key,
    /// The candidate endpoints, most likely first.
    pub endpoints: &'a [SocketAddr],
    /// Whether the node has stopped replying to probes.
    pub unresponsive: bool,
}

#[derive(Debug)]
struct Attempts {
    first: Instant,
    last: Instant,
    /// The number of attempts since the last handshake.
    count: usize,
    /// The peer's address and port in the last handshake. For a peer behind NAT, they differ from
    /// the endpoints that the managers list.
    last_endpoint: Option<SocketAddr>,
}

/// The WireGuard connection attempts per peer node, keyed by address so they outlast key rotations.
#[derive(Debug, Default)]
pub struct Dialer(BTreeMap<Ipv4Addr, Attempts>);

impl Dialer {
    /// Returns the peers to add to and remove from the device. `has` lists its current peers. If
    /// `complete` is true, peers that are not wanted are removed. `jitter` (0 to 1) spreads out
    /// retries, because handshakes that both ends start at the same time cancel each other.
    pub fn plan(
        &mut self,
        has: &[Remote],
        wanted: &[Wanted<'_>],
        complete: bool,
        now: Instant,
        jitter: f32,
    ) -> Change {
        let mut change = Change::default();
        let mut others: HashMap<Key, &Remote> =
            has.iter().map(|remote| (remote.key, remote)).collect();
        let addrs: BTreeSet<Ipv4Addr> = wanted.iter().map(|peer| peer.addr).collect();
        self.0.retain(|addr, _| addrs.contains(addr));
        for addr in &addrs {
            self.0.entry(*addr).or_insert(Attempts {
                first: now,
                last: now,
                count: 0,
                last_endpoint: None,
            });
        }
        for remote in has.iter().filter(|remote| remote.handshake_done) {
            self.0
                .entry(remote.addr)
                .and_modify(|tried| (tried.last_endpoint, tried.count) = (remote.endpoint, 0));
        }
        let mut keys = BTreeSet::new();
        for peer in wanted.iter().filter(|peer| keys.insert(peer.key)) {
            let Some(tried) = self.0.get_mut(&peer.addr) else {
                continue;
            };
            // A node with no known endpoint dials this one. A retry would disturb its handshake.
            let is_passive = peer.endpoints.is_empty() && tried.last_endpoint.is_none();
            if is_passive {
                (tried.first, tried.count) = (now, 0);
            }
            if let Some(remote) = others.remove(&peer.key) {
                let retry_after = if remote.handshake_done {
                    STALLED_TUNNEL_RETRY
                } else {
                    HANDSHAKE_RETRY
                };
                let is_healthy = remote.handshake_done && !peer.unresponsive;
                if is_healthy
                    || is_passive
                    || now - tried.last < retry_after.mul_f32(1.0 + jitter / 2.0)
                {
                    continue;
                }
                change.remove.push(peer.key);
            }
            let endpoints: Vec<SocketAddr> = tried
                .last_endpoint
                .iter()
                .chain(peer.endpoints)
                .copied()
                .collect();
            let endpoint = tried
                .count
                .checked_rem(endpoints.len())
                .map(|turn| endpoints[turn]);
            change.add.push(Remote {
                key: peer.key,
                addr: peer.addr,
                endpoint,
                handshake_done: false,
            });
            (tried.last, tried.count) = (now, tried.count + 1);
        }
        let stale = others
            .values()
            .filter(|remote| complete || addrs.contains(&remote.addr));
        change.remove.extend(stale.map(|remote| remote.key));
        change
    }

    /// Returns the endpoint of the last handshake with a peer; `None` if there was none.
    pub fn last_endpoint(&self, addr: Ipv4Addr) -> Option<SocketAddr> {
        self.0.get(&addr)?.last_endpoint
    }

    /// Whether a peer has never completed a handshake, although an attempt has timed out.
    pub fn has_failed(&self, addr: Ipv4Addr) -> bool {
        self.0
            .get(&addr)
            .is_some_and(|tried| tried.last_endpoint.is_none() && tried.count > 1)
    }

    /// Whether a peer is new and its first handshake has not timed out yet.
    pub fn awaits(&self, addr: Ipv4Addr, now: Instant) -> bool {
        self.0.get(&addr).is_some_and(|tried| {
            tried.last_endpoint.is_none() && now - tried.first < HANDSHAKE_TIMEOUT
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_tried_in_turn_and_a_new_key_uses_the_last_working_one() {
        let [private, public, nat] = [1, 2, 3].map(|n| SocketAddr::from(([192, 0, 2, n], 4790)));
        let mut wanted = [Wanted {
            addr: [9, 9, 9, 9].into(),
            key: [1; 32],
            endpoints: &[private, public],
            unresponsive: false,
        }];
        let (mut dialer, now) = (Dialer::default(), Instant::now());
        let has = dialer.plan(&[], &wanted, true, now, 0.0).add;
        assert_eq!(has[0].endpoint, Some(private));
        assert!(dialer.plan(&has, &wanted, true, now, 0.0).add.is_empty());
        let later = now + HANDSHAKE_RETRY;
        assert_eq!(
            dialer.plan(&has, &wanted, true, later, 0.0).add[0].endpoint,
            Some(public)
        );
        let has = [Remote {
            endpoint: Some(nat),
            handshake_done: true,
            ..has[0]
        }];
        wanted[0].key = [2; 32];
        let change = dialer.plan(&has, &wanted, false, later, 0.0);
        assert_eq!(
            (change.remove, change.add[0].endpoint),
            (vec![[1; 32]], Some(nat))
        );
        // After a restart, no peer is removed until all tables have arrived.
        assert!(dialer.plan(&has, &[], false, later, 0.0).remove.is_empty());
        assert_eq!(dialer.plan(&has, &[], true, later, 0.0).remove.len(), 1);
    }
}
