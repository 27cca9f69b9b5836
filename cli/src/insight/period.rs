//! The times that `events`, `audit`, `diff` and `show` take.

use std::time::Duration;

use jiff::tz::TimeZone;
use prost_types::Timestamp;

use crate::output;
use crate::output::human::{parse_time, since_epoch};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Parses the value of `flag`. If a time of day stands for yesterday, says so on standard error.
pub fn start(flag: &str, text: &str, now: Duration) -> Result<Timestamp, String> {
    let at = parse(flag, text, now)?;
    let today = zoned(now).date();
    if is_time_of_day(text) && zoned(since_epoch(&at)).date() != today {
        output::warn(&format!(
            "{text} is still to come today, so --{flag} is {}.",
            local(&at)
        ));
    }
    Ok(at)
}

/// Parses the end of a period. A time of day is its latest occurrence, or its next one if the
/// period would otherwise end before `start`.
pub fn end(
    flag: &str,
    text: &str,
    start: Option<&Timestamp>,
    now: Duration,
) -> Result<Timestamp, String> {
    let at = parse(flag, text, now)?;
    let is_before_start = start.is_some_and(|start| since_epoch(&at) < since_epoch(start));
    if is_time_of_day(text) && is_before_start {
        parse(flag, text, now + DAY)
    } else {
        Ok(at)
    }
}

/// Formats a time in the local zone: "2026-12-24 19:40:01".
pub fn local(at: &Timestamp) -> String {
    zoned(since_epoch(at)).strftime("%F %T").to_string()
}

fn parse(flag: &str, text: &str, now: Duration) -> Result<Timestamp, String> {
    parse_time(text, now).map_err(|error| format!("invalid value for {flag:?}: {error}; use a value such as 42m, 24h, 03:14 or 2026-01-02T13:23:37Z"))
}

fn is_time_of_day(text: &str) -> bool {
    text.contains(':') && text.chars().all(|c| c.is_ascii_digit() || ":.".contains(c))
}

fn zoned(at: Duration) -> jiff::ZonedDateTime {
    let seconds = i64::try_from(at.as_secs()).unwrap_or_default();
    let at = jiff::Timestamp::from_second(seconds).unwrap_or_default();
    at.to_zoned_datetime(TimeZone::system())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_of_two_times_of_day_never_ends_before_it_starts() {
        for (now, day) in [("03:05", 19), ("03:15", 20), ("03:25", 20)] {
            let now = parse_time(&format!("2026-01-20T{now}"), Duration::ZERO).unwrap();
            let from = start("from", "03:10", since_epoch(&now)).unwrap();
            let to = end("to", "03:20", Some(&from), since_epoch(&now)).unwrap();
            assert_eq!(local(&from), format!("2026-01-{day} 03:10:00"));
            assert_eq!(local(&to), format!("2026-01-{day} 03:20:00"));
        }
    }

    #[test]
    fn an_invalid_time_gets_examples() {
        assert!(start("since", "1d", DAY).unwrap_err().contains("24h"));
    }
}
