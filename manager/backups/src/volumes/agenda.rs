//! Decides in which order a manager backs up its volumes, and which problems it reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_proto::backoff::Backoff;
use tokio::time::Instant;

use crate::timing::BACKUP_RETRY;

/// Maximum number of problems that `swarm status` lists for one manager.
const PROBLEMS_SHOWN: usize = 5;

/// The state of the volumes that one manager backs up under one schedule.
pub(super) struct Agenda {
    every: Duration,
    /// By volume ID.
    volumes: BTreeMap<String, Entry>,
    /// The problems of volumes that cannot be attempted.
    obstacles: Vec<String>,
    /// The IDs of the volumes whose visit has begun and not ended.
    visiting: BTreeSet<String>,
}

struct Entry {
    /// Names the volume in messages.
    subject: String,
    /// The next attempt is due `wait` after `since`.
    since: Instant,
    wait: Duration,
    /// Why the last attempt failed, if it did.
    failure: Option<String>,
    /// Grows with each failure, because each attempt pauses containers.
    backoff: Backoff,
}

impl Entry {
    /// Returns the time until the next attempt is late by `delay`; zero if it already is.
    fn until_late(&self, delay: Duration, now: Instant) -> Duration {
        self.wait
            .saturating_add(delay)
            .saturating_sub(now - self.since)
    }
}

impl Agenda {
    pub fn new(every: Duration) -> Self {
        Self {
            every,
            volumes: BTreeMap::new(),
            obstacles: Vec::new(),
            visiting: BTreeSet::new(),
        }
    }

    /// Sets the volumes, each given as its ID and its name for messages. A new one is due at once.
    pub fn update(&mut self, volumes: Vec<(String, String)>, obstacles: Vec<String>, now: Instant) {
        let mut known = std::mem::take(&mut self.volumes);
        for (id, subject) in volumes {
            let entry = known.remove(&id).unwrap_or(Entry {
                subject: String::new(),
                since: now,
                wait: Duration::ZERO,
                failure: None,
                backoff: Backoff::new(BACKUP_RETRY, self.every),
            });
            self.volumes.insert(id, Entry { subject, ..entry });
        }
        self.obstacles = obstacles;
    }

    /// Returns the IDs of the volumes to visit in one pass: those that have not failed, then at most
    /// one retry. Each is left out of later passes until its result is recorded.
    pub fn pass(&mut self, now: Instant) -> Vec<String> {
        let (failed, sound): (Vec<_>, Vec<_>) =
            self.idle().partition(|(_, entry)| entry.failure.is_some());
        let retry = failed
            .into_iter()
            .filter(|(_, entry)| entry.until_late(Duration::ZERO, now).is_zero())
            .min_by_key(|(_, entry)| entry.since);
        let visited = sound.into_iter().chain(retry);
        let ids: Vec<String> = visited.map(|(id, _)| id.clone()).collect();
        self.visiting.extend(ids.iter().cloned());
        ids
    }

    pub fn has_obstacles(&self) -> bool {
        !self.obstacles.is_empty()
    }

    fn idle(&self) -> impl Iterator<Item = (&String, &Entry)> {
        self.volumes
            .iter()
            .filter(|(id, _)| !self.visiting.contains(*id))
    }

    /// Records the result of a visit: the time until the volume's next backup, or why it failed.
    pub fn record(&mut self, id: &str, result: Result<Duration, String>, now: Instant) {
        self.visiting.remove(id);
        let Some(entry) = self.volumes.get_mut(id) else {
            return;
        };
        entry.since = now;
        if result.is_ok() {
            entry.backoff.reset();
        }
        entry.wait = result
            .clone()
            .unwrap_or_else(|_| entry.backoff.next_delay());
        entry.failure = result.err();
    }

    /// Returns the time until the next pass.
    pub fn until_due(&self, now: Instant) -> Duration {
        let waits = self
            .idle()
            .map(|(_, entry)| entry.until_late(Duration::ZERO, now));
        waits.fold(BACKUP_RETRY.min(self.every), Duration::min)
    }

