//! Parses and formats times, durations, sizes and CPU counts in human-readable form.

use std::time::Duration;

use prost_types::Timestamp;
pub use swarm_docker_api::time::human_duration as duration;
pub use swarm_flag_values::{parse_cpus, parse_duration, parse_size};
pub use swarm_proto::size::show as show_size;
use swarm_proto::time::timestamp;
pub use swarm_proto::time::{ago, since_epoch};

/// Returns the current time since the Unix epoch.
pub fn now() -> Duration {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default()
}

/// Formats a timestamp as RFC 3339, e.g. "2026-11-23T17:11:05.72Z".
pub fn rfc3339(at: Option<&Timestamp>) -> String {
    let at = at.copied().unwrap_or_default();
    jiff::Timestamp::new(at.seconds, at.nanos)
        .map(|at| at.to_string())
        .unwrap_or_default()
}

/// Parses a point in time: RFC 3339, Unix seconds, a duration before `now`, or a time of day.
pub fn parse_time(text: &str, now: Duration) -> Result<Timestamp, String> {
    if let Ok(span) = parse_duration(text) {
        return Ok(timestamp(now.saturating_sub(span)));
    }
    if let Ok(seconds) = text.parse::<i64>() {
        return Ok(Timestamp { seconds, nanos: 0 });
    }
    // A date and time without a zone is local time.
    let local = || {
        let at: jiff::civil::DateTime = text.parse().ok()?;
        Some(
            at.to_zoned_datetime(jiff::tz::TimeZone::system())
                .ok()?
                .timestamp(),
        )
    };
    // A time of day such as "03:14" means its most recent occurrence.
    let clock = || {
        let time: jiff::civil::Time = text.parse().ok()?;
        let now = jiff::Timestamp::new(i64::try_from(now.as_secs()).ok()?, 0).ok()?;
        let today = now.to_zoned_datetime(jiff::tz::TimeZone::system());
        let at = today.with().time(time).build().ok()?;
        let at = if at > today { at.yesterday().ok()? } else { at };
        Some(at.timestamp())
    };
    let at = text
        .parse::<jiff::Timestamp>()
        .ok()
        .or_else(local)
        .or_else(clock);
    let at = at.ok_or_else(|| format!("failed to parse value as time or duration: {text:?}"))?;
    Ok(Timestamp {
        seconds: at.as_second(),
        nanos: at.subsec_nanosecond(),
    })
}

/// Formats a duration as Go does: "1m30s", "5s", "250ms".
pub fn show_duration(span: Duration) -> String {
    if span.is_zero() {
        return "0s".to_owned();
    }
    if span < Duration::from_secs(1) {
        return format!("{}ms", span.as_secs_f64() * 1e3);
    }
    let (hours, minutes) = (span.as_secs() / 3600, span.as_secs() / 60 % 60);
    let seconds = span.as_secs_f64() - (hours * 3600 + minutes * 60) as f64;
    let seconds = (seconds * 1e9).round() / 1e9;
    match (hours, minutes) {
        (0, 0) => format!("{seconds}s"),
        (0, _) => format!("{minutes}m{seconds}s"),
        _ => format!("{hours}h{minutes}m{seconds}s"),
    }
}

/// Formats a size in decimal units with three significant digits, e.g. "1.23MB".
pub fn show_decimal(bytes: i64) -> String {
    let mut number = bytes as f64;
    let mut units = ["B", "kB", "MB", "GB", "TB", "PB"].into_iter();
    let mut unit = units.next().unwrap_or_default();
    while number >= 1000.0 {
        let Some(next) = units.next() else { break };
        number /= 1000.0;
        unit = next;
    }
    let decimals = match number {
        ..10.0 => 2,
        10.0..100.0 => 1,
        _ => 0,
    };
    let text = format!("{number:.decimals$}");
    let text = if text.contains('.') {
        text.trim_end_matches('0').trim_end_matches('.')
    } else {
        &text
    };
    format!("{text}{unit}")
}

/// Like [`show_decimal`], for an unsigned number.
pub fn show_bytes(bytes: u64) -> String {
    show_decimal(i64::try_from(bytes).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn decimal_sizes_have_three_significant_digits() {
        for (bytes, text) in [
            (0, "0B"),
            (999, "999B"),
            (1_234, "1.23kB"),
            (100_000, "100kB"),
            (12_500_000, "12.5MB"),
            (4_000_000_000, "4GB"),
        ] {
            assert_eq!(show_decimal(bytes), text);
        }
    }

    #[test]
    fn durations_are_approximated_as_in_docker() {
        for (seconds, text) in [
            (0, "Less than a second"),
            (1, "1 second"),
            (59, "59 seconds"),
            (60, "About a minute"),
            (150, "2 minutes"),
            (3600, "About an hour"),
            (3600 * 47, "47 hours"),
            (3600 * 24 * 3, "3 days"),
            (3600 * 24 * 21, "3 weeks"),
            (3600 * 24 * 90, "3 months"),
            (3600 * 24 * 365 * 3, "3 years"),
        ] {
            assert_eq!(duration(Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn durations_are_read_and_shown() {
        for (text, millis) in [
            ("0", 0),
            ("10s", 10_000),
            ("1m30s", 90_000),
            ("1.5h", 5_400_000),
            ("250ms", 250),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)));
        }
        for invalid in ["", "5", "s", "1x", "1m2", "-5s", "99999999999999h"] {
            assert!(parse_duration(invalid).is_err(), "{invalid}");
        }
        for (millis, text) in [
            (0, "0s"),
            (5000, "5s"),
            (90_000, "1m30s"),
            (250, "250ms"),
            (3_600_000, "1h0m0s"),
        ] {
            assert_eq!(show_duration(Duration::from_millis(millis)), text);
        }
    }

    #[test]
    fn a_time_of_day_is_its_most_recent_occurrence() {
        let now = Duration::from_secs(1_700_000_000);
        let day = 24 * 3600;
        for text in ["00:00", "03:14", "23:59:59"] {
            let at = parse_time(text, now).unwrap().seconds;
            assert!(
                at <= 1_700_000_000 && at > 1_700_000_000 - day - 3600,
                "{text}: {at}"
            );
        }
        assert!(parse_time("25:00", now).is_err());
    }

    #[test]
    fn sizes_are_read_and_shown() {
        for (text, bytes) in [
            ("1", 1),
            ("4k", 4096),
            ("512m", 512 << 20),
            ("1.5GiB", 3 << 29),
            ("1000g", 1000 << 30),
        ] {
            assert_eq!(parse_size(text), Ok(bytes));
        }
        for invalid in ["", "m", "1x", "-1", "1..2", "99999p"] {
            assert!(parse_size(invalid).is_err(), "{invalid}");
        }
        assert_eq!(show_size(512 << 20), "512MiB");
        assert_eq!(show_size(3 << 29), "1.5GiB");
    }

    #[test]
    fn cpus_are_parsed_as_nano_cpus() {
        assert_eq!(parse_cpus("0.5"), Ok(500_000_000));
        assert!(parse_cpus("many").is_err());
        assert!(parse_cpus("NaN").is_err());
    }

    proptest! {
        #[test]
        fn reading_never_panics(text in ".{0,20}") {
            let _ = parse_duration(&text);
            let _ = parse_size(&text);
            let _ = parse_cpus(&text);
            let _ = parse_time(&text, now());
        }
    }
}
