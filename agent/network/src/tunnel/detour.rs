//! Decides which peers are reached through a relay, and through which one. Does no I/O.
//!
//! A node that loses a peer asks several relays, and takes the first offer, which is the shortest
//! detour. It changes to a relay that later proves much nearer. Each end uses the detour from its
//! handshake until the direct path has answered [`PONGS_TO_RETURN`] pings, and then keeps it open
//! until the other end has returned too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use swarm_proto::round_trip::RoundTrip;

use super::device::{Change, Key, Remote};
use super::signal::{Signal, Signals};
use crate::timing::{
    DETOUR_GRACE, DETOUR_LINGER, DETOUR_REFRESH, DETOUR_RETRY, DETOUR_TIMEOUT, PONG_GAP,
};

/// Consecutive replies on the direct path after which it is used, and the detour is closed.
const PONGS_TO_RETURN: u32 = 3;
const PONGS_TO_CLOSE: u32 = 15;
/// Relays that are asked at once for a lost peer.
const RELAYS_ASKED: usize = 8;
/// Requests after which a lost peer is probably down, and is requested less often.
const QUICK_REQUESTS: usize = 10;
/// Observed endpoints that are kept per peer. Relays at different sites may see different ones.
const SEEN_MAX: usize = 2;
/// Another relay takes over if it saves this much and a third of the round trip.
const SAVING_MIN: Duration = Duration::from_millis(30);

/// A node that shares an encrypted network with this one.
#[derive(Clone, Copy, Debug)]
pub struct Member {
    pub key: Key,
    /// The failure detector's verdict on the path in use.
    pub is_unreachable: bool,
    /// Whether all attempts at a direct handshake have failed.
    pub lacks_handshake: bool,
}

/// The inputs of [`Detours::plan`].
#[derive(Clone, Debug)]
pub struct Situation {
    pub own: Ipv4Addr,
    pub members: BTreeMap<Ipv4Addr, Member>,
    /// The nodes with a working direct tunnel, in the order in which to ask them.
    pub relays: Vec<Ipv4Addr>,
    /// The peers of the detour device, and those that have a route through it.
    pub remotes: Vec<Remote>,
    pub routes: BTreeSet<Ipv4Addr>,
}

#[derive(Debug, Default)]
struct Detour {
    /// The relay's address and port, from the last handshake. It outlasts a change of the key or
    /// the relay, so that packets wait for the next handshake and the peer's tasks stay in DNS.
    via: Option<SocketAddr>,
    /// Whether the device has completed a handshake with the current keys.
    is_connected: bool,
    /// When a relay first reached the peer, while there is no handshake.
    found: Option<Instant>,
    is_routed: bool,
    /// The peer's endpoints as relays see them, newest first.
    seen: Vec<SocketAddr>,
    /// When the detour last worked, or a relay last reached the peer.
    alive: Option<Instant>,
    /// When a handshake last began or completed. No offer is taken for [`DETOUR_GRACE`].
    dialed: Option<Instant>,
    /// The address and port of the relay to dial next, and when.
    offer: Option<(SocketAddr, Instant)>,
    requested: Option<Instant>,
    /// The requests since the peer was lost, and the position of the next one among the relays.
    requests: usize,
    next_relay: usize,
    /// The relays that have not answered the latest request.
    asked: Vec<Ipv4Addr>,
    /// The latest times from a request to the offer of the relay in use.
    round_trip: RoundTrip,
    pinged: Option<Instant>,
    ponged: Option<Instant>,
    pongs: u32,
}

fn is_recent(event: Option<Instant>, limit: Duration, now: Instant) -> bool {
    event.is_some_and(|at| now < at + limit)
}

impl Detour {
    fn is_lost(&self, member: &Member) -> bool {
        member.is_unreachable || (!self.is_connected && (member.lacks_handshake || self.is_routed))
    }

    fn is_open(&self, now: Instant) -> bool {
        is_recent(self.alive, DETOUR_LINGER, now) && self.pongs < PONGS_TO_CLOSE
    }

    fn record_seen(&mut self, seen: SocketAddr, now: Instant) {
        self.alive = Some(now);
        self.found.get_or_insert(now);
        let addr = seen.ip().to_canonical();
        let is_unusable = addr.is_loopback() || addr.is_unspecified() || addr.is_multicast();
        if !is_unusable && !self.seen.contains(&seen) {
            self.seen.insert(0, seen);
            self.seen.truncate(SEEN_MAX);
        }
    }

