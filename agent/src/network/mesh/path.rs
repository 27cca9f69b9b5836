//! What probes say about the way to one other node: whether it answers, and how large a packet may be. Pure.
//!
//! A path that is well gets one probe of full size in every third round. When that is lost, the next rounds try many sizes at
//! once and close in on the largest that passes. A limited path is also tried with one byte more, so that its end is noticed.

use std::time::Duration;

use crate::network::host::ping::SMALL;

/// Rounds from one probe of a path that is well to the next.
const REST: u32 = 3;
/// Rounds without any answer after which it is broken.
const SILENT: u32 = 4;
/// Sizes in one round of a search, and its rounds: together they find any size up to 4096 to the byte.
const SIZES: u32 = 16;
const ROUNDS: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Search {
    /// The largest size that has passed,
    best: u32,
    /// and how far above it the limit may be.
    span: u32,
    rounds: u32,
}

/// One path. Sizes are bytes of a container's packet; `full` is the largest that this node's own link takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Path {
    /// The largest that passes; `None` until that is known.
    pub mtu: Option<u32>,
    /// Of the last probe that was answered.
    pub round_trip: Duration,
    silent: u32,
    rest: u32,
    search: Option<Search>,
}

impl Path {
    /// Nothing has been answered for some rounds.
    pub fn is_broken(&self) -> bool {
        self.silent >= SILENT
    }

    /// More rounds are needed to say how it is.
    pub fn is_in_doubt(&self) -> bool {
        !self.is_broken() && (self.search.is_some() || self.mtu.is_none())
    }

    /// Somebody wants to know now.
    pub fn hurry(&mut self) {
        self.rest = 0;
    }

    /// The sizes to send in this round.
    pub fn probes(&self, full: u32) -> Vec<u32> {
        let known = self.mtu.unwrap_or(full).min(full);
        match self.search {
            Some(_) if self.is_broken() => vec![SMALL, known],
            Some(Search { best, span, .. }) => {
                let steps = (0..=SIZES).map(|step| (best + step * span.div_ceil(SIZES)).min(full));
                // Several times: a path that loses some packets is no narrow one.
                steps.chain([known; 3]).collect()
            }
            None if self.rest > 0 => Vec::new(),
            None if known < full => vec![known, known + 1],
            None => vec![full],
        }
    }

    /// Ends a round in which this was the largest size that was answered.
    pub fn note(&mut self, full: u32, largest: Option<u32>) {
        if self.search.is_none() && self.rest > 0 {
            self.rest -= 1;
            return;
        }
        let anew = |best| Search {
            best,
            span: full.saturating_sub(best),
            rounds: 0,
        };
        let was_broken = self.is_broken();
        let Some(largest) = largest else {
            self.silent = self.silent.saturating_add(1);
            self.search = Some(anew(SMALL));
            return;
        };
        self.silent = 0;
        let next = match self.search {
            Some(Search { best, span, rounds }) if !was_broken => Search {
                best: best.max(largest),
                span: span.div_ceil(SIZES),
                rounds: rounds + 1,
            },
            _ => anew(largest),
        };
        let is_as_before = self.search.is_none() && self.mtu == Some(largest);
        self.search = Some(next);
        if largest >= full || is_as_before || next.rounds >= ROUNDS {
            (self.mtu, self.search, self.rest) = (Some(next.best), None, REST - 1);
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
            sent.len()
        };
        (0..count).map(round).sum()
    }

    proptest! {
        #[test]
        fn whatever_the_path_becomes_is_known_after_six_rounds(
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
    fn a_path_that_is_well_costs_little_and_a_lost_probe_changes_nothing() {
        let mut path = Path::default();
        assert_eq!(rounds(&mut path, 30, 1450), 10);
        rounds(&mut path, 3, 0);
        assert_eq!((path.is_broken(), path.mtu), (false, Some(1450)));
    }
}
