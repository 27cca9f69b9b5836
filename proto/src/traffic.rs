//! The units in which the proxies count the requests of routes, and the managers add them up.

use std::time::Duration;

/// The time that one `TrafficPeriod` covers.
pub const PERIOD: Duration = Duration::from_secs(5);
/// The number of periods from which rates and latencies are computed. A proxy keeps as many.
pub const PERIODS: u32 = 12;
/// The age in periods at which a period is forgotten, although no newer ones have replaced it.
pub const AGE_MAX: u32 = 60;
/// Maximum number of `FailedVisit`s of one period.
pub const VISITS_MAX: usize = 4;
/// The number of latency classes. The last one starts at about 100 s.
pub const LATENCY_CLASSES: usize = 40;
/// Maximum number of past lines that one request for access logs returns.
pub const LOG_TAIL_MAX: u32 = 10_000;

/// Returns the class of a duration. There are two for each power of two from 128 µs.
#[must_use]
pub fn latency_class(micros: u64) -> usize {
    let micros = micros.max(128);
    let power = micros.ilog2();
    let class = (power - 7) * 2 + u32::from(micros & (1 << (power - 1)) != 0);
    (class as usize).min(LATENCY_CLASSES - 1)
}

/// Returns the duration in microseconds that `percent` of the requests did not exceed, to within a
/// quarter. `counts` has the number of requests of each class. Returns 0 if there are none.
#[must_use]
pub fn percentile(counts: &[u64; LATENCY_CLASSES], percent: u64) -> u64 {
    let rank = (counts.iter().sum::<u64>() * percent).div_ceil(100).max(1);
    let mut seen = 0;
    let class = counts.iter().position(|count| {
        seen += count;
        seen >= rank
    });
    class.map_or(0, |class| [160, 224][class % 2] << (class / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_is_within_a_quarter_of_the_duration() {
        for micros in [128, 191, 192, 255, 256, 1000, 20_000, 3_000_000] {
            let mut counts = [0; LATENCY_CLASSES];
            counts[latency_class(micros)] = 94;
            counts[latency_class(u64::MAX)] = 6;
            assert!(percentile(&counts, 50).abs_diff(micros) <= micros / 4);
            assert!(percentile(&counts, 95) > 100_000_000);
        }
        assert_eq!(latency_class(0), 0);
        assert_eq!(percentile(&[0; LATENCY_CLASSES], 50), 0);
    }
}
