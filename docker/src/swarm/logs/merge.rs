//! Merges finite logs in timestamp order.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{self, BoxStream, StreamExt as _};
use swarm_proto::time::since_epoch;
use swarm_proto::v1::LogLine;

/// Number of logs that are opened before their turn, to save round trips.
const READ_AHEAD: usize = 32;

/// A log line, with the `details` prefix that identifies its task.
type Line = (String, LogLine);
/// The lines of a log, which is opened on the first read.
pub(super) type Lines = BoxStream<'static, Line>;

struct Merge {
    /// The logs that are not open yet, by their start.
    waiting: VecDeque<(Duration, Lines)>,
    /// The open logs, by the time of their next line and then by the order of opening.
    open: BTreeMap<(Duration, usize), (Line, Lines)>,
    opened: usize,
}

impl Merge {
    async fn next(&mut self) -> Option<Line> {
        while let Some(start) = self.due() {
            let due = self.waiting.partition_point(|(at, _)| *at <= start);
            let count = self.waiting.len().min(due + READ_AHEAD);
            let logs: Vec<_> = self
                .waiting
                .drain(..count)
                .map(|(_, log)| log.into_future())
                .collect();
            for (line, rest) in join_all(logs).await {
                self.opened += 1;
                self.queue(self.opened, line, rest);
            }
        }
        let ((_, log), (line, mut rest)) = self.open.pop_first()?;
        let after = rest.next().await;
        self.queue(log, after, rest);
        Some(line)
    }

    /// Returns the start of the first waiting log, if that log may have the next line.
    fn due(&self) -> Option<Duration> {
        let (start, _) = self.waiting.front()?;
        let next = self.open.keys().next();
        next.is_none_or(|(at, _)| start <= at).then_some(*start)
    }

    fn queue(&mut self, log: usize, line: Option<Line>, rest: Lines) {
        if let Some(line) = line {
            let at = since_epoch(&line.1.timestamp.unwrap_or_default());
            self.open.insert((at, log), (line, rest));
        }
    }
}

/// Merges logs, each given with a time since the Unix epoch before which it has no line. A log is
/// opened only when the output nears that time, so a long series of tasks needs few streams.
pub(super) fn merged(mut logs: Vec<(Duration, Lines)>) -> Lines {
    logs.sort_by_key(|(start, _)| *start);
    let merge = Merge {
        waiting: logs.into(),
        open: BTreeMap::new(),
        opened: 0,
    };
    stream::unfold(merge, |mut merge| async move {
        Some((merge.next().await?, merge))
    })
    .boxed()
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    fn log(start: u64, times: Vec<i64>) -> (Duration, Lines) {
        let lines = times.into_iter().map(|seconds| {
            let timestamp = Some(prost_types::Timestamp { seconds, nanos: 0 });
            (
                seconds.to_string(),
                LogLine {
                    timestamp,
                    ..LogLine::default()
                },
            )
        });
        (Duration::from_secs(start), stream::iter(lines).boxed())
    }

    /// In <https://github.com/moby/moby/issues/40385>, old lines appear among the current ones.
    #[tokio::test]
    async fn lines_of_several_tasks_are_merged_by_time() {
        let mut logs = vec![log(0, vec![0, 201]), log(0, Vec::new())];
        logs.extend(
            (1..=100)
                .rev()
                .map(|at: i64| log(at.unsigned_abs(), vec![at, at + 100])),
        );
        let all: Vec<String> = merged(logs).map(|(text, _)| text).collect().await;
        assert_eq!(all, Vec::from_iter((0..=201).map(|at: i64| at.to_string())));
    }

    #[tokio::test]
    async fn a_later_log_is_not_opened_early() {
        let mut logs = Vec::from_iter((0..100).map(|at: i64| log(at.unsigned_abs(), vec![at])));
        let late = stream::once(ready(())).map(|()| -> Line { panic!("opened too early") });
        logs.push((Duration::MAX, late.boxed()));
        assert_eq!(merged(logs).take(50).count().await, 50);
    }
}
