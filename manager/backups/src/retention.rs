//! Decides which backups are deleted. Pure.

use std::time::Duration;

use jiff::Timestamp;
use swarm_backup::layout::{is_from_the_future, newest_first};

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

    /// Returns the paths to delete once the backup at `new` is stored, so that `kept` others stay.
    ///
    /// `epoch_began` is zero unless the cluster was restored or recovered. Such a cluster leaves
    /// the backups that may be its origin's, and does not count them.
    pub fn expired(
        self,
        new: &str,
        kept: usize,
        epoch_began: Duration,
        now: Timestamp,
    ) -> Vec<String> {
        let is_own = |time: Timestamp| {
            let is_later = Duration::try_from(time.as_duration()).is_ok_and(|at| at > epoch_began);
            epoch_began.is_zero() || (is_later && !is_from_the_future(time, now))
        };
        let own = (self.0.into_iter()).filter(|(time, path)| is_own(*time) && path != new);
        own.skip(kept).map(|(_, path)| path).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_cluster_deletes_only_what_it_has_written() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let expired = |epoch_began| {
            let files = [10, 9000, 20, 30, 40, 50].map(|second| (at(second), second.to_string()));
            Series::new(files, at(50)).expired("50", 1, Duration::from_secs(epoch_began), at(50))
        };
        assert_eq!(expired(0), ["30", "20", "10", "9000"]);
        assert_eq!(expired(20), ["30"]);
        assert!(expired(30).is_empty());
    }
}
