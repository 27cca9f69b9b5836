//! Turns two readings of a host's or container's counters into rates. Pure.

use std::time::{Duration, Instant};

use super::history::Load;

/// One reading. All values except the memory only grow.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counters {
    pub at: Instant,
    pub cpu_nanos: u64,
    pub memory_bytes: u64,
    /// Bytes received from the network.
    pub received: u64,
    /// Bytes sent to the network.
    pub sent: u64,
}

impl Counters {
    /// Returns the usage between `before` and this reading.
    pub fn load_since(&self, before: &Self) -> Load {
        let rate = |from, to| per_second(from, to, self.at - before.at) as f32;
        Load {
            nano_cpus: rate(before.cpu_nanos, self.cpu_nanos),
            memory_bytes: self.memory_bytes as f32,
            received: rate(before.received, self.received),
            sent: rate(before.sent, self.sent),
        }
    }
}

/// Returns a counter's growth per second, rounded; 0 if the counter was reset.
pub(super) fn per_second(before: u64, now: u64, span: Duration) -> u64 {
    let millis = span.as_millis().max(1);
    u64::try_from((u128::from(now.saturating_sub(before)) * 1000 + millis / 2) / millis)
        .unwrap_or(u64::MAX)
}
