//! Wall-clock time, represented as a [`Duration`] since the Unix epoch.
//!
//! Decision functions take `now` as an argument. If the clock jumps back, elapsed times are zero,
//! never negative.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use prost_types::Timestamp;

/// Maximum clock skew between managers. A stored timestamp further in the future than this is
/// attributed to a wrong clock, so the manager does not wait until that time.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(10);

/// A source of the time since the Unix epoch.
pub type Clock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// Returns the system clock.
#[must_use]
pub fn system_clock() -> Clock {
    Arc::new(|| {
        SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
    })
}

/// Converts a stored timestamp. Times before 1970 are clamped to the epoch.
#[must_use]
pub fn since_epoch(at: &Timestamp) -> Duration {
    match u64::try_from(at.seconds) {
        Ok(seconds) => Duration::new(
            seconds,
            u32::try_from(at.nanos).unwrap_or(0).min(999_999_999),
        ),
        Err(_) => Duration::ZERO,
    }
}

/// Converts a time to its stored form.
#[must_use]
pub fn timestamp(at: Duration) -> Timestamp {
    Timestamp {
        seconds: i64::try_from(at.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(at.subsec_nanos()).unwrap_or(0),
    }
}

/// Converts a duration from a spec; returns `absent` if it is unset. Negative values become zero.
#[must_use]
pub fn span(given: Option<&prost_types::Duration>, absent: Duration) -> Duration {
    match given {
        None => absent,
        Some(given) => Duration::try_from(*given).unwrap_or(Duration::ZERO),
    }
}