    /// Times an offer, which has been to the peer and back. Returns whether its relay is so much
    /// nearer that a new handshake pays.
    fn time_offer(&mut self, relay: Ipv4Addr, now: Instant) -> bool {
        let Some((via, requested)) = self.via.zip(self.requested) else {
            return false;
        };
        // Any other offer answers an earlier request, and would seem faster than it was.
        if self.asked.extract_if(.., |it| *it == relay).count() == 0 {
            return false;
        }
        let took = now - requested;
        if via.ip() == relay {
            self.round_trip.record(took);
        }
        let known = self.round_trip.shortest();
        took + SAVING_MIN.max(known / 3) <= known
    }

    /// Schedules a handshake through `relay`, if the peer is lost or the relay is much nearer.
    ///
    /// WireGuard replies to the source of the latest packet, so one that is still in flight would
    /// take both ends back to the old relay. A working detour therefore pauses for a round trip.
    fn consider(&mut self, relay: Ipv4Addr, port: u16, member: &Member, now: Instant) {
        let due = if self.is_lost(member) {
            now
        } else if self.time_offer(relay, now) {
            now + self.round_trip.shortest()
        } else {
            return;
        };
        if !is_recent(self.dialed, DETOUR_GRACE, now) {
            (self.dialed, self.offer) = (Some(due), Some(((relay, port).into(), due)));
        }
    }

    /// Returns the relays to ask now. While the detour works, the end that `refreshes` keeps
    /// asking, so that both learn the other's current endpoint.
    fn ask(
        &mut self,
        relays: &[Ipv4Addr],
        is_lost: bool,
        refreshes: bool,
        now: Instant,
    ) -> Vec<Ipv4Addr> {
        if !is_lost {
            self.requests = 0;
        }
        let (count, interval) = if is_lost {
            if self.requests < QUICK_REQUESTS {
                (RELAYS_ASKED, DETOUR_RETRY)
            } else {
                (RELAYS_ASKED, DETOUR_REFRESH)
            }
        } else if refreshes && self.is_routed {
            (1, DETOUR_REFRESH)
        } else {
            return Vec::new();
        };
        if relays.is_empty() || is_recent(self.requested, interval, now) {
            return Vec::new();
        }
        let first = if is_lost && self.requests == 0 {
            0
        } else {
            self.next_relay % relays.len()
        };
        (self.requested, self.next_relay) = (Some(now), first + count);
        self.requests += usize::from(is_lost);
        let turn = relays[first..].iter().chain(&relays[..first]);
        self.asked = turn.take(count).copied().collect();
        self.asked.clone()
    }
}

/// The detours that are in use or being sought, by the peer's mesh address.
#[derive(Debug, Default)]
pub struct Detours(BTreeMap<Ipv4Addr, Detour>);

impl Detours {
    /// Returns the change to the detour device, and the messages to send once it is applied.
    pub fn plan(
        &mut self,
        at: &Situation,
        inbox: &[(Ipv4Addr, Signal)],
        now: Instant,
    ) -> (Change, Signals) {
        self.observe(at, now);
        let (mut change, mut outbox) = (Change::default(), Signals::new());
        self.receive(at, inbox, &mut outbox, now);
        let mut stale: BTreeSet<Key> = at.remotes.iter().map(|remote| remote.key).collect();
        self.0.retain(|&peer, detour| {
            let Some(member) = at.members.get(&peer) else {
                return false;
            };
            let is_lost = detour.is_lost(member);
            if detour.is_connected && !is_lost {
                detour.alive = Some(now);
            }
            let is_open = detour.is_open(now);
            if !is_open {
                (detour.via, detour.found) = (None, None);
            }
            // The direct path may have recovered during the handshake. Detours do not nest, so a
            // needless route would cut off the pairs that are relayed over that path.
            let is_needed = detour.is_routed || is_lost || detour.pongs == 0;
            detour.is_routed = is_needed && detour.via.is_some() && detour.pongs < PONGS_TO_RETURN;
            let offer = detour.offer.take_if(|(_, due)| *due <= now).map(|it| it.0);
            let is_paused = detour.offer.is_some();
            let ends_session = is_paused && std::mem::take(&mut detour.is_connected);
            if is_open && (offer.is_some() || ends_session || !stale.remove(&member.key)) {
                change.add.push(Remote {
                    key: member.key,
                    addr: peer,
                    // A new key keeps the relay. Without an endpoint, the peer dials.
                    endpoint: offer.or(detour.via).filter(|_| !is_paused),
                    handshake_done: false,
                });
            }
            if is_open && !is_recent(detour.pinged, DETOUR_RETRY, now) {
                detour.pinged = Some(now);
                outbox.push((peer, Signal::Ping));
            }
            let asked = detour.ask(&at.relays, is_lost, at.own > peer, now);
            outbox.extend(asked.into_iter().map(|to| (to, Signal::Request { peer })));
            is_open || is_lost
        });
        change.remove.extend(stale);
        (change, outbox)
    }

