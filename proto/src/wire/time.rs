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

/// Converts one of jiff's times. A time before the Unix epoch becomes the epoch.
#[must_use]
pub fn from_jiff(at: jiff::Timestamp) -> Timestamp {
    timestamp(at.as_duration().try_into().unwrap_or_default())
}

/// Converts a duration from a spec; returns `absent` if it is unset. Negative values become zero.
#[must_use]
pub fn span(given: Option<&prost_types::Duration>, absent: Duration) -> Duration {
    match given {
        None => absent,
        Some(given) => Duration::try_from(*given).unwrap_or(Duration::ZERO),
    }
}

/// Formats a duration as Docker does: "About a minute", "3 weeks".
#[must_use]
pub fn human_duration(span: Duration) -> String {
    let seconds = span.as_secs();
    let (minutes, hours) = (seconds / 60, (seconds + 1800) / 3600);
    match (seconds, minutes, hours) {
        (0, ..) => "Less than a second".to_owned(),
        (1, ..) => "1 second".to_owned(),
        (..60, ..) => format!("{seconds} seconds"),
        (_, 1, _) => "About a minute".to_owned(),
        (_, ..60, _) => format!("{minutes} minutes"),
        (_, _, 1) => "About an hour".to_owned(),
        (_, _, ..48) => format!("{hours} hours"),
        (_, _, ..336) => format!("{} days", hours / 24),
        (_, _, ..1440) => format!("{} weeks", hours / 24 / 7),
        (_, _, ..17520) => format!("{} months", hours / 24 / 30),
        _ => format!("{} years", hours / 24 / 365),
    }
}

/// Formats the time from `at` to `now`, e.g. "12 seconds ago". `now` counts from the Unix epoch.
#[must_use]
pub fn ago(at: Option<&Timestamp>, now: Duration) -> String {
    let at = at.map_or(Duration::ZERO, since_epoch);
    format!(
        "{} ago",
        human_duration(now.saturating_sub(at)).to_lowercase()
    )
}
