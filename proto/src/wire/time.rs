//! Conversions of protobuf times. A time is a [`Duration`] since the Unix epoch.

use std::time::Duration;

use prost_types::Timestamp;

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
