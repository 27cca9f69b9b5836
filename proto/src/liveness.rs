//! The timing rules that agents and managers share for node liveness. Pure.
//!
//! An *allowance* is the time that a timeout gets in addition to its value for a LAN. It follows the
//! round trips and stalls of a path. A node is Down after [`grace`] plus its allowance.
//!
//! # Why a task with `--on-silence stop` ends before its replacement starts
//!
//! 1. A manager renews a node's [`lease`] only when the leader has accepted a report with the node's
//!    heartbeat. The lease counts from the time `t` at which that report was sent.
//! 2. The agent counts the rest of the lease from when it sent its heartbeat, so a delay can only
//!    shorten it. The task's delay begins when the lease ends at the latest, whatever the state of
//!    the connection: at `t + grace + LEASE_MARGIN`. A task that arrives later waits for a new lease.
//! 3. The leader got the report after `t`, and an allowance is never negative, so the node is not
//!    Down before `t + grace`. A new leader begins with a full grace period.
//! 4. From then the orchestrator waits for the task's delay, its stop grace periods and
//!    [`STOP_MARGIN`], which exceeds [`LEASE_MARGIN`].
//!
//! The container's shim enforces the same limit if `swarmd` is dead or hangs. An announced restart
//! moves both ends by [`RESTART_MAX`]: the node's only once it has seen the announcement committed,
//! and the next `swarmd` takes the extension back before it withdraws the announcement.
//!
//! No measurement enters this argument, so the two sides need not agree on one. The difference of
//! the margins covers a deposed leader that has yet to step down, and differences between clocks.

use std::time::Duration;

use crate::defaults::HEARTBEATS_MISSED;
use crate::round_trip::RoundTrip;

/// Upper bound of an allowance, which bounds the time to detect a dead node.
pub const ALLOWANCE_MAX: Duration = Duration::from_secs(15);
/// Time by which a lease outlasts the grace period. It lets a distant node change managers.
pub const LEASE_MARGIN: Duration = Duration::from_secs(6);
/// Extra wait, after the stop grace period, before replacing a task that its disconnected node
/// stops by itself (`--on-silence stop`).
pub const STOP_MARGIN: Duration = Duration::from_secs(10);
/// Time for which a node keeps its tasks after it has announced a restart of swarmd. A longer time
/// delays their replacement if swarmd stays stopped.
pub const RESTART_MAX: Duration = Duration::from_secs(30);
/// Time for which a replaced task on a returning node goes on serving the nodes that are still
/// down, and so do not know its successor. It exceeds an agent's longest pause between connections.
pub const REJOIN_MAX: Duration = Duration::from_secs(15);
/// Round trips in an allowance: two to notice a broken path, five for a new session, one for its
/// report, and four for lost packets.
const ROUND_TRIPS: u32 = 12;
/// The delay that the timeouts for a LAN already tolerate.
const TOLERATED: Duration = Duration::from_millis(250);
/// A single delay that exceeds the allowance by this much is an outage, not a property of the path.
const OUTAGE: Duration = Duration::from_secs(2);

/// Returns how long a node counts as alive without a heartbeat, at least.
#[must_use]
pub fn grace(period: Duration) -> Duration {
    period * HEARTBEATS_MISSED
}

/// Returns how long a node may assume contact with the leader after a heartbeat was reported.
#[must_use]
pub fn lease(period: Duration) -> Duration {
    grace(period) + LEASE_MARGIN
}

/// Converts a duration to the milliseconds of a message.
#[must_use]
pub fn to_millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

/// Converts an allowance from a message, limited to [`ALLOWANCE_MAX`].
#[must_use]
pub fn allowance_of(millis: u32) -> Duration {
    Duration::from_millis(millis.into()).min(ALLOWANCE_MAX)
}

/// The recent delays of heartbeats or liveness reports.
#[derive(Debug, Default)]
pub struct Delays {
    samples: RoundTrip,
    was_outage: bool,
}

impl Delays {
    /// Records a round trip or a stall. Ignores an outage, unless the last sample was one too.
    pub fn record(&mut self, delay: Duration) {
        let is_outage = delay > OUTAGE + self.allowance();
        if std::mem::replace(&mut self.was_outage, is_outage) || !is_outage {
            self.samples.record(delay);
        }
    }

    /// Returns the typical round trip; zero until the first sample.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        self.samples.typical()
    }

    /// Returns the part of the allowance that is due to the longest recent delay.
    #[must_use]
    pub fn stall(&self) -> Duration {
        self.samples.longest().saturating_sub(TOLERATED)
    }

    /// Returns the path's allowance; zero on a LAN without stalls.
    #[must_use]
    pub fn allowance(&self) -> Duration {
        let needed = self.samples.typical() * ROUND_TRIPS + self.samples.longest();
        needed.saturating_sub(TOLERATED).min(ALLOWANCE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowance_after(samples: &[u64]) -> u32 {
        let mut delays = Delays::default();
        for sample in samples {
            delays.record(Duration::from_millis(*sample));
        }
        to_millis(delays.allowance())
    }

    #[test]
    fn the_allowance_follows_distance_and_stalls_but_not_an_outage() {
        assert_eq!(allowance_after(&[1, 2, 100]), 0);
        assert_eq!(allowance_after(&[300]), 3650);
        assert_eq!(allowance_after(&[0, 0, 1500]), 1250);
        assert_eq!(allowance_after(&[0, 0, 60_000, 0]), 0);
        assert_eq!(allowance_after(&[2500, 2500]), 15_000);
        assert_eq!(allowance_of(u32::MAX), ALLOWANCE_MAX);
    }
}
