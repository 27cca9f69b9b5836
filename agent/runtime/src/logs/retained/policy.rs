//! Decides which retained logs to delete. Pure.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;
use std::time::Duration;

use swarm_proto::defaults::{LOG_RETENTION, LOG_RETENTION_BYTES, TASK_HISTORY};
use swarm_proto::v1::Task;
use swarm_proto::{ServiceId, TaskId};
use swarm_space::Room;

use super::ended::EndedContainer;

/// Inodes of a small log: two directories, the task and one log file.
const INODES: u64 = 4;
/// Bytes that are accounted for the blocks of those inodes. This bounds the number of logs.
const OVERHEAD: u64 = INODES * 4096;

/// Limits on the logs of a node's ended tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRetention {
    /// How long a log is kept after its task has ended.
    pub max_age: Duration,
    /// Total size of all logs, in bytes. The newest log is kept even if it is larger.
    pub max_bytes: u64,
}

impl Default for LogRetention {
    fn default() -> Self {
        Self {
            max_age: LOG_RETENTION,
            max_bytes: LOG_RETENTION_BYTES,
        }
    }
}

/// The index entry of a retained log. Times count from the Unix epoch.
///
/// Unless it is pinned, it owns no allocation: one that lasts for days keeps a whole page resident.
#[derive(Debug)]
pub(super) struct Entry {
    pub number: u64,
    pub task_id: TaskId,
    pub service_id: ServiceId,
    pub bytes: u64,
    /// Size of the encoded task.
    pub task_bytes: u64,
    pub first_line: Duration,
    pub ended: Duration,
    /// Set while the task may be in the task history. Only the size limit deletes a pinned log.
    pub pinned: Option<Box<Pinned>>,
}

/// A task that may be in the task history.
#[derive(Debug)]
pub(super) struct Pinned {
    pub task: Task,
    /// The task's exited container, until it is removed.
    pub container: Option<Arc<EndedContainer>>,
}

impl Entry {
    pub fn container(&self) -> Option<&Arc<EndedContainer>> {
        self.pinned.as_ref()?.container.as_ref()
    }

    /// Returns the bytes that count towards the limits. The task history already bounds the number
    /// of pinned logs, so they have no overhead.
    fn cost(&self) -> u64 {
        match self.pinned {
            Some(_) => self.bytes,
            None => self.bytes + self.task_bytes + OVERHEAD,
        }
    }
}

/// Unpins all but the newest [`TASK_HISTORY`] logs of each slot, counting its one-off tasks
/// separately. A log with a container stays: the cluster may keep a longer history. `logs` must be
/// oldest first.
pub(super) fn limit_pins(logs: &mut [Entry]) {
    let mut slots = BTreeMap::new();
    for log in logs.iter_mut().rev() {
        let Some(Pinned { task, container }) = log.pinned.as_deref() else {
            continue;
        };
        let count = slots
            .entry((task.service_id.clone(), task.slot, task.is_one_off()))
            .or_insert(0);
        *count += 1;
        if *count > TASK_HISTORY && container.is_none() {
            log.pinned = None;
        }
    }
}

/// Returns the numbers of the logs to delete. `logs` must be oldest first.
pub(super) fn surplus(
    logs: &[Entry],
    limits: LogRetention,
    room: Room,
    now: Duration,
) -> BTreeSet<u64> {
    let is_obsolete = |log: &&Entry| {
        log.pinned.is_none() && (log.bytes == 0 || now.saturating_sub(log.ended) >= limits.max_age)
    };
    let mut doomed: BTreeSet<u64> = logs
        .iter()
        .filter(is_obsolete)
        .map(|log| log.number)
        .collect();
    let unpinned = || logs.iter().filter(|log| log.pinned.is_none());
    // Unpinned logs get at most half of the bytes and inodes that would be free without them.
    let bytes = room.bytes.midpoint(unpinned().map(Entry::cost).sum());
    evict(unpinned(), Entry::cost, bytes, None, &mut doomed);
    let inodes = room.inodes.midpoint(unpinned().map(|_| INODES).sum());
    evict(unpinned(), |_| INODES, inodes, None, &mut doomed);
    let pinned = logs.iter().filter(|log| log.pinned.is_some());
    let newest = logs.last().map(|log| log.number);
    // An unpinned log never displaces a pinned one while the pinned ones fit.
    if let Some(left) = limits
        .max_bytes
        .checked_sub(pinned.clone().map(Entry::cost).sum())
    {
        evict(unpinned(), Entry::cost, left, newest, &mut doomed);
    } else {
        let all = unpinned().chain(pinned);
        evict(all, Entry::cost, limits.max_bytes, newest, &mut doomed);
    }
    doomed
}