    /// Reads the device's state, which also adopts the detours of a previous process.
    pub fn observe(&mut self, at: &Situation, now: Instant) {
        let mut connected = BTreeMap::new();
        for remote in at.remotes.iter().filter(|remote| remote.handshake_done) {
            connected.extend(remote.endpoint.map(|via| (remote.addr, via)));
            let is_routed = at.routes.contains(&remote.addr);
            self.0.entry(remote.addr).or_insert_with(|| Detour {
                is_routed,
                alive: Some(now),
                ponged: Some(now),
                pongs: if is_routed { 0 } else { PONGS_TO_RETURN },
                ..Detour::default()
            });
        }
        for (addr, member) in &at.members {
            if member.is_unreachable || member.lacks_handshake {
                self.0.entry(*addr).or_default();
            }
        }
        for (addr, detour) in &mut self.0 {
            let via = connected.get(addr).copied();
            if via.is_some() {
                if via != detour.via || !detour.is_connected {
                    (detour.dialed, detour.round_trip) = (Some(now), RoundTrip::default());
                }
                (detour.via, detour.found) = (via, None);
            }
            detour.is_connected = via.is_some();
            if !is_recent(detour.ponged, PONG_GAP, now) {
                detour.pongs = 0;
            }
        }
    }

    /// Handles the messages.
    fn receive(
        &mut self,
        at: &Situation,
        inbox: &[(Ipv4Addr, Signal)],
        outbox: &mut Signals,
        now: Instant,
    ) {
        for &(from, signal) in inbox {
            match signal {
                Signal::Pong => {
                    if let Some(detour) = self.0.get_mut(&from) {
                        (detour.ponged, detour.pongs) = (Some(now), detour.pongs.saturating_add(1));
                    }
                }
                // Detours do not nest.
                _ if self.relay_of(from).is_some() => {}
                Signal::Invite { peer, seen } if at.members.contains_key(&peer) => {
                    let detour = self.0.entry(peer).or_default();
                    detour.record_seen(seen, now);
                    // Handshakes that cross cancel each other, so the lower address goes first.
                    if peer < at.own {
                        detour.dialed = Some(now);
                    }
                    outbox.push((from, Signal::Accept { peer }));
                }
                Signal::Offer { peer, seen, port } => {
                    let Some((detour, member)) = self.0.get_mut(&peer).zip(at.members.get(&peer))
                    else {
                        continue;
                    };
                    detour.record_seen(seen, now);
                    detour.consider(from, port, member, now);
                }
                _ => {}
            }
        }
    }

    /// Returns the peers that need a route through the detour device.
    pub fn routes(&self) -> BTreeSet<Ipv4Addr> {
        let routed = self.0.iter().filter(|(_, detour)| detour.is_routed);
        routed.map(|(addr, _)| *addr).collect()
    }

    /// Returns the mesh address of the relay that carries the traffic to `peer`.
    pub fn relay_of(&self, peer: Ipv4Addr) -> Option<Ipv4Addr> {
        match self.0.get(&peer).filter(|it| it.is_routed)?.via?.ip() {
            IpAddr::V4(relay) => Some(relay),
            IpAddr::V6(_) => None,
        }
    }

    /// Whether `peer` is reached through a relay, and does not reply on the direct path.
    pub fn is_cut_off(&self, peer: Ipv4Addr) -> bool {
        self.0
            .get(&peer)
            .is_some_and(|detour| detour.is_routed && detour.pongs == 0)
    }

    /// Returns the endpoints of `peer` that relays have observed.
    pub fn seen(&self, peer: Ipv4Addr) -> impl Iterator<Item = &SocketAddr> {
        self.0
            .get(&peer)
            .into_iter()
            .flat_map(|detour| &detour.seen)
    }

    /// Whether a handshake through a relay is expected, because the peer has just answered there.
    pub fn awaits(&self, now: Instant) -> bool {
        self.0.values().any(|detour| {
            !detour.is_connected
                && (detour.pongs == 0 || detour.offer.is_some())
                && is_recent(detour.alive, DETOUR_GRACE, now)
                && is_recent(detour.found, DETOUR_TIMEOUT, now)
        })
    }
}

#[cfg(test)]
mod tests;
