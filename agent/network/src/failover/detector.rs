//! Decides when to probe other nodes, and which of them are unreachable.
//!
//! A peer that receives traffic is probed ten times a second. A probe without a reply is followed
//! by more in quick succession, and [`LOST_PROBES`] in a row make the peer unreachable. Any reply
//! makes it reachable again. The verdict counts probes rather than elapsed time, so a stall of this
//! process is never blamed on a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::timing::{
    BUSY_PROBE_INTERVAL, FIRST_CONTACT_RETRY, PROBE_RETRY, PROBE_TIMEOUT, TRAFFIC_LINGER,
};

/// Consecutive lost probes after which a peer is unreachable. With 5 % loss in each direction, a
/// busy path loses this many by chance once in 40 years.
const LOST_PROBES: u32 = 10;
/// Minimum average time between routine probes. It lengthens the interval of each peer if more than
/// 100 receive traffic.
const ROUTINE_SPACING: Duration = Duration::from_millis(1);
/// Maximum probes per batch, and minimum time between batches. They limit the rate of retries when
/// many peers fail at once.
const BATCH_MAX: usize = 32;
const BATCH_SPACING: Duration = Duration::from_millis(10);
/// The round-trip time to assume until it is measured. It gives a peer 0.6 s to reply, so that the
/// verdict comes before the first retransmission of a SYN.
const ASSUMED_ROUND_TRIP: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Status {
    /// The peer is new, or has missed a probe of the caller, so it is probed at once.
    #[default]
    Suspect,
    /// The peer has replied since the last probe.
    Replied,
    /// `probes` were sent without a reply, the first of them at `since`.
    Waiting { since: Duration, probes: u32 },
    /// The peer has not replied to [`LOST_PROBES`] probes, the first of them sent at `since`.
    Unreachable { since: Duration },
}

#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    status: Status,
    /// The smoothed round-trip time; `None` until the first reply.
    round_trip: Option<Duration>,
    last_probe: Duration,
    /// The time until which the peer gets routine probes.
    busy_until: Duration,
}

impl Peer {
    /// Returns the time of the next probe or verdict. `interval` is that of routine probes.
    fn due(&self, interval: Duration) -> Option<Duration> {
        let wait = match (self.status, self.round_trip) {
            (Status::Suspect, _) => Duration::ZERO,
            (Status::Waiting { .. }, None) => FIRST_CONTACT_RETRY,
            (Status::Waiting { probes, .. }, Some(round_trip)) if probes < LOST_PROBES => {
                round_trip.clamp(PROBE_RETRY, BUSY_PROBE_INTERVAL)
            }
            // Give the last probe time to return.
            (Status::Waiting { .. }, Some(round_trip)) => PROBE_RETRY + 2 * round_trip,
            _ if self.last_probe + interval < self.busy_until => interval,
            _ => return None,
        };
        Some(self.last_probe + wait)
    }

    /// Takes the step that is due. Returns true if it is a probe, and false if it is the verdict.
    fn advance(&mut self, now: Duration) -> bool {
        self.status = match self.status {
            Status::Suspect | Status::Replied => Status::Waiting {
                since: now,
                probes: 1,
            },
            Status::Waiting { since, probes } if probes < LOST_PROBES => Status::Waiting {
                since,
                probes: probes + 1,
            },
            Status::Waiting { since, .. } => {
                self.status = Status::Unreachable { since };
                return false;
            }
            unreachable @ Status::Unreachable { .. } => unreachable,
        };
        self.last_probe = now;
        true
    }

    fn is_unreachable(&self) -> bool {
        matches!(self.status, Status::Unreachable { .. })
    }
}

/// The reachability of a set of peers. All times are measured from one arbitrary instant.
///
/// A peer without traffic gets no routine probes. The caller probes such peers every few seconds,
/// and reports the results with [`Self::record_reply`] and [`Self::suspect`].
#[derive(Clone, Debug)]
pub struct FailureDetector<K> {
    peers: BTreeMap<K, Peer>,
    next_batch: Duration,
}

impl<K> Default for FailureDetector<K> {
    fn default() -> Self {
        Self {
            peers: BTreeMap::new(),
            next_batch: Duration::ZERO,
        }
    }
}

impl<K: Clone + Ord> FailureDetector<K> {
    /// Sets the peers that are expected to reply. Returns true if they have changed.
    pub fn set_peers(&mut self, peers: BTreeSet<K>) -> bool {
        if self.peers.keys().eq(&peers) {
            return false;
        }
        self.peers.retain(|key, _| peers.contains(key));
        for key in peers {
            self.peers.entry(key).or_default();
        }
        true
    }

