//! Decides which backups are deleted. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use swarm_backup::layout::{is_from_the_future, newest_first};

/// Which backups of a series stay. One may count for several of these.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Policy {
    /// The number of the newest ones.
    pub last: usize,
    /// The number of days with backups whose last one stays.
    pub daily: usize,
    /// The same for weeks.
    pub weekly: usize,
}

/// The backups of one thing by one writer, newest first: each with its time and its path.
pub(crate) struct Series(Vec<(Timestamp, String)>);

impl Series {
    pub fn new(files: impl IntoIterator<Item = (Timestamp, String)>, now: Timestamp) -> Self {
        let mut files = Vec::from_iter(files);
        files.sort_by_key(|(time, _)| newest_first(*time, now));
        Self(files)
    }

    /// Returns the newest backup that is not dated in the future.
    pub fn newest(&self, now: Timestamp) -> Option<&(Timestamp, String)> {
        self.0.iter().find(|(time, _)| *time <= now)
    }

    /// Takes out the newest backup from before `time`, so that it does not expire.
    pub fn spare_before(&mut self, time: Timestamp) {
        if let Some(at) = self
            .0
            .iter()
            .position(|(it, _)| it.as_second() < time.as_second())
        {
            self.0.remove(at);
        }
    }

    /// Returns the paths to delete, oldest first, once the backup at `new` is stored. A lock of the
    /// bucket ends for those first.
    ///
    /// `epoch_began` is zero unless the cluster was restored or recovered. Such a cluster leaves
    /// the backups that may be its origin's, and does not count them.
    pub fn expired(
        self,
        new: &str,
        policy: Policy,
        epoch_began: Duration,
        now: Timestamp,
    ) -> Vec<String> {
        let is_own = |time: Timestamp| {
            let is_later = Duration::try_from(time.as_duration()).is_ok_and(|at| at > epoch_began);
            epoch_began.is_zero() || (is_later && !is_from_the_future(time, now))
        };
        let own = self
            .0
            .into_iter()
            .filter(|(time, path)| is_own(*time) && path != new);
        let (mut days, mut weeks) = (BTreeSet::from([day(now)]), BTreeSet::from([week(now)]));
        let mut expired = Vec::new();
        for (newer, (time, path)) in (1..).zip(own) {
            let is_last_of = |seen: &mut BTreeSet<i64>, period, most| {
                !is_from_the_future(time, now) && seen.insert(period) && seen.len() <= most
            };
            let is_daily = is_last_of(&mut days, day(time), policy.daily);
            let is_weekly = is_last_of(&mut weeks, week(time), policy.weekly);
            if newer >= policy.last && !is_daily && !is_weekly {
                expired.push(path);
            }
        }
        expired.reverse();
        expired
    }
}

/// Numbers the days in UTC.
fn day(time: Timestamp) -> i64 {
    time.as_second().div_euclid(24 * 3600)
}

/// Numbers the weeks, which begin on Monday. Day 0 was a Thursday.
fn week(time: Timestamp) -> i64 {
    (day(time) + 3).div_euclid(7)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_cluster_deletes_only_what_it_has_written() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let expired = |epoch_began| {
            let files = [10, 9000, 20, 30, 40, 50].map(|second| (at(second), second.to_string()));
            let (last, began) = (2, Duration::from_secs(epoch_began));
            let policy = Policy {
                last,
                ..Policy::default()
            };
            Series::new(files, at(50)).expired("50", policy, began, at(50))
        };
        assert_eq!(expired(0), ["9000", "10", "20", "30"]);
        assert_eq!(expired(20), ["30"]);
        assert!(expired(30).is_empty());
    }

    #[test]
    fn a_month_of_backups_leaves_the_last_of_each_day_and_week() {
        let policy = Policy {
            last: 2,
            daily: 3,
            weekly: 3,
        };
        let (mut files, mut now) = (
            Vec::new(),
            "2027-01-01T00:00Z".parse::<Timestamp>().unwrap(),
        );
        for _ in 0..4 * 27 + 1 {
            now += jiff::SignedDuration::from_hours(6);
            let path = now.strftime("%a %d %H").to_string();
            let expired =
                Series::new(files.clone(), now).expired(&path, policy, Duration::ZERO, now);
            files.retain(|(_, path)| !expired.contains(path));
            files.push((now, path));
        }
        let kept = [
            "Sun 17 18",
            "Sun 24 18",
            "Tue 26 18",
            "Wed 27 18",
            "Thu 28 00",
            "Thu 28 06",
        ];
        assert_eq!(Vec::from_iter(files.iter().map(|(_, path)| path)), kept);
    }
}
