//! The last hour of resource usage of a host and its tasks, in bounded memory. Pure.
//!
//! The history is a queue of intervals, each with one fixed-size row per task that ran in it. Its
//! size therefore depends on how many tasks run at once, and not on how often they are replaced.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hasher as _};
use std::time::Duration;

use swarm_proto::v1::UsageSample;
use swarm_proto::v1::get_usage_history_request::Subject;

/// Seconds per sample.
const INTERVAL: u64 = 15;
/// Seconds for which a sample is kept.
const RETENTION: u64 = 3600;
/// Maximum number of tasks in one interval: the 1,000 that a node can run, and some replacements.
/// Further tasks are left out of that interval.
const TASKS_MAX: usize = 1200;

/// Resource usage at one moment, or its average. `f32` is precise enough for a graph.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Load {
    /// Billionths of a core.
    pub nano_cpus: f32,
    /// Memory in use, without inactive page cache.
    pub memory_bytes: f32,
    /// Bytes received per second.
    pub received: f32,
    /// Bytes sent per second.
    pub sent: f32,
}

impl Load {
    fn add(&mut self, other: Self, weight: f32) {
        self.nano_cpus += other.nano_cpus * weight;
        self.memory_bytes += other.memory_bytes * weight;
        self.received += other.received * weight;
        self.sent += other.sent * weight;
    }

    /// Returns the average of `count` readings whose sum is `self`.
    fn average(self, count: u8) -> Self {
        let mut average = Self::default();
        average.add(self, 1.0 / f32::from(count.max(1)));
        average
    }
}

/// One reading of a task.
#[derive(Clone, Debug)]
pub struct TaskLoad {
    /// The task's ID.
    pub task_id: String,
    /// The ID of the task's service.
    pub service_id: String,
    /// The task's usage since its previous reading.
    pub load: Load,
}

/// A hash that stands for an ID. At 56 bits, a row fits in 32 bytes and collisions are negligible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key([u8; 7]);

impl Key {
    fn of(id: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(id.as_bytes());
        let [key @ .., _] = hasher.finish().to_le_bytes();
        Self(key)
    }
}

/// The readings of one task in one interval.
#[derive(Debug)]
struct Row {
    task: Key,
    service: Key,
    sum: Load,
    readings: u8,
}

#[derive(Debug, Default)]
struct Interval {
    /// Seconds since the Unix epoch; a multiple of [`INTERVAL`].
    end: u64,
    /// How often the node was measured in this interval.
    readings: u8,
    host_sum: Load,
    host_readings: u8,
    /// Sorted by task.
    rows: Vec<Row>,
}

impl Interval {
    fn record(&mut self, host: Option<Load>, tasks: &[TaskLoad]) {
        let Some(readings) = self.readings.checked_add(1) else {
            return;
        };
        self.readings = readings;
        if let Some(load) = host {
            self.host_sum.add(load, 1.0);
            self.host_readings += 1;
        }
        for reading in tasks {
            let task = Key::of(&reading.task_id);
            match self.rows.binary_search_by_key(&task, |row| row.task) {
                Ok(at) => {
                    let row = &mut self.rows[at];
                    row.sum.add(reading.load, 1.0);
                    row.readings = row.readings.saturating_add(1);
                }
                Err(at) if self.rows.len() < TASKS_MAX => {
                    let row = Row {
                        task,
                        service: Key::of(&reading.service_id),
                        sum: reading.load,
                        readings: 1,
                    };
                    self.rows.insert(at, row);
                }
                Err(_) => {}
            }
        }
    }

    /// Returns the average usage of `subject`, or of the host; `None` if it was not measured.
    fn average(&self, subject: Option<&Subject>) -> Option<Load> {
        match subject {
            None => (self.host_readings > 0).then(|| self.host_sum.average(self.host_readings)),
            Some(Subject::TaskId(id)) => {
                let at = self.rows.binary_search_by_key(&Key::of(id), |row| row.task);
                let row = &self.rows[at.ok()?];
                Some(row.sum.average(row.readings))
            }
            // Average over the whole interval, so that a task and its replacement count as one.
            Some(Subject::ServiceId(id)) => {
                let (service, mut sum) = (Key::of(id), None::<Load>);
                for row in self.rows.iter().filter(|row| row.service == service) {
                    sum.get_or_insert_default().add(row.sum, 1.0);
                }
                Some(sum?.average(self.readings))
            }
        }
    }
}

/// The usage history of one node. All times are since the Unix epoch.
#[derive(Debug, Default)]
pub struct UsageHistory(VecDeque<Interval>);

impl UsageHistory {
    /// Adds the readings taken at `now`, and drops the samples that have expired.
    pub fn record(&mut self, now: Duration, host: Option<Load>, tasks: &[TaskLoad]) {
        let now = now.as_secs();
        let end = (now / INTERVAL * INTERVAL).saturating_add(INTERVAL);
        // Intervals lie in the future after the clock was set back.
        self.0
            .retain(|interval| interval.end <= end && !has_expired(interval, now));
        if self.0.back().is_none_or(|last| last.end != end) {
            if let Some(complete) = self.0.back_mut() {
                complete.rows.shrink_to_fit();
            }
            self.0.push_back(Interval {
                end,
                ..Interval::default()
            });
        }
        if let Some(current) = self.0.back_mut() {
            current.record(host, tasks);
        }
    }

