//! Continues a followed log once its node is reachable again, as after a restart of swarmd there.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use prost_types::Timestamp;
use swarm_proto::time::since_epoch;
use swarm_proto::v1::{LogLine, LogsRequest, LogsResponse};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::response::ApiError;

/// Delay before each attempt to open the log again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for the node, which may have to reboot.
const RETRY_PERIOD: Duration = Duration::from_secs(300);
/// How long a reopened log must stay open to count as resumed, if it has no new line.
const RESUMED_AFTER: Duration = Duration::from_secs(30);
const INTERRUPTED: &str = "log interrupted: the connection to the task's node was lost";

/// A log as its node sends it.
pub(super) type Batches = BoxStream<'static, Result<LogsResponse, Status>>;

/// How far a log has been read.
struct Position {
    /// The request for the rest of the log, which starts at the time of the last line.
    rest: LogsRequest,
    /// Number of lines with that time that have been passed on.
    passed: usize,
    /// How many of those the node is still to repeat.
    repeated: usize,
    /// When to give up on the last interruption; `None` once a new line has arrived.
    deadline: Option<Instant>,
}

impl Position {
    fn start(request: LogsRequest, now: Timestamp) -> Self {
        let rest = LogsRequest {
            since: match request.tail {
                Some(0)
                    if request
                        .since
                        .is_none_or(|it| since_epoch(&it) < since_epoch(&now)) =>
                {
                    Some(now)
                }
                _ => request.since,
            },
            tail: None,
            ..request
        };
        Self {
            rest,
            passed: 0,
            repeated: 0,
            deadline: None,
        }
    }

    /// Like [`Self::start`], for a log whose node was unreachable at that time. A tail would be
    /// counted from a later end, so it gives way to all lines since `now`.
    fn unopened(request: LogsRequest, now: Timestamp, failed_at: Instant) -> Self {
        let request = LogsRequest {
            tail: request.tail.map(|_| 0),
            ..request
        };
        Self {
            deadline: Some(failed_at + RETRY_PERIOD),
            ..Self::start(request, now)
        }
    }

    /// Moves past a line, and returns whether it is new.
    fn advance(&mut self, line: &LogLine) -> bool {
        if line.timestamp != self.rest.since {
            (self.rest.since, self.passed, self.repeated) = (line.timestamp, 0, 0);
        }
        let is_new = self.repeated == 0;
        if is_new {
            (self.passed, self.deadline) = (self.passed + 1, None);
        } else {
            self.repeated -= 1
        }
        is_new
    }

    /// Records the failure of a stream that was `opened` at that time. Returns whether this is a new
    /// interruption, rather than a failed attempt to resume after the last one.
    fn interrupt(&mut self, opened: Instant, now: Instant) -> bool {
        self.repeated = self.passed;
        let is_new = self.deadline.is_none() || now >= opened + RESUMED_AFTER;
        if is_new {
            self.deadline = Some(now + RETRY_PERIOD);
        }
        is_new
    }

    fn may_retry(&self, now: Instant) -> bool {
        self.rest.follow && self.deadline.is_some_and(|deadline| now < deadline)
    }
}

enum State {
    /// Holds the stream, and the time at which it was opened.
    Reading(Batches, Instant),
    Interrupted,
}

impl State {
    fn opened(batches: Batches) -> Self {
        Self::Reading(batches, Instant::now())
    }
}

/// Returns the lines of `batches`, the response to `request`, which was sent at `began`. An
/// interruption becomes a remark, after which a followed log goes on with what `reopen` returns.
/// That is `None` if the log is gone. A log that could not be opened begins with its interruption.
/// Sets `is_cut_off` if the log does not go on.
pub(super) fn resumed<F: Future<Output = Result<Option<Batches>, ApiError>>>(
    batches: Result<Batches, ApiError>,
    request: LogsRequest,
    began: Timestamp,
    reopen: impl Fn(LogsRequest) -> F,
    is_cut_off: Arc<AtomicBool>,
) -> impl Stream<Item = LogLine> {
    let (first, state, position) = match batches {
        Ok(batches) => (
            None,
            State::opened(batches),
            Position::start(request, began),
        ),
        Err(error) => (
            Some(unreadable(&error, began)),
            State::Interrupted,
            Position::unopened(request, began, Instant::now()),
        ),
    };
    let start = (Some(state), position, reopen, is_cut_off);
    let lines = stream::unfold(
        start,
        |(state, mut position, reopen, is_cut_off)| async move {
            let (lines, state) = match state? {
                State::Reading(mut batches, opened) => match batches.next().await? {
                    Ok(LogsResponse { mut lines }) => {
                        lines.retain(|line| position.advance(line));
                        (lines, Some(State::Reading(batches, opened)))
                    }
                    Err(status) => {
                        tracing::debug!(%status, task = position.rest.task, "a task's log stream was interrupted");
                        let now = Instant::now();
                        let is_new = position.interrupt(opened, now);
                        let state = position.may_retry(now).then_some(State::Interrupted);
                        let lines = match state {
                            _ if is_new => vec![remark(INTERRUPTED, SystemTime::now().into())],
                            Some(_) => Vec::new(),
                            None => vec![unreadable(&status.into(), SystemTime::now().into())],
                        };
                        (lines, state)
                    }
                },
                State::Interrupted => loop {
                    sleep(RETRY_INTERVAL).await;
                    let opening = reopen(position.rest.clone());
                    match opening.await {
                        Ok(batches) => break (Vec::new(), batches.map(State::opened)),
                        Err(_) if position.may_retry(Instant::now()) => {}
                        Err(error) => {
                            break (vec![unreadable(&error, SystemTime::now().into())], None);
                        }
                    }
                },
            };
            // A complete log has returned above.
            is_cut_off.fetch_or(state.is_none(), Ordering::Relaxed);
            Some((stream::iter(lines), (state, position, reopen, is_cut_off)))
        },
    );
    stream::iter(first).chain(lines.flatten())
}