    /// Returns the time until a further volume becomes overdue.
    pub fn until_overdue(&self, now: Instant) -> Duration {
        let waits = self
            .volumes
            .values()
            .map(|entry| entry.until_late(self.grace(), now));
        waits
            .filter(|wait| !wait.is_zero())
            .min()
            .unwrap_or(Duration::MAX)
    }

    /// Describes the current problems; empty if there are none.
    pub fn problems(&self, now: Instant) -> String {
        let entries = || self.volumes.values();
        let failed = entries()
            .filter_map(|entry| Some(format!("{}: {}", entry.subject, entry.failure.as_ref()?)));
        let overdue = entries()
            .filter(|entry| entry.failure.is_none() && entry.until_late(self.grace(), now).is_zero())
            .map(|entry| {
                let subject = &entry.subject;
                format!("{subject}: its backup is overdue, because the backups take longer than the schedule's interval")
            });
        let mut all = self.obstacles.iter().cloned().chain(failed).chain(overdue);
        let mut shown: Vec<String> = all.by_ref().take(PROBLEMS_SHOWN).collect();
        let more = all.count();
        shown.extend((more > 0).then(|| format!("{more} more volumes")));
        shown.join("; ")
    }

    /// Returns how long after it is due a backup must be complete.
    fn grace(&self) -> Duration {
        self.every.max(BACKUP_RETRY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn agenda(now: Instant) -> Agenda {
        let mut agenda = Agenda::new(HOUR);
        let volumes = ["a", "b", "c"].map(|id| (id.to_owned(), id.to_owned()));
        agenda.update(volumes.into(), Vec::new(), now);
        agenda
    }

    #[test]
    fn failed_volumes_take_turns_after_the_others() {
        let start = Instant::now();
        let (mut agenda, later) = (agenda(start), start + BACKUP_RETRY);
        agenda.record("a", Err("no".to_owned()), start);
        assert_eq!(agenda.problems(start), "a: no");
        agenda.record("b", Err("no".to_owned()), start);
        agenda.record("c", Ok(HOUR), start);
        assert_eq!(agenda.pass(start), ["c"]);
        agenda.record("c", Ok(HOUR), start);
        assert_eq!(agenda.pass(later), ["c", "a"]);
        agenda.record("c", Ok(HOUR), later);
        agenda.record("a", Err("no".to_owned()), later);
        assert_eq!(agenda.until_due(later), Duration::ZERO);
        assert_eq!(agenda.pass(later), ["c", "b"]);
        agenda.record("c", Ok(HOUR), later);
        agenda.record("b", Ok(HOUR), later);
        assert_eq!(agenda.pass(later + BACKUP_RETRY), ["b", "c"]);
    }

    #[test]
    fn a_backup_that_hangs_is_not_repeated_and_delays_no_other() {
        let start = Instant::now();
        let mut agenda = agenda(start);
        assert_eq!(agenda.pass(start), ["a", "b", "c"]);
        agenda.record("b", Ok(HOUR), start);
        assert_eq!(agenda.until_due(start), BACKUP_RETRY);
        assert_eq!(agenda.pass(start + HOUR), ["b"]);
    }

    #[test]
    fn a_volume_is_overdue_one_interval_after_it_was_due() {
        let start = Instant::now();
        let mut agenda = agenda(start);
        agenda.record("a", Ok(HOUR), start);
        agenda.record("b", Ok(Duration::MAX), start);
        assert_eq!(agenda.problems(start), "");
        assert_eq!(agenda.until_overdue(start), HOUR);
        let problems = agenda.problems(start + HOUR);
        assert!(problems.starts_with("c: its backup is overdue") && !problems.contains(';'));
        assert_eq!(agenda.until_overdue(start + HOUR), HOUR);
    }
}