    /// Returns the samples of `subject`, or of the host, for the intervals that have ended after
    /// `since` and by `now`, oldest first.
    #[must_use]
    pub fn samples(
        &self,
        subject: Option<&Subject>,
        since: Duration,
        now: Duration,
    ) -> Vec<UsageSample> {
        let (since, now) = (since.as_secs(), now.as_secs());
        let wanted = self.0.iter().filter(|interval| {
            since < interval.end && interval.end <= now && !has_expired(interval, now)
        });
        let samples = wanted.filter_map(|interval| {
            let load = interval.average(subject)?;
            Some(UsageSample {
                at: Some(prost_types::Timestamp {
                    seconds: i64::try_from(interval.end).ok()?,
                    nanos: 0,
                }),
                nano_cpus: load.nano_cpus.round() as u64,
                memory_bytes: load.memory_bytes.round() as u64,
                received_bytes_per_second: load.received.round() as u64,
                sent_bytes_per_second: load.sent.round() as u64,
            })
        });
        samples.collect()
    }
}

fn has_expired(interval: &Interval, now: u64) -> bool {
    interval.end.saturating_add(RETENTION) <= now
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Duration {
        Duration::from_secs(second)
    }

    fn load(memory_bytes: f32) -> Load {
        Load {
            memory_bytes,
            ..Load::default()
        }
    }

    fn task(id: &str, service: &str, memory_bytes: f32) -> TaskLoad {
        TaskLoad {
            task_id: id.to_owned(),
            service_id: service.to_owned(),
            load: load(memory_bytes),
        }
    }

    /// Returns the time and memory of each sample.
    fn memory(history: &UsageHistory, subject: Option<Subject>, now: u64) -> Vec<(i64, u64)> {
        let samples = history.samples(subject.as_ref(), Duration::ZERO, at(now));
        let pair = |sample: &UsageSample| (sample.at.unwrap().seconds, sample.memory_bytes);
        samples.iter().map(pair).collect()
    }

    fn allocated_bytes(history: &UsageHistory) -> usize {
        let rows = history.0.iter().map(|interval| interval.rows.capacity());
        history.0.capacity() * size_of::<Interval>() + rows.sum::<usize>() * size_of::<Row>()
    }

    #[test]
    fn samples_are_averages_of_complete_aligned_intervals() {
        let mut history = UsageHistory::default();
        for (second, bytes) in [(1, 10.0), (6, 20.0), (11, 60.0), (47, 5.0)] {
            history.record(at(second), Some(load(bytes)), &[]);
        }
        assert_eq!(memory(&history, None, 59), [(15, 30)]);
        assert_eq!(memory(&history, None, 60), [(15, 30), (60, 5)]);
        assert_eq!(history.samples(None, at(15), at(60)).len(), 1);
    }

    #[test]
    fn a_service_is_the_sum_of_its_tasks_and_a_replacement_counts_once() {
        let mut history = UsageHistory::default();
        for (second, id) in [(1, "old"), (6, "new"), (11, "new")] {
            let tasks = [
                task(id, "web", 90.0),
                task("steady", "web", 10.0),
                task("other", "db", 7.0),
            ];
            history.record(at(second), None, &tasks);
        }
        let of = |subject| memory(&history, subject, 15);
        assert_eq!(of(Some(Subject::ServiceId("web".into()))), [(15, 100)]);
        assert_eq!(of(Some(Subject::TaskId("old".into()))), [(15, 90)]);
        assert_eq!(of(Some(Subject::TaskId("web".into()))), []);
        assert_eq!(of(Some(Subject::ServiceId("unknown".into()))), []);
        assert_eq!(of(None), []);
    }

    #[test]
    fn an_ended_task_is_kept_for_an_hour() {
        let mut history = UsageHistory::default();
        history.record(at(1), None, &[task("t", "s", 1.0)]);
        history.record(at(3614), None, &[]);
        let of_task = |now| memory(&history, Some(Subject::TaskId("t".into())), now);
        assert_eq!(of_task(3614), [(15, 1)]);
        assert_eq!(of_task(3615), []);
    }

    #[test]
    fn samples_stay_in_order_when_the_clock_is_set_back() {
        let mut history = UsageHistory::default();
        for second in [100, 200, 300, 150] {
            history.record(at(second), Some(load(1.0)), &[]);
        }
        assert_eq!(memory(&history, None, 400), [(105, 1), (165, 1)]);
        for _ in 0..1000 {
            history.record(Duration::MAX, Some(load(1.0)), &[]);
        }
        assert_eq!(history.0.len(), 1);
    }

    #[test]
    fn a_thousand_tasks_that_are_replaced_at_every_reading_take_less_than_10_mb() {
        let mut history = UsageHistory::default();
        for second in (0..RETENTION + 300).step_by(5) {
            let tasks = (0..1000).map(|number| {
                let id = format!("{second}-{number}");
                task(&id, &id, 1.0)
            });
            history.record(at(second), Some(load(1.0)), &tasks.collect::<Vec<_>>());
            assert!(allocated_bytes(&history) <= 10_000_000, "at {second} s");
        }
        assert_eq!(memory(&history, None, RETENTION + 300).len(), 240);
    }
}
