//! A pure state machine for the path MTU to one other node, and for reporting the path as broken.
//!
//! A healthy path gets one full-size probe every third round. If that probe is lost, the next
//! rounds try many sizes at once and converge on the largest that passes. A path with a reduced MTU
//! also gets a probe one byte larger than that MTU, to detect when the MTU has increased.

use std::time::Duration;

use crate::host::ping::SMALL;

/// Rounds between two probes of a healthy path.
const PROBE_EVERY_ROUNDS: u32 = 3;
/// Consecutive rounds without a reply after which the path to an unreachable node is reported as
/// broken. Load balancers skip the node sooner, but a brief outage should raise no alert.
const BROKEN_AFTER_ROUNDS: u32 = 4;
/// Packet sizes tried per round of the MTU search. [`ROUNDS`] rounds find any MTU up to 4096.
const SIZES: u32 = 16;
const ROUNDS: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Search {
    /// The largest packet size that got a reply.
    best: u32,
    /// The size of the remaining search range: the MTU is between `best` and `best + span`.
    span: u32,
    rounds: u32,
}

/// The probe state of one path. Sizes are container packet sizes in bytes. In the methods, `full`
/// is the largest size that this node's own interface can carry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Path {
    /// The path MTU; `None` until it is measured.
    pub mtu: Option<u32>,
    /// The round-trip time of the last successful probe.
    pub round_trip: Duration,
    /// The failure detector's verdict after the last probe.
    pub is_unreachable: bool,
    failed_rounds: u32,
    idle_rounds: u32,
    search: Option<Search>,
}

impl Path {
    /// Whether the node is unreachable and the last [`BROKEN_AFTER_ROUNDS`] rounds got no reply.
    pub fn is_broken(&self) -> bool {
        self.is_unreachable && self.failed_rounds >= BROKEN_AFTER_ROUNDS
    }

    /// Whether reachability or MTU is still unknown, so that more probe rounds are needed.
    pub fn is_undecided(&self) -> bool {
        !self.is_broken() && (self.search.is_some() || self.mtu.is_none())
    }

    /// Schedules a probe of this path for the next round.
    pub fn probe_now(&mut self) {
        self.idle_rounds = 0;
    }

    /// Returns the probe sizes for this round.
    pub fn probes(&self, full: u32) -> Vec<u32> {
        let known = self.mtu.unwrap_or(full).min(full);
        match self.search {
            Some(_) if self.is_broken() => vec![SMALL, known],
            Some(Search { best, span, .. }) => {
                let steps = (0..=SIZES).map(|step| (best + step * span.div_ceil(SIZES)).min(full));
                // Probe the known MTU three times, so packet loss is not taken for a lower MTU.
                // One goes first, because a full queue drops the end of a burst.
                std::iter::once(known)
                    .chain(steps)
                    .chain([known; 2])
                    .collect()
            }
            None if self.idle_rounds > 0 => Vec::new(),
            None if known < full => vec![known, known + 1],
            None => vec![full],
        }
    }

    /// Records the size of each probe of a round, and whether it got a reply. A round that has lost
    /// a probe of a size that passes shows congestion, and does not count towards a lower MTU.
    pub fn note_replies(&mut self, full: u32, replies: &[(u32, bool)]) {
        let passed = replies.iter().filter(|(_, passed)| *passed);
        let largest = passed.map(|(size, _)| *size).max();
        let is_lossy = replies
            .iter()
            .any(|(size, passed)| !passed && Some(*size) <= largest);
        if is_lossy && largest < Some(self.mtu.unwrap_or(full).min(full)) {
            self.failed_rounds = 0;
        } else {
            self.note(full, largest);
        }
    }

    /// Records the result of a round: the largest size that got a reply.
    fn note(&mut self, full: u32, largest: Option<u32>) {
        if self.search.is_none() && self.idle_rounds > 0 {
            self.idle_rounds -= 1;
            return;
        }
        let new_search = |best| Search {
            best,
            span: full.saturating_sub(best),
            rounds: 0,
        };
        let was_broken = self.is_broken();
        let Some(largest) = largest else {
            self.failed_rounds = self.failed_rounds.saturating_add(1);
            self.search = Some(new_search(SMALL));
            return;
        };
        self.failed_rounds = 0;
        let next = match self.search {
            Some(Search { best, span, rounds }) if !was_broken => Search {
                best: best.max(largest),
                span: span.div_ceil(SIZES),
                rounds: rounds + 1,
            },
            _ => new_search(largest),
        };
        let is_as_before = self.search.is_none() && self.mtu == Some(largest);
        self.search = Some(next);
        if largest >= full || is_as_before || next.rounds >= ROUNDS {
            (self.mtu, self.search, self.idle_rounds) =
                (Some(next.best), None, PROBE_EVERY_ROUNDS - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rounds(path: &mut Path, count: u32, passes: u32) -> usize {
        let round = |_| {
            let sent = path.probes(1450);
            path.note(
                1450,
                sent.iter().copied().filter(|size| *size <= passes).max(),
            );
            path.is_unreachable = passes == 0;
            sent.len()
        };
        (0..count).map(round).sum()
    }

    proptest! {
        #[test]
        fn any_path_change_is_detected_within_six_rounds(
            limits in proptest::collection::vec(prop_oneof![Just(0), Just(1450), SMALL..1450], 1..8)
        ) {
            let mut path = Path::default();
            for limit in limits {
                rounds(&mut path, 6, limit);
                prop_assert_eq!(path.is_broken(), limit == 0);
                prop_assert!(limit == 0 || path.mtu == Some(limit), "{:?}", path);
            }
        }
    }

    #[test]
    fn a_congested_link_does_not_lower_the_mtu() {
        // Only these probes of each burst get a reply.
        for passing in [0..4, 2..6] {
            let mut path = Path::default();
            rounds(&mut path, 3, 1450);
            path.note(1450, None);
            for _ in 0..20 {
                let sent = path.probes(1450).into_iter().enumerate();
                let replies: Vec<_> = sent
                    .map(|(at, size)| (size, passing.contains(&at)))
                    .collect();
                path.note_replies(1450, &replies);
                assert_eq!(path.mtu, Some(1450));
            }
        }
    }

    #[test]
    fn a_path_is_not_broken_while_its_node_counts_as_reachable() {
        let mut path = Path::default();
        (0..10).for_each(|_| path.note(1450, None));
        assert!(!path.is_broken());
    }

    #[test]
    fn a_healthy_path_needs_few_probes_and_tolerates_a_lost_one() {
        let mut path = Path::default();
        assert_eq!(rounds(&mut path, 30, 1450), 10);
        rounds(&mut path, 3, 0);
        assert_eq!((path.is_broken(), path.mtu), (false, Some(1450)));
    }
}
