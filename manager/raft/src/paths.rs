//! Measures the paths to the other members, and derives leases from them. Pure.
//!
//! The leader times its heartbeats, and tells each follower its round trip and its lease: how long
//! a silence does not yet mean that the leader has failed. Leases decide only when elections start.
//! No read or write relies on them for its correctness.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use swarm_proto::round_trip::{RoundTrip, retransmission_delay};
use tokio::time::Instant;

use crate::timing::{LEASE_MAX, RaftTiming};

/// Time without a sample after which a path is forgotten.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(10);
/// Round trip from which saving one is worth additional messages.
const DISTANT: Duration = Duration::from_millis(5);
/// Consecutive losses of one TCP segment that a lease outlasts.
const LOSSES: u32 = 2;
/// Longest lease, in round trips, of a path without stalls. It keeps failover on a LAN fast.
const ROUND_TRIPS_MAX: u32 = 20;
/// Delays beyond the usual round trip that count as a stall. A longer one is an outage.
const STALL: std::ops::Range<Duration> = Duration::from_millis(60)..Duration::from_secs(1);
/// Number of stalls within [`STALL_MEMORY`] that lengthen the lease.
const STALLS: usize = 3;
const STALL_MEMORY: Duration = Duration::from_secs(30);
/// Delays of the leader's message, beyond the heartbeat interval, that suggest a filling queue.
const LATE: std::ops::Range<Duration> = Duration::from_millis(20)..Duration::from_millis(300);
/// What a follower adds to the lease of a late message.
const LATE_EXTENSION: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
struct Path {
    round_trip: RoundTrip,
    sampled_at: Option<Instant>,
    /// The end and the length of the latest stalled requests.
    stalls: VecDeque<(Instant, Duration)>,
    lease: Duration,
}

impl Path {
    fn is_current(&self, now: Instant) -> bool {
        self.sampled_at.is_some_and(|at| now < at + FORGOTTEN_AFTER)
    }

    fn record(&mut self, sample: Duration, now: Instant) {
        self.sampled_at = Some(now);
        self.round_trip.record(sample);
        let typical = self.round_trip.typical();
        if STALL.contains(&sample.saturating_sub(typical)) {
            if self.stalls.len() == STALLS {
                self.stalls.pop_front();
            }
            self.stalls.push_back((now, sample));
        }
        self.stalls.retain(|&(at, _)| now < at + STALL_MEMORY);
        let with_losses = typical + retransmission_delay(typical, LOSSES);
        let lasting = match self.stalls.iter().map(|&(_, length)| length).min() {
            Some(stall) if self.stalls.len() == STALLS => with_losses.max(stall * 2),
            _ => with_losses.min(typical * ROUND_TRIPS_MAX),
        };
        // A queue fills faster than the median moves, so the latest sample counts until the next.
        let sudden = sample * 2 + retransmission_delay(Duration::ZERO, LOSSES);
        self.lease = lasting.max(sudden.min(sample * ROUND_TRIPS_MAX));
    }
}

/// One member's paths to the others, by Raft ID.
#[derive(Debug)]
pub(crate) struct Paths {
    lease_min: Duration,
    /// The lease in the leader's latest message.
    granted: Duration,
    granted_at: Option<Instant>,
    heartbeat: Duration,
    paths: BTreeMap<u64, Path>,
}

impl Paths {
    pub(crate) fn new(timing: RaftTiming) -> Self {
        Self {
            lease_min: timing.election_max,
            granted: Duration::ZERO,
            granted_at: None,
            heartbeat: timing.heartbeat,
            paths: BTreeMap::new(),
        }
    }

    /// Records the response to a request that the peer took `handling` to process.
    pub(crate) fn record(&mut self, peer: u64, sent: Instant, handling: Duration, now: Instant) {
        let path = self.entry(peer, now);
        // Overlapping requests have waited for the same stall, which must count once.
        if path.sampled_at.is_none_or(|at| at <= sent) {
            path.record((now - sent).saturating_sub(handling), now);
        }
    }

    /// Adopts the leader's measurements. They are zero if it has none.
    pub(crate) fn adopt(
        &mut self,
        leader: u64,
        round_trip: Duration,
        lease: Duration,
        now: Instant,
    ) {
        self.granted = self.bounded(lease);
        // A queue that is filling may drop the next message, which would bring the longer lease.
        if let Some(previous) = self.granted_at.replace(now)
            && LATE.contains(&(now - previous).saturating_sub(self.heartbeat))
        {
            self.granted += LATE_EXTENSION;
        }
        if !round_trip.is_zero() {
            let path = self.entry(leader, now);
            path.round_trip.record(round_trip);
            path.sampled_at = Some(now);
            path.lease = lease;
        }
    }

    /// Forgets all stalls, so that those of one failover do not delay the next.
    pub(crate) fn forget_stalls(&mut self) {
        for path in self.paths.values_mut() {
            path.stalls.clear();
        }
    }

    /// Returns the median round trip to a peer that has responded recently.
    pub(crate) fn round_trip(&self, peer: u64, now: Instant) -> Option<Duration> {
        Some(self.get(peer, now)?.round_trip.typical())
    }

