//! Measures for how long this manager was too starved to read heartbeats. Pure.
//!
//! A timer runs beside the sessions, and its lateness counts as time that has not passed for their
//! nodes. However slowly the manager runs, a node thus has a dozen turns to be heard.

use std::time::{Duration, Instant};

/// The timer's interval, in heartbeat periods.
pub(super) const TICK: f64 = 0.25;
/// The lateness of a timer on a manager that is merely busy.
const TOLERATED: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Stalls {
    /// The sum up to the last tick.
    past: Duration,
    due: Option<Instant>,
}

impl Stalls {
    /// Records that the timer has fired, and is set to `interval` again.
    pub(super) fn tick(&mut self, now: Instant, interval: Duration) {
        (self.past, self.due) = (self.total(now), Some(now + interval));
    }

    /// Returns the sum of all stalls, including one that is still going on. It never decreases.
    pub(super) fn total(&self, now: Instant) -> Duration {
        let late = |due| now.saturating_duration_since(due + TOLERATED);
        self.past + self.due.map_or(Duration::ZERO, late)
    }
}
