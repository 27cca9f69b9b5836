//! The snapshot policy: when a snapshot is due, and how much of the log is retained.
//!
//! Entries vary in cost: one entry can carry ten thousand tasks. The policy therefore also counts
//! log bytes, which must be stored and replicated, and object changes, which a restarted manager
//! must replay. This module does no I/O.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Number of checkpoints (indexes with their cumulative byte counts) kept for the retained log. The
/// log is purged only up to a checkpoint, so more checkpoints enforce the byte limit more exactly.
const STEPS: u64 = 64;

/// The last applied index, and the bytes and object changes applied since this manager started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AppliedTotals {
    pub(crate) index: u64,
    pub(crate) bytes: u64,
    pub(crate) changes: u64,
}

/// Limits on what may be applied since the last snapshot. Reaching any one makes a snapshot due.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SnapshotThresholds {
    pub(crate) entries: u64,
    pub(crate) bytes: u64,
    pub(crate) changes: u64,
}

impl SnapshotThresholds {
    /// Raises the byte threshold to at least the last snapshot's size, and the change threshold to
    /// at least the number of objects. A larger state costs more to snapshot, so it is snapshotted
    /// less often, which keeps the total cost proportional to the write load.
    pub(crate) fn scaled_to_state(self, snapshot_bytes: u64, objects: u64) -> Self {
        Self {
            bytes: self.bytes.max(snapshot_bytes),
            changes: self.changes.max(objects),
            ..self
        }
    }

    /// Raises the thresholds by `rank` sixteenths, so that managers take snapshots at different
    /// times. `rank` is the number of voters with a lower Raft ID. All managers apply the same
    /// entries, and simultaneous snapshots would delay every quorum operation.
    pub(crate) fn staggered(self, rank: u64) -> Self {
        let later = |limit: u64| limit.saturating_add(limit.saturating_mul(rank) / 16);
        Self {
            entries: later(self.entries),
            bytes: later(self.bytes),
            changes: later(self.changes),
        }
    }

    /// Returns whether a snapshot is due. `before` holds the totals at the last snapshot.
    pub(crate) fn is_due(self, before: AppliedTotals, now: AppliedTotals) -> bool {
        now.index >= before.index.saturating_add(self.entries)
            || now.bytes >= before.bytes.saturating_add(self.bytes)
            || now.changes >= before.changes.saturating_add(self.changes)
    }
}

/// Detects idle periods, in which a snapshot delays no requests.
#[derive(Debug)]
pub(crate) struct IdleTimer {
    /// The time of the last sample, and the total number of changes at that time.
    last_sample: Option<(Instant, u64)>,
    /// Number of consecutive idle samples.
    idle_samples: u64,
}

impl IdleTimer {
    /// Interval between samples.
    const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);
    /// A sample interval counts as idle if it contains at most `1 / IDLE_FRACTION` of all changes
    /// made since the last snapshot.
    const IDLE_FRACTION: u64 = 1024;
    /// Number of idle samples by which successive managers stagger their snapshots. One would not
    /// be enough, because managers do not sample at the same moments.
    const SAMPLES_PER_TURN: u64 = 2;

    pub(crate) fn new() -> Self {
        Self {
            last_sample: None,
            idle_samples: 0,
        }
    }

    /// Returns whether the cluster has been idle long enough for this manager to take a snapshot.
    /// `rank` is the number of managers that go first; `before` is the totals at the last snapshot.
    pub(crate) fn is_idle(
        &mut self,
        at: Instant,
        before: AppliedTotals,
        now: AppliedTotals,
        rank: u64,
    ) -> bool {
        let Some((since, changes)) = self.last_sample else {
            self.last_sample = Some((at, now.changes));
            return false;
        };
        if at.saturating_duration_since(since) < Self::SAMPLE_INTERVAL {
            return false;
        }
        self.last_sample = Some((at, now.changes));
        let saved = now.changes.saturating_sub(before.changes);
        if now.changes - changes <= saved / Self::IDLE_FRACTION {
            self.idle_samples += 1
        } else {
            self.idle_samples = 0;
        }
        self.idle_samples > rank.saturating_mul(Self::SAMPLES_PER_TURN)
    }
}

/// Counts the bytes and object changes of applied entries.
#[derive(Debug)]
pub(crate) struct LogMeter {
    totals: AppliedTotals,
    /// Size of the last snapshot in bytes.
    snapshot_bytes: u64,
    /// Number of log bytes to keep although a snapshot covers them.
    keep: u64,
    /// Earlier values of the totals, oldest first, used to find how far the log can be purged. All
    /// except the oldest are less than `keep` bytes from the end of the log.
    checkpoints: VecDeque<AppliedTotals>,
}

impl LogMeter {
    pub(crate) fn new(keep: u64) -> Self {
        Self {
            totals: AppliedTotals::default(),
            snapshot_bytes: 0,
            keep,
            checkpoints: VecDeque::new(),
        }
    }

    pub(crate) fn applied(&mut self, index: u64, bytes: u64, changes: u64) {
        self.totals = AppliedTotals {
            index,
            bytes: self.totals.bytes + bytes,
            changes: self.totals.changes + changes,
        };
        let step = self.keep / STEPS;
        let last = self
            .checkpoints
            .back()
            .map_or(0, |checkpoint| checkpoint.bytes);
        if self.checkpoints.is_empty() || self.totals.bytes - last >= step {
            self.checkpoints.push_back(self.totals);
        }
        while self
            .checkpoints
            .get(1)
            .is_some_and(|checkpoint| self.is_enough(checkpoint))
        {
            self.checkpoints.pop_front();
        }
    }

