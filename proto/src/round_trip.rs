//! Estimates the round-trip time of a network path from its latest samples. Pure.

use std::collections::VecDeque;
use std::time::Duration;

/// Number of samples kept.
const WINDOW: usize = 16;
/// Upper bound of a sample, which bounds every timeout derived from an estimate.
const SAMPLE_MAX: Duration = Duration::from_secs(10);
/// What Linux adds at least to the round trip before it retransmits (`TCP_RTO_MIN`).
const RTO_MIN: Duration = Duration::from_millis(200);

/// The latest 16 round trips to one peer. All estimates are zero until the first sample.
///
/// Record only requests that got a response, so that a dead peer changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoundTrip {
    samples: VecDeque<Duration>,
}

impl RoundTrip {
    /// Adds a sample, limited to 10 s, and drops the oldest one.
    pub fn record(&mut self, sample: Duration) {
        if self.samples.len() == WINDOW {
            self.samples.pop_front();
        }
        self.samples.push_back(sample.min(SAMPLE_MAX));
    }

    /// Returns the median, which a single stall does not change.
    #[must_use]
    pub fn typical(&self) -> Duration {
        let mut sorted: Vec<Duration> = self.samples.iter().copied().collect();
        sorted.sort_unstable();
        let middle = sorted.len().saturating_sub(1) / 2;
        sorted.get(middle).copied().unwrap_or_default()
    }

    /// Returns the shortest sample: the distance, without queues and stalls.
    #[must_use]
    pub fn shortest(&self) -> Duration {
        self.samples.iter().copied().min().unwrap_or_default()
    }

    /// Returns the longest sample: the worst recent stall.
    #[must_use]
    pub fn longest(&self) -> Duration {
        self.samples.iter().copied().max().unwrap_or_default()
    }
}

/// Returns how long TCP delays a segment that is lost `losses` times in a row, on a path with this
/// round trip. The retransmission timeout doubles with each loss.
#[must_use]
pub fn retransmission_delay(round_trip: Duration, losses: u32) -> Duration {
    let timeout = round_trip.saturating_add(RTO_MIN);
    timeout.saturating_mul(2u32.saturating_pow(losses) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_stall_changes_only_the_longest_sample_and_is_forgotten() {
        let mut path = RoundTrip::default();
        assert_eq!(path.typical(), Duration::ZERO);
        path.record(MS * 150);
        path.record(Duration::MAX);
        assert_eq!((path.typical(), path.longest()), (MS * 150, SAMPLE_MAX));
        for _ in 0..WINDOW {
            path.record(MS);
        }
        assert_eq!([path.shortest(), path.typical(), path.longest()], [MS; 3]);
    }

    #[test]
    fn each_loss_doubles_the_retransmission_timeout() {
        let delays = [0, 1, 2].map(|losses| retransmission_delay(MS * 300, losses));
        assert_eq!(delays, [Duration::ZERO, MS * 500, MS * 1500]);
    }
}