/// Builds the remark about a log that cannot be opened.
pub(super) fn unreadable(error: &ApiError, at: Timestamp) -> LogLine {
    remark(
        &format!("cannot read the task's log: {}", error.message),
        at,
    )
}

/// Builds a synthetic stderr line that tells the user about a missing or interrupted log.
pub(super) fn remark(text: &str, at: Timestamp) -> LogLine {
    LogLine {
        stderr: true,
        timestamp: Some(at),
        data: format!("{}\n", swarm_text::escape(text)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    #[test]
    fn no_line_is_lost_or_repeated_wherever_the_log_is_interrupted() {
        let times = [1, 2, 2, 2, 3, 3];
        let log = times.map(|seconds| LogLine {
            timestamp: Some(at(seconds)),
            ..LogLine::default()
        });
        for cut in 0..=log.len() {
            let mut position = Position::start(LogsRequest::default(), at(9));
            assert!(log[..cut].iter().all(|line| position.advance(line)));
            position.interrupt(Instant::now(), Instant::now());
            let since = position.rest.since.unwrap_or_default().seconds;
            let again = (0..log.len()).filter(|index| times[*index] >= since);
            let new: Vec<_> = again
                .filter(|index| position.advance(&log[*index]))
                .collect();
            assert_eq!(new, Vec::from_iter(cut..log.len()));
        }
    }

    #[test]
    fn a_log_without_its_history_resumes_without_it() {
        let request = LogsRequest {
            tail: Some(0),
            ..LogsRequest::default()
        };
        for (since, expected) in [(None, 9), (Some(5), 9), (Some(12), 12)] {
            let since = since.map(at);
            let rest = Position::start(
                LogsRequest {
                    since,
                    ..request.clone()
                },
                at(9),
            )
            .rest;
            assert_eq!((rest.tail, rest.since), (None, Some(at(expected))));
        }
    }

    #[test]
    fn only_a_new_line_or_a_lasting_stream_extends_the_deadline() {
        let line = |seconds| LogLine {
            timestamp: Some(at(seconds)),
            ..LogLine::default()
        };
        for (second_line, open_for, is_resumed) in [
            (1, RETRY_INTERVAL, false),
            (2, RETRY_INTERVAL, true),
            (1, RESUMED_AFTER, true),
        ] {
            let request = LogsRequest {
                follow: true,
                ..LogsRequest::default()
            };
            let (mut position, start) = (Position::start(request, at(9)), Instant::now());
            position.advance(&line(1));
            assert!(position.interrupt(start, start) && position.may_retry(start));
            position.advance(&line(second_line));
            let now = start + RETRY_PERIOD;
            assert_eq!(position.interrupt(now - open_for, now), is_resumed);
            assert_eq!(position.may_retry(now), is_resumed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_log_that_cannot_be_opened_is_followed_once_its_node_is_back() {
        let down = || ApiError::from(Status::unavailable("down"));
        for (away_for, expected) in [(RETRY_PERIOD / 2, "late"), (RETRY_PERIOD * 2, "cannot")] {
            let back_at = Instant::now() + away_for;
            let reopen = |rest: LogsRequest| async move {
                assert_eq!((rest.tail, rest.since), (None, Some(at(9))));
                if Instant::now() < back_at {
                    return Err(down());
                }
                let lines = vec![remark("late", at(10))];
                Ok(Some(stream::iter([Ok(LogsResponse { lines })]).boxed()))
            };
            let request = LogsRequest {
                follow: true,
                tail: Some(20),
                ..LogsRequest::default()
            };
            let lines = resumed(Err(down()), request, at(9), reopen, Arc::default());
            let lines: Vec<_> = lines.map(|line| line.data).collect().await;
            assert_eq!(lines.len(), 2);
            assert!(lines[0].starts_with(b"cannot read the task's log"));
            assert!(lines[1].starts_with(expected.as_bytes()));
        }
    }

    #[tokio::test]
    async fn only_an_interrupted_log_is_cut_off() {
        let lost = Err(Status::unavailable("lost"));
        for (last, expected) in [(Ok(LogsResponse::default()), false), (lost, true)] {
            let (batches, is_cut_off) =
                (stream::iter([last]).boxed(), Arc::<AtomicBool>::default());
            let gone = |_| std::future::ready(Ok(None));
            resumed(
                Ok(batches),
                LogsRequest::default(),
                at(9),
                gone,
                Arc::clone(&is_cut_off),
            )
            .count()
            .await;
            assert_eq!(is_cut_off.load(Ordering::Relaxed), expected);
        }
    }
}
