//! Continues a followed log after the connection to its node was lost, as when swarmd restarts
//! there.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use prost_types::Timestamp;
use swarm_proto::v1::{LogLine, LogsRequest, LogsResponse};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::response::ApiError;

/// Delay before each attempt to open the log again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for the node, which may have to reboot.
const RETRY_PERIOD: Duration = Duration::from_secs(300);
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
}

impl Position {
    fn start(request: LogsRequest, now: Timestamp) -> Self {
        let rest = LogsRequest {
            since: match request.tail {
                Some(0) => Some(now),
                _ => request.since,
            },
            tail: None,
            ..request
        };
        Self {
            rest,
            passed: 0,
            repeated: 0,
        }
    }

    /// Moves past a line, and returns whether it is new.
    fn advance(&mut self, line: &LogLine) -> bool {
        if line.timestamp != self.rest.since {
            (self.rest.since, self.passed, self.repeated) = (line.timestamp, 0, 0);
        }
        let is_new = self.repeated == 0;
        match is_new {
            true => self.passed += 1,
            false => self.repeated -= 1,
        }
        is_new
    }
}

enum State {
    Reading(Batches),
    Interrupted,
}

/// Returns the lines of `batches`, the response to `request`. An interruption becomes a remark,
/// after which a followed log goes on with what `reopen` returns. That is `None` if the log is gone.
/// Sets `is_cut_off` if the log does not go on.
pub(super) fn resumed<F: Future<Output = Result<Option<Batches>, ApiError>>>(
    batches: Batches,
    request: LogsRequest,
    reopen: impl Fn(LogsRequest) -> F,
    is_cut_off: Arc<AtomicBool>,
) -> impl Stream<Item = LogLine> {
    let position = Position::start(request, SystemTime::now().into());
    let start = (Some(State::Reading(batches)), position, reopen, is_cut_off);
    let lines = stream::unfold(
        start,
        |(state, mut position, reopen, is_cut_off)| async move {
            let (lines, state) = match state? {
                State::Reading(mut batches) => match batches.next().await? {
                    Ok(LogsResponse { mut lines }) => {
                        lines.retain(|line| position.advance(line));
                        (lines, Some(State::Reading(batches)))
                    }
                    Err(status) => {
                        tracing::debug!(%status, task = position.rest.task, "a task's log stream was interrupted");
                        let state = position.rest.follow.then_some(State::Interrupted);
                        (vec![remark(INTERRUPTED)], state)
                    }
                },
                State::Interrupted => {
                    position.repeated = position.passed;
                    let deadline = Instant::now() + RETRY_PERIOD;
                    loop {
                        sleep(RETRY_INTERVAL).await;
                        let opening = reopen(position.rest.clone());
                        match opening.await {
                            Ok(batches) => break (Vec::new(), batches.map(State::Reading)),
                            Err(_) if Instant::now() < deadline => {}
                            Err(error) => break (vec![unreadable(&error)], None),
                        }
                    }
                }
            };
            // A complete log has returned above.
            is_cut_off.fetch_or(state.is_none(), Ordering::Relaxed);
            Some((stream::iter(lines), (state, position, reopen, is_cut_off)))
        },
    );
    lines.flatten()
}

/// Builds the remark about a log that cannot be opened.
pub(super) fn unreadable(error: &ApiError) -> LogLine {
    remark(&format!("cannot read the task's log: {}", error.message))
}

/// Builds a synthetic stderr line that tells the user about a missing or interrupted log.
fn remark(text: &str) -> LogLine {
    LogLine {
        stderr: true,
        timestamp: Some(SystemTime::now().into()),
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
            position.repeated = position.passed;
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
        let rest = Position::start(request, at(9)).rest;
        assert_eq!((rest.tail, rest.since), (None, Some(at(9))));
    }

    #[tokio::test]
    async fn only_an_interrupted_log_is_cut_off() {
        let lost = Err(Status::unavailable("lost"));
        for (last, expected) in [(Ok(LogsResponse::default()), false), (lost, true)] {
            let (batches, is_cut_off) =
                (stream::iter([last]).boxed(), Arc::<AtomicBool>::default());
            let gone = |_| std::future::ready(Ok(None));
            resumed(
                batches,
                LogsRequest::default(),
                gone,
                Arc::clone(&is_cut_off),
            )
            .count()
            .await;
            assert_eq!(is_cut_off.load(Ordering::Relaxed), expected);
        }
    }
}
