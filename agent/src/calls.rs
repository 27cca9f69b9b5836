//! Lists the outbound connections of this node's tasks, on request.
//!
//! Reading one task makes the kernel scan hash tables that all namespaces share, which takes
//! milliseconds. A node with hundreds of tasks therefore reads only some of them per request, and
//! reuses its earlier results for the others.

mod open;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use swarm_network::connection_rates;
use swarm_proto::TaskId;
use swarm_proto::v1::TaskCalls;

/// Time after which a request stops reading further tasks.
const READ_TIME_MAX: Duration = Duration::from_millis(500);
/// Age below which a task's result is reused, which bounds the cost of frequent requests.
const FRESH: Duration = Duration::from_secs(1);
/// Age after which a task's result is no longer reported.
const EXPIRED: Duration = Duration::from_secs(300);
/// Maximum number of rates in a response, shared evenly between the tasks. They take under 2 MB.
const RATES_MAX: usize = 32_000;

/// The latest result for each task, and when it was read.
#[derive(Debug, Default)]
pub struct CallReader(BTreeMap<TaskId, (Instant, TaskCalls)>);

impl CallReader {
    /// Returns the connections of the `running` tasks, given with a PID each. Blocks the thread.
    pub fn list(&mut self, running: &BTreeMap<TaskId, i32>) -> Vec<TaskCalls> {
        let rates_max = RATES_MAX / running.len().max(1);
        self.refresh(running, Instant::now, |task, pid| {
            read(task, pid, rates_max)
        });
        self.0.values().map(|(_, calls)| calls.clone()).collect()
    }

    /// Reads tasks until the time is up, starting with those that have waited longest.
    fn refresh(
        &mut self,
        running: &BTreeMap<TaskId, i32>,
        clock: impl Fn() -> Instant,
        read: impl Fn(&TaskId, i32) -> TaskCalls,
    ) {
        let begun = clock();
        self.0
            .retain(|task, (at, _)| running.contains_key(task) && begun - *at < EXPIRED);
        let mut due: Vec<_> = running
            .iter()
            .map(|(task, pid)| (self.0.get(task).map(|(at, _)| *at), task, *pid))
            .filter(|(at, ..)| at.is_none_or(|at| begun - at >= FRESH))
            .collect();
        due.sort_unstable();
        for (_, task, pid) in due {
            if clock() - begun >= READ_TIME_MAX {
                break;
            }
            self.0.insert(task.clone(), (begun, read(task, pid)));
        }
    }
}

fn read(task: &TaskId, pid: i32, rates_max: usize) -> TaskCalls {
    let rates = connection_rates::of_process(pid)
        .inspect_err(|error| tracing::debug!(%task, %error, "cannot read a task's conntrack table"))
        .unwrap_or_default();
    TaskCalls {
        task_id: task.to_string(),
        connections: by_address(open::of_process(pid)).collect(),
        rates: by_address(highest(rates, rates_max)).collect(),
    }
}

fn highest(mut rates: Vec<(SocketAddr, f64)>, count: usize) -> Vec<(SocketAddr, f64)> {
    rates.sort_by(|(_, one), (_, other)| other.total_cmp(one));
    rates.truncate(count);
    rates
}

fn by_address<T>(
    values: impl IntoIterator<Item = (SocketAddr, T)>,
) -> impl Iterator<Item = (String, T)> {
    let values = values.into_iter();
    values.map(|(destination, value)| (destination.to_string(), value))
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    #[test]
    fn slow_reads_take_turns_and_ended_tasks_are_dropped() {
        let (now, mut reader) = (Cell::new(Instant::now()), CallReader::default());
        let mut request = |pause: Duration, pids: &[i32]| {
            now.set(now.get() + pause);
            let running = pids
                .iter()
                .map(|pid| (format!("t{pid}").as_str().into(), *pid));
            let read = RefCell::new(Vec::new());
            let slowly = |_: &TaskId, pid| {
                now.set(now.get() + READ_TIME_MAX / 2);
                read.borrow_mut().push(pid);
                TaskCalls::default()
            };
            reader.refresh(&running.collect(), || now.get(), slowly);
            (read.take(), reader.0.len())
        };
        assert_eq!(request(FRESH, &[1, 2, 3]), (vec![1, 2], 2));
        assert_eq!(request(FRESH, &[1, 2, 3]), (vec![3, 1], 3));
        assert_eq!(request(Duration::ZERO, &[2, 3]), (vec![2], 2));
        assert_eq!(request(EXPIRED, &[1, 2, 3]), (vec![1, 2], 2));
    }

    #[test]
    fn the_busiest_destinations_are_kept() {
        let rate = |port: u16| (SocketAddr::from(([10, 0, 0, 1], port)), f64::from(port));
        assert_eq!(highest([1, 3, 2].map(rate).into(), 2), [3, 2].map(rate));
    }
}
