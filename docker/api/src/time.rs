//! Timestamps and durations in Docker's formats.

use prost_types::{Duration, Timestamp};
pub use swarm_proto::time::human_duration;

/// Formats a timestamp as "2026-11-23T17:11:05.72Z". Like Docker, uses year 1 for an unknown time.
#[must_use]
pub fn time(at: Option<&Timestamp>) -> String {
    let at = at.and_then(|at| jiff::Timestamp::new(at.seconds, at.nanos).ok());
    at.map_or_else(|| "0001-01-01T00:00:00Z".to_owned(), |at| at.to_string())
}

/// Converts a duration to nanoseconds.
#[must_use]
pub fn nanos(span: &Duration) -> i64 {
    span.seconds
        .saturating_mul(1_000_000_000)
        .saturating_add(span.nanos.into())
}

/// Converts nanoseconds to a duration.
#[must_use]
pub fn span(nanos: i64) -> Duration {
    Duration {
        seconds: nanos / 1_000_000_000,
        // The remainder is below a billion, so it fits.
        nanos: (nanos % 1_000_000_000) as i32,
    }
}

/// Converts nanoseconds to a duration, where zero means unset.
#[must_use]
pub fn nonzero_span(nanos: i64) -> Option<Duration> {
    (nanos != 0).then(|| span(nanos))
}

/// Converts a standard duration to nanoseconds, saturating.
#[must_use]
pub fn std_nanos(duration: std::time::Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

/// Converts a timestamp to nanoseconds since the Unix epoch, saturating in the year 2262.
#[must_use]
pub fn unix_nanos(at: &Timestamp) -> i64 {
    nanos(&Duration {
        seconds: at.seconds,
        nanos: at.nanos,
    })
}

/// Parses a time from a query: Unix seconds with up to nine decimal places, or RFC 3339. Returns
/// `None` for an empty string or "0".
///
/// # Errors
/// Fails if the text is in neither format.
pub fn parse_time(text: &str) -> Result<Option<Timestamp>, String> {
    if matches!(text, "" | "0") {
        return Ok(None);
    }
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    if let Ok(seconds) = seconds.parse::<i64>()
        && fraction.len() <= 9
        && fraction.bytes().all(|digit| digit.is_ascii_digit())
    {
        let nanos = format!("{fraction:0<9}").parse().unwrap_or_default();
        return Ok(Some(Timestamp { seconds, nanos }));
    }
    let at: jiff::Timestamp = text
        .parse()
        .map_err(|_| format!("invalid value {text:?}: expected a Unix or RFC 3339 timestamp"))?;
    Ok(Some(Timestamp {
        seconds: at.as_second(),
        nanos: at.subsec_nanosecond(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_and_written() {
        let at = Timestamp {
            seconds: 1_000_000_000,
            nanos: 500_000_000,
        };
        assert_eq!(time(Some(&at)), "2001-09-09T01:46:40.5Z");
        for text in [
            "1000000000.5",
            "1000000000.500000000",
            "2001-09-09T01:46:40.5Z",
        ] {
            assert_eq!(parse_time(text), Ok(Some(at)), "{text}");
        }
        assert_eq!(parse_time("0"), Ok(None));
        assert!(parse_time("yesterday").is_err());
        assert_eq!(time(None), "0001-01-01T00:00:00Z");
    }

    #[test]
    fn durations_are_nanoseconds() {
        for number in [0, 1, 5_000_000_000, 7_776_000_000_000_001, -1_500_000_000] {
            assert_eq!(nanos(&span(number)), number);
        }
    }
}
