//! Lets the majority elect a new leader when the current one reaches only a minority. Pure.
//!
//! openraft's leader keeps sending heartbeats after it has lost its quorum, and a follower that
//! receives them refuses to vote. If the remaining members need that vote, nothing is committed
//! until the partition ends. Such a leader therefore pauses replication at intervals, each time
//! for long enough that its followers can elect another member.
//!
//! openraft's `quorum_loss_probe_interval` is fixed at start, so it cannot follow the leases.

use std::time::Duration;

use tokio::time::Instant;

/// The smallest group in which a leader and one follower are not a quorum.
const VOTERS_MIN: usize = 4;

/// Decides when a leader without a quorum pauses replication.
#[derive(Debug, Default)]
pub(super) struct MinorityLeader {
    /// The term in which this member leads without a quorum, since when, and the length of each
    /// pause and of the time between two pauses.
    since: Option<(u64, Instant, Duration)>,
}

impl MinorityLeader {
    /// Returns whether replication must be paused at `now`. `term` is the current term if this
    /// member leads without a quorum, and `None` otherwise.
    pub fn is_paused(
        &mut self,
        term: Option<u64>,
        voters: usize,
        lease: Duration,
        now: Instant,
    ) -> bool {
        let Some(term) = term.filter(|_| voters >= VOTERS_MIN) else {
            self.since = None;
            return false;
        };
        self.since.take_if(|(known, ..)| *known != term);
        // A phase is at least twice as long as a follower waits before it becomes a candidate.
        let (_, since, phase) = *self.since.get_or_insert((term, now, lease * 4));
        // The first phase is no pause, because a new leader has no acknowledgements yet.
        let phases = (now - since).as_nanos() / phase.as_nanos().max(1);
        phases % 2 == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_alternate_and_start_anew_in_each_term() {
        let mut leader = MinorityLeader::default();
        let (start, phase) = (Instant::now(), Duration::from_millis(800));
        let mut at = |phases, term, voters| {
            leader.is_paused(term, voters, phase / 4, start + phase * phases)
        };
        assert_eq!(
            [0, 1, 2, 3].map(|n| at(n, Some(1), 5)),
            [false, true, false, true]
        );
        assert_eq!([5, 6].map(|n| at(n, Some(2), 5)), [false, true]);
        assert!(!at(6, None, 5), "the quorum is back");
        assert_eq!([8, 9].map(|n| at(n, Some(2), 3)), [false, false]);
    }
}
