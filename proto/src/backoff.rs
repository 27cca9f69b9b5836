//! Exponential backoff. Uses neither a clock nor randomness: the caller sleeps, and draws any
//! jitter from its own generator, so the simulation stays deterministic.

use std::time::Duration;

/// Delays between attempts, which grow with each failure up to a maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    factor: u32,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff that starts at `first` and doubles up to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            factor: 2,
            failures: 0,
        }
    }

    /// Multiplies the delay by `factor` after each failure, instead of doubling it.
    #[must_use]
    pub const fn with_factor(self, factor: u32) -> Self {
        Self { factor, ..self }
    }

    /// Returns the delay after `failures` consecutive failures: zero after none, `first` after one.
    /// For callers that keep the count themselves.
    pub fn delay_after(&self, failures: u32) -> Duration {
        let Some(earlier) = failures.checked_sub(1) else {
            return Duration::ZERO;
        };
        let growth = self.factor.saturating_pow(earlier);
        self.first.saturating_mul(growth).min(self.max)
    }

    /// Counts a failure and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.delay()
    }

    /// Returns the delay after the failures counted so far; zero if there were none.
    pub fn delay(&self) -> Duration {
        self.delay_after(self.failures)
    }

    /// Returns the number of failures since the last reset.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Forgets all failures, so that the next delay is `first` again.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn delays_double_up_to_the_maximum_and_start_over_after_a_reset() {
        let mut backoff = Backoff::new(SECOND, 5 * SECOND);
        let delays = [(); 5].map(|()| backoff.next_delay().as_secs());
        assert_eq!(delays, [1, 2, 4, 5, 5]);
        assert_eq!((backoff.failures(), backoff.delay()), (5, 5 * SECOND));
        backoff.reset();
        assert_eq!(backoff.delay(), Duration::ZERO);
        assert_eq!(backoff.next_delay(), SECOND);
    }

    #[test]
    fn delays_follow_the_factor_and_never_overflow() {
        let backoff = Backoff::new(SECOND, 60 * SECOND).with_factor(4);
        let delays = [0, 1, 2, 3, 4, u32::MAX].map(|n| backoff.delay_after(n).as_secs());
        assert_eq!(delays, [0, 1, 4, 16, 60, 60]);
        let unbounded = Backoff::new(Duration::MAX, Duration::MAX);
        assert_eq!(unbounded.delay_after(u32::MAX), Duration::MAX);
    }
}
