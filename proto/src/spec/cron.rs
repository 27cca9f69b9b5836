//! Cron schedules of jobs. Pure: the caller supplies the time.

mod moment;

use std::time::Duration;

use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use self::moment::Moment;
use crate::v1::JobSchedule;

/// A parsed cron schedule with its time zone.
#[derive(Debug)]
pub struct CronSchedule {
    cron: Cron,
    zone: TimeZone,
}

impl CronSchedule {
    /// Parses a schedule.
    ///
    /// # Errors
    /// Fails if the cron expression or time zone is invalid. The message includes an example.
    pub fn parse(schedule: &JobSchedule) -> Result<Self, String> {
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .build();
        let cron = parser.parse(&schedule.cron).map_err(|_| {
            format!(
                "invalid schedule {:?}: expected minute (0-59), hour (0-23), day (1-31), month (1-12) and day of the week (0-7), as in \"*/5 * * * *\"",
                schedule.cron
            )
        })?;
        let zone = match schedule.time_zone.as_str() {
            "" => TimeZone::UTC,
            name => TimeZone::get(name).map_err(|_| {
                format!(
                    "unknown time zone {name:?}: expected an IANA name, as in \"Europe/Berlin\""
                )
            })?,
        };
        Ok(Self { cron, zone })
    }

    /// Returns the first occurrence after `at`, if any. Times are durations since the Unix epoch.
    #[must_use]
    pub fn after(&self, at: Duration) -> Option<Duration> {
        let found = self.cron.find_next_occurrence(&self.moment(at)?, false);
        since_epoch(&found.ok()?.0)
    }

    /// Returns the last occurrence at or before `at`.
    #[must_use]
    pub fn last_until(&self, at: Duration) -> Option<Duration> {
        let found = self.cron.find_previous_occurrence(&self.moment(at)?, true);
        since_epoch(&found.ok()?.0)
    }

    fn moment(&self, at: Duration) -> Option<Moment> {
        let at = Timestamp::from_second(i64::try_from(at.as_secs()).ok()?).ok()?;
        Some(Moment(at.to_zoned_datetime(self.zone.clone())))
    }
}

fn since_epoch(at: &ZonedDateTime) -> Option<Duration> {
    let seconds = u64::try_from(at.timestamp().as_second()).ok()?;
    Some(Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timer(cron: &str, time_zone: &str) -> Result<CronSchedule, String> {
        CronSchedule::parse(&JobSchedule {
            cron: cron.to_owned(),
            time_zone: time_zone.to_owned(),
            ..JobSchedule::default()
        })
    }

    fn at(text: &str) -> Duration {
        since_epoch(&text.parse().expect("a time")).expect("after 1970")
    }

    #[test]
    fn occurrences_follow_the_time_zone() {
        let hourly = timer("0 * * * *", "").unwrap();
        let (before, due) = (
            at("2026-03-01T10:30:00+00[UTC]"),
            at("2026-03-01T11:00:00+00[UTC]"),
        );
        assert_eq!(hourly.after(before), Some(due));
        assert_eq!(hourly.after(due), Some(due + Duration::from_secs(3600)));
        assert_eq!(hourly.last_until(due), Some(due));
        let nightly = timer("30 2 * * *", "Europe/Berlin").unwrap();
        // 02:30 does not exist on this night (DST starts); the job still runs, once.
        let evening = at("2026-03-28T20:00:00+01[Europe/Berlin]");
        let first = nightly.after(evening).unwrap();
        let second = nightly.after(first).unwrap();
        assert!(first < at("2026-03-29T12:00:00+02[Europe/Berlin]"));
        assert_eq!(second, at("2026-03-30T02:30:00+02[Europe/Berlin]"));
        // 02:30 occurs twice on this night (DST ends); the job runs once.
        let first = nightly
            .after(at("2026-10-24T20:00:00+02[Europe/Berlin]"))
            .unwrap();
        let second = nightly.after(first).unwrap();
        assert_eq!(second, at("2026-10-26T02:30:00+01[Europe/Berlin]"));
    }

    #[test]
    fn sloppy_schedules_that_releases_have_stored_still_run() {
        let sunday = at("2026-03-01T12:00:00+00[UTC]");
        let monday = at("2026-03-02T00:00:00+00[UTC]");
        for cron in ["0 0 2, * *", "0 0 * * 1,L", "0 0 * * jan"] {
            let next = timer(cron, "").unwrap().after(sunday);
            assert_eq!(next, Some(monday), "{cron}");
        }
    }

    #[test]
    fn an_invalid_schedule_is_refused_with_an_example() {
        for cron in ["", "x", "* * * *", "61 * * * *", "* * * * * *"] {
            let error = timer(cron, "").unwrap_err();
            assert!(error.contains("*/5 * * * *"), "{cron}: {error}");
        }
        let error = timer("@daily", "Mars/Olympus").unwrap_err();
        assert!(error.contains("Europe/Berlin"), "{error}");
    }
}