    /// Returns the round trip to the farthest peer, without queues and stalls.
    pub(crate) fn farthest(&self, now: Instant) -> Duration {
        let distances = self.current(now).map(|path| path.round_trip.shortest());
        distances.max().unwrap_or_default()
    }

    /// Returns whether any peer is farther away than on a LAN.
    pub(crate) fn has_distant_peer(&self, now: Instant) -> bool {
        self.farthest(now) >= DISTANT
    }

    /// Returns whether the peer is farther away than on a LAN.
    pub(crate) fn is_distant(&self, peer: u64, now: Instant) -> bool {
        self.get(peer, now)
            .is_some_and(|path| path.round_trip.shortest() >= DISTANT)
    }

    /// Returns the lease that this member, as leader, asks of a follower.
    pub(crate) fn lease_of(&self, peer: u64, now: Instant) -> Duration {
        self.bounded(
            self.get(peer, now)
                .map_or(Duration::ZERO, |path| path.lease),
        )
    }

    /// Returns the lease that this member, as follower, grants its leader.
    pub(crate) fn granted_lease(&self) -> Duration {
        self.bounded(self.granted)
    }

    /// Returns the lease of the slowest path.
    pub(crate) fn longest_lease(&self, now: Instant) -> Duration {
        let leases = self.current(now).map(|path| path.lease);
        self.bounded(leases.max().unwrap_or_default())
    }

    /// Lengthens a timeout that suits a LAN by what a request and its response may need in addition.
    pub(crate) fn stretch(&self, timeout: Duration, now: Instant) -> Duration {
        timeout + (self.longest_lease(now) - self.lease_min) * 2
    }

    fn bounded(&self, lease: Duration) -> Duration {
        lease.min(LEASE_MAX).max(self.lease_min)
    }

    fn entry(&mut self, peer: u64, now: Instant) -> &mut Path {
        self.paths.retain(|_, path| path.is_current(now));
        self.paths.entry(peer).or_default()
    }

    fn get(&self, peer: u64, now: Instant) -> Option<&Path> {
        self.paths.get(&peer).filter(|path| path.is_current(now))
    }

    fn current(&self, now: Instant) -> impl Iterator<Item = &Path> {
        self.paths.values().filter(move |path| path.is_current(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    struct Leader(Paths, Instant);

    impl Leader {
        fn on_a_lan() -> Self {
            let mut leader = Self(Paths::new(RaftTiming::default()), Instant::now());
            assert_eq!(leader.lease_after(&[1; 16]), 200);
            leader
        }

        /// Returns the lease of member 2 after heartbeats with these round trips, all in ms.
        fn lease_after(&mut self, round_trips: &[u32]) -> u128 {
            for &millis in round_trips {
                let sent = self.1 + MS * 80;
                self.1 = sent + MS * millis;
                self.0.record(2, sent, Duration::ZERO, self.1);
            }
            self.0.lease_of(2, self.1).as_millis()
        }
    }

    #[test]
    fn the_lease_grows_with_the_first_slow_heartbeat_and_shrinks_again() {
        let mut leader = Leader::on_a_lan();
        assert_eq!(leader.lease_after(&[300]), 1200);
        assert_eq!(leader.lease_after(&[300; 16]), 1800);
        assert_eq!(leader.0.lease_of(3, leader.1), MS * 200, "another path");
        assert_eq!(leader.lease_after(&[150; 16]), 1200);
        assert_eq!(leader.lease_after(&[1; 400]), 200);
    }

    #[test]
    fn repeated_stalls_lengthen_the_lease_but_pauses_do_not() {
        let mut leader = Leader::on_a_lan();
        assert_eq!(leader.lease_after(&[1500, 1, 1500, 1, 1500, 1]), 200);
        assert_eq!(leader.lease_after(&[200, 1, 200, 1]), 200);
        assert_eq!(leader.lease_after(&[200, 1]), 604);
        leader.0.forget_stalls();
        assert_eq!(leader.lease_after(&[1]), 200);
    }

    #[test]
    fn a_follower_extends_the_lease_of_a_late_message_only() {
        let Leader(mut paths, mut now) = Leader::on_a_lan();
        let leases = [80_u32, 85, 140, 80, 2000].map(|gap| {
            now += MS * gap;
            // The leader has no measurements yet.
            paths.adopt(2, Duration::ZERO, Duration::ZERO, now);
            paths.granted_lease().as_millis()
        });
        assert_eq!(leases, [200, 200, 300, 200, 200]);
    }

    #[test]
    fn a_slow_disk_is_no_distance() {
        let Leader(mut paths, now) = Leader::on_a_lan();
        paths.record(3, now, MS * 500, now + MS * 501);
        assert_eq!(paths.round_trip(3, now + MS * 501), Some(MS));
    }

    #[test]
    fn a_leaders_lease_is_bounded_and_a_dead_peer_is_forgotten() {
        let Leader(mut paths, now) = Leader::on_a_lan();
        paths.adopt(3, Duration::MAX, Duration::MAX, now);
        assert_eq!(paths.granted_lease(), LEASE_MAX);
        assert_eq!(paths.stretch(MS, now + FORGOTTEN_AFTER), MS);
        paths.adopt(2, Duration::ZERO, Duration::ZERO, now);
        assert_eq!(
            paths.granted_lease(),
            MS * 200,
            "the leader has no measurements"
        );
    }
}