    /// Records that the current peers already know this node, as they do after a restart of this
    /// process. They get no extra time for their first reply.
    pub fn assume_contact(&mut self) {
        for peer in self.peers.values_mut() {
            peer.round_trip.get_or_insert(ASSUMED_ROUND_TRIP);
        }
    }

    /// Records that traffic may be flowing to a peer, which starts or prolongs its routine probes.
    pub fn record_traffic(&mut self, key: &K, now: Duration) {
        if let Some(peer) = self.peers.get_mut(key) {
            peer.busy_until = now + TRAFFIC_LINGER;
        }
    }

    /// Records that the path to a peer goes through another relay. The path is probed at once, and
    /// counts as slow until the next reply.
    pub fn record_detour(&mut self, key: &K, now: Duration) {
        self.record_traffic(key, now);
        if let Some(peer) = self.peers.get_mut(key) {
            peer.round_trip = Some(PROBE_TIMEOUT);
        }
    }

    /// Returns how long the caller's own probes should wait for the slowest reachable peer.
    #[must_use]
    pub fn probe_timeout(&self) -> Duration {
        let reachable = self.peers.values().filter(|peer| !peer.is_unreachable());
        let slowest = reachable.filter_map(|peer| peer.round_trip).max();
        PROBE_TIMEOUT.max(slowest.unwrap_or_default() * 2)
    }

    /// Records a reply. One that was received before the unanswered probes were sent proves nothing
    /// about them, and only contributes its round-trip time.
    pub fn record_reply(&mut self, key: &K, received: Duration, round_trip: Duration) {
        let Some(peer) = self.peers.get_mut(key) else {
            return;
        };
        let sample = round_trip.min(PROBE_TIMEOUT);
        // Rise slowly and fall at once: a long sample may only mean that the caller read it late,
        // and must not slow down the next failover.
        let smoothed = peer.round_trip.map_or(sample, |old| (7 * old + sample) / 8);
        peer.round_trip = Some(smoothed.min(sample));
        match peer.status {
            Status::Waiting { since, .. } | Status::Unreachable { since } if received < since => {}
            _ => peer.status = Status::Replied,
        }
    }

    /// Records that a peer has missed one of the caller's own probes.
    pub fn suspect(&mut self, key: &K) {
        if let Some(peer) = self.peers.get_mut(key)
            && peer.status == Status::Replied
        {
            peer.status = Status::Suspect;
        }
    }

    /// Updates the verdicts, and returns the peers to probe now. The caller must first record all
    /// replies that arrived before `now`.
    pub fn poll(&mut self, now: Duration) -> Vec<K> {
        if now < self.next_batch {
            return Vec::new();
        }
        let interval = self.interval(now);
        let mut due: Vec<_> = self
            .peers
            .iter_mut()
            .filter_map(|(key, peer)| {
                Some((peer.due(interval).filter(|at| *at <= now)?, key, peer))
            })
            .collect();
        due.sort_by_key(|(at, ..)| *at);
        let batch: Vec<K> = due
            .into_iter()
            .filter_map(|(_, key, peer)| peer.advance(now).then(|| key.clone()))
            .take(BATCH_MAX)
            .collect();
        if !batch.is_empty() {
            self.next_batch = now + BATCH_SPACING;
        }
        batch
    }

    /// Returns when to call [`Self::poll`] next; `None` if nothing is scheduled.
    #[must_use]
    pub fn next_poll(&self, now: Duration) -> Option<Duration> {
        let interval = self.interval(now);
        let due = self.peers.values().filter_map(|peer| peer.due(interval));
        Some(due.min()?.max(self.next_batch))
    }

    /// Whether a peer is unreachable. Returns false for an unknown peer.
    #[must_use]
    pub fn is_unreachable(&self, key: &K) -> bool {
        self.peers.get(key).is_some_and(Peer::is_unreachable)
    }

    /// Returns the unreachable peers, in ascending order.
    pub fn unreachable(&self) -> impl Iterator<Item = &K> {
        let peers = self.peers.iter();
        peers.filter_map(|(key, peer)| peer.is_unreachable().then_some(key))
    }

    /// Returns the interval between the routine probes of one peer.
    fn interval(&self, now: Duration) -> Duration {
        let busy = self.peers.values().filter(|peer| now < peer.busy_until);
        BUSY_PROBE_INTERVAL.max(ROUTINE_SPACING * busy.count() as u32)
    }
}

#[cfg(test)]
mod tests;