    /// Records the size of the latest snapshot.
    pub(crate) fn snapshot(&mut self, bytes: u64) {
        self.snapshot_bytes = bytes;
    }

    pub(crate) fn totals(&self) -> AppliedTotals {
        self.totals
    }

    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes
    }

    fn is_enough(&self, checkpoint: &AppliedTotals) -> bool {
        self.totals.bytes - checkpoint.bytes >= self.keep
    }

    /// Returns the last entry that can be purged while retaining at least `keep` bytes.
    pub(crate) fn purgeable(&self) -> Option<u64> {
        let first = self
            .checkpoints
            .front()
            .filter(|checkpoint| self.is_enough(checkpoint))?;
        Some(first.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUE: SnapshotThresholds = SnapshotThresholds {
        entries: 100,
        bytes: 1000,
        changes: 50,
    };

    #[test]
    fn a_snapshot_is_due_after_many_entries_or_bytes_or_changes() {
        let before = AppliedTotals {
            index: 7,
            bytes: 300,
            changes: 5,
        };
        let after = |index, bytes, changes| AppliedTotals {
            index: before.index + index,
            bytes: before.bytes + bytes,
            changes: before.changes + changes,
        };
        assert!(!DUE.is_due(before, after(99, 999, 49)));
        assert!(DUE.is_due(before, after(100, 0, 0)));
        assert!(DUE.is_due(before, after(1, 1000, 0)));
        assert!(DUE.is_due(before, after(1, 0, 50)));
        // A large state is not snapshotted after every few changes.
        let large = DUE.scaled_to_state(5000, 700);
        assert!(!large.is_due(before, after(99, 4999, 699)));
        assert!(large.is_due(before, after(1, 5000, 0)));
        assert!(large.is_due(before, after(1, 0, 700)));
        assert!(large.is_due(before, after(100, 0, 0)));
    }

    #[test]
    fn the_idle_timer_fires_after_an_interval_with_few_changes() {
        let mut idle_timer = IdleTimer::new();
        let begin = Instant::now();
        let mut sample = |seconds, changes| {
            let now = AppliedTotals {
                changes,
                ..AppliedTotals::default()
            };
            idle_timer.is_idle(
                begin + Duration::from_secs(seconds),
                AppliedTotals::default(),
                now,
                0,
            )
        };
        assert!(!sample(0, 100_000));
        assert!(!sample(2, 100_000), "too short");
        assert!(sample(3, 100_050));
        assert!(!sample(4, 100_050), "too soon after the last sample");
        assert!(!sample(6, 102_000), "too busy");
        assert!(sample(9, 102_000));
    }

    #[test]
    fn snapshots_of_managers_are_staggered() {
        let begin = Instant::now();
        let mut timers = [(); 3].map(|()| IdleTimer::new());
        let mut first = |rank: usize| {
            let mut sample = |seconds| {
                let at = begin + Duration::from_secs(seconds);
                timers[rank].is_idle(
                    at,
                    AppliedTotals::default(),
                    AppliedTotals::default(),
                    rank as u64,
                )
            };
            (0..60).find(|seconds| sample(*seconds)).unwrap()
        };
        assert_eq!([first(0), first(1), first(2)], [3, 9, 15]);
        // A busy sample restarts the wait of a manager with a later turn.
        let busy = AppliedTotals {
            changes: 5000,
            ..AppliedTotals::default()
        };
        let mut idle_timer = IdleTimer::new();
        for (seconds, now) in [
            (0, AppliedTotals::default()),
            (3, AppliedTotals::default()),
            (6, busy),
        ] {
            assert!(!idle_timer.is_idle(begin + Duration::from_secs(seconds), busy, now, 1));
        }
        let samples: Vec<bool> = [9, 12, 15]
            .map(|seconds| idle_timer.is_idle(begin + Duration::from_secs(seconds), busy, busy, 1))
            .into();
        assert_eq!(samples, [false, false, true]);
        let after: Vec<u64> = (0..3).map(|rank| DUE.staggered(rank).bytes).collect();
        assert_eq!(after, [1000, 1062, 1125]);
    }

    proptest::proptest! {
        #[test]
        fn the_retained_log_is_close_to_the_configured_size(
            sizes in proptest::collection::vec(1..300u64, 1..400),
            keep in 64..5000u64,
        ) {
            let mut meter = LogMeter::new(keep);
            for (position, &bytes) in sizes.iter().enumerate() {
                meter.applied(position as u64 + 1, bytes, 1);
                let kept_after = |index: u64| sizes[index as usize..=position].iter().sum::<u64>();
                match meter.purgeable() {
                    Some(last) => {
                        let kept = kept_after(last);
                        proptest::prop_assert!(kept >= keep, "{kept} of {keep}");
                        proptest::prop_assert!(kept <= keep + keep / STEPS + 600, "{kept} of {keep}");
                    }
                    None => proptest::prop_assert!(kept_after(1) < keep),
                }
                proptest::prop_assert!(meter.checkpoints.len() as u64 <= 2 * STEPS + 2);
            }
        }
    }
}
