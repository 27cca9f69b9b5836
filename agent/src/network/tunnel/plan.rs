//! Which peers a WireGuard device is to have, and at which address each is tried. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Instant;

use super::device::{Change, Key, Remote};
use crate::timing::{HANDSHAKE_MAX, HANDSHAKE_RETRY, SILENT_TUNNEL_RETRY};

/// A node that shares an encrypted network with this one.
#[derive(Clone, Debug)]
pub struct Wanted<'a> {
    pub addr: Ipv4Addr,
    pub key: Key,
    /// Where it may be reached, the likeliest first.
    pub endpoints: &'a [SocketAddr],
    /// It does not answer probes.
    pub silent: bool,
}

#[derive(Debug)]
struct Attempts {
    first: Instant,
    last: Instant,
    /// Since it was last heard.
    count: usize,
    /// Where it was last heard from. Behind NAT nobody else knows that.
    heard_at: Option<SocketAddr>,
}

/// What has been tried with each peer. It outlasts the peer's key.
#[derive(Debug, Default)]
pub struct Dialer(BTreeMap<Ipv4Addr, Attempts>);

impl Dialer {
    /// What to tell a device that `has` these. `complete`: nobody is wanted who is not listed. `chance` is 0 to 1: two ends that
    /// begin at the same moment spoil each other's handshake.
    pub fn plan(
        &mut self,
        has: &[Remote],
        wanted: &[Wanted<'_>],
        complete: bool,
        now: Instant,
        chance: f32,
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
                heard_at: None,
            });
        }
        for remote in has.iter().filter(|remote| remote.heard) {
            self.0
                .entry(remote.addr)
                .and_modify(|tried| (tried.heard_at, tried.count) = (remote.endpoint, 0));
        }
        let mut keys = BTreeSet::new();
        for peer in wanted.iter().filter(|peer| keys.insert(peer.key)) {
            let Some(tried) = self.0.get_mut(&peer.addr) else {
                continue;
            };
            if let Some(remote) = others.remove(&peer.key) {
                let patience = if remote.heard {
                    SILENT_TUNNEL_RETRY
                } else {
                    HANDSHAKE_RETRY
                };
                let is_well = remote.heard && !peer.silent;
                if is_well || now - tried.last < patience.mul_f32(1.0 + chance / 2.0) {
                    continue;
                }
                change.remove.push(peer.key);
            }
            let places: Vec<SocketAddr> = tried
                .heard_at
                .iter()
                .chain(peer.endpoints)
                .copied()
                .collect();
            let endpoint = tried
                .count
                .checked_rem(places.len())
                .map(|turn| places[turn]);
            change.add.push(Remote {
                key: peer.key,
                addr: peer.addr,
                endpoint,
                heard: false,
            });
            (tried.last, tried.count) = (now, tried.count + 1);
        }
        let stale = others
            .values()
            .filter(|remote| complete || addrs.contains(&remote.addr));
        change.remove.extend(stale.map(|remote| remote.key));
        change
    }

    /// Where a peer was last heard from; `None` if it never was.
    pub fn heard_at(&self, addr: Ipv4Addr) -> Option<SocketAddr> {
        self.0.get(&addr)?.heard_at
    }

    /// A peer is new, and its first handshake may still come.
    pub fn awaits(&self, addr: Ipv4Addr, now: Instant) -> bool {
        self.0
            .get(&addr)
            .is_some_and(|tried| tried.heard_at.is_none() && now - tried.first < HANDSHAKE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_tried_in_turn_and_a_new_key_is_tried_where_the_old_one_was_heard() {
        let [private, public, nat] = [1, 2, 3].map(|n| SocketAddr::from(([192, 0, 2, n], 4790)));
        let mut wanted = [Wanted {
            addr: [9, 9, 9, 9].into(),
            key: [1; 32],
            endpoints: &[private, public],
            silent: false,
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
            heard: true,
            ..has[0]
        }];
        wanted[0].key = [2; 32];
        let change = dialer.plan(&has, &wanted, false, later, 0.0);
        assert_eq!(
            (change.remove, change.add[0].endpoint),
            (vec![[1; 32]], Some(nat))
        );
        // After a restart nobody goes before all tables are there.
        assert!(dialer.plan(&has, &[], false, later, 0.0).remove.is_empty());
        assert_eq!(dialer.plan(&has, &[], true, later, 0.0).remove.len(), 1);
    }
}