/// Adds `logs` to `doomed` until the rest cost at most `budget`. Always takes the first log of the
/// service that costs most. Where that would be the `spared` log, the budget is exceeded instead.
fn evict<'a>(
    logs: impl DoubleEndedIterator<Item = &'a Entry> + Clone,
    cost: impl Fn(&Entry) -> u64,
    budget: u64,
    spared: Option<u64>,
    doomed: &mut BTreeSet<u64>,
) {
    let logs = logs.filter(|log| !doomed.contains(&log.number));
    let mut total: u64 = logs.clone().map(&cost).sum();
    if total <= budget {
        return;
    }
    // For each service: its total cost, and a stack of the numbers and costs of its logs.
    let mut services = BTreeMap::<&str, (u64, Vec<(u64, u64)>)>::new();
    for log in logs.rev() {
        let (sum, stack) = services.entry(&log.service_id).or_default();
        *sum += cost(log);
        stack.push((log.number, cost(log)));
    }
    let mut largest: BinaryHeap<_> = services.into_values().collect();
    while total > budget
        && let Some((sum, mut stack)) = largest.pop()
    {
        if let Some((number, freed)) = stack.pop() {
            if Some(number) != spared {
                doomed.insert(number);
            }
            total -= freed;
            largest.push((sum - freed, stack));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FREE: Room = Room {
        bytes: u64::MAX,
        inodes: u64::MAX,
        reserve: 0,
    };

    /// Builds logs, numbered from 0, from runs of (service, count, bytes per log).
    fn logs(runs: &[(&str, usize, u64)]) -> Vec<Entry> {
        let each = runs.iter().flat_map(|run| std::iter::repeat_n(*run, run.1));
        let entries = each.zip(0..).map(|((service, _, bytes), number)| Entry {
            number,
            task_id: "task".into(),
            service_id: service.into(),
            bytes,
            pinned: Some(Box::new(Pinned {
                task: Task {
                    service_id: service.to_owned(),
                    ..Task::default()
                },
                container: None,
            })),
            task_bytes: 0,
            first_line: Duration::ZERO,
            ended: Duration::ZERO,
        });
        let mut logs: Vec<Entry> = entries.collect();
        limit_pins(&mut logs);
        logs
    }

    fn deleted(logs: &[Entry], max_bytes: u64, room: Room, days: u64) -> Vec<u64> {
        let limits = LogRetention {
            max_bytes,
            ..LogRetention::default()
        };
        Vec::from_iter(surplus(
            logs,
            limits,
            room,
            Duration::from_secs(days * 86_400),
        ))
    }

    #[test]
    fn logs_beyond_the_history_expire_after_a_week_or_if_empty() {
        let logs = logs(&[("web", 1, 0), ("web", 7, 10)]);
        assert_eq!(deleted(&logs, 1 << 30, FREE, 6), [0]);
        assert_eq!(deleted(&logs, 1 << 30, FREE, 7), [0, 1, 2]);
    }

    #[test]
    fn an_upgrade_keeps_old_logs_that_fill_the_limit_on_a_full_disk() {
        let logs = logs(&[("web", 5, 10), ("db", 5, 10)]);
        assert!(deleted(&logs, 100, Room { bytes: 0, ..FREE }, 365).is_empty());
    }

    #[test]
    fn a_crash_loop_evicts_its_own_oldest_logs() {
        for (count, bytes) in [(50_000, 10), (5, 40 << 20)] {
            let logs = logs(&[("db", 20, 1 << 20), ("bad", count, bytes)]);
            let gone = deleted(&logs, 100 << 20, FREE, 0);
            assert!(!gone.is_empty());
            assert_eq!(gone, Vec::from_iter((20..).take(gone.len())));
        }
    }

    #[test]
    fn an_oversized_log_evicts_no_other_and_stays_only_while_it_is_the_newest() {
        let logs = logs(&[("a", 1, 5), ("b", 1, 900), ("c", 1, 5)]);
        assert!(deleted(&logs[..2], 50, FREE, 0).is_empty());
        assert_eq!(deleted(&logs, 50, FREE, 0), [1]);
    }

    #[test]
    fn logs_give_way_when_bytes_or_inodes_run_short() {
        let logs = logs(&[("web", 9, 10)]);
        for room in [Room { bytes: 0, ..FREE }, Room { inodes: 0, ..FREE }] {
            assert_eq!(deleted(&logs, 1 << 30, room, 0), [0, 1]);
        }
    }

    #[test]
    fn logs_beyond_the_history_displace_none_within_it() {
        let logs = logs(&[("db", 1, 90 << 20), ("web", 11, 1 << 20)]);
        assert_eq!(deleted(&logs, 100 << 20, FREE, 0), [1, 2]);
    }

    #[test]
    fn one_off_tasks_unpin_no_log_of_a_replica() {
        let mut runs = logs(&[("web", 5, 10)]);
        for run in &mut runs {
            run.pinned
                .as_mut()
                .unwrap()
                .task
                .one_off
                .get_or_insert_default();
        }
        let mut all = logs(&[("web", 1, 10)]);
        all.append(&mut runs);
        limit_pins(&mut all);
        assert!(all[0].pinned.is_some());
    }

    #[test]
    fn the_size_limit_of_the_logs_bounds_their_index() {
        let (logs, limit) = (logs(&[("crash", 2000, 1)]), 16 << 20);
        let unpinned = logs.iter().filter(|log| log.pinned.is_none()).count();
        let kept = unpinned - deleted(&logs, limit, FREE, 0).len();
        assert!(kept > 1000 && (kept * size_of::<Entry>()) as u64 <= limit / 128);
    }
}
