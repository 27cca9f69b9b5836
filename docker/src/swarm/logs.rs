//! `docker service logs`: the output of tasks, wherever they run.
//!
//! Each node reads the logs of its own tasks, and all nodes are queried concurrently. A missing or
//! interrupted log is replaced by a line on stderr that gives the reason. If an interrupted log
//! cannot be resumed, the response also ends with an error.

mod merge;
mod resume;

use std::collections::{HashMap, HashSet};
use std::future::{pending, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{BufMut as _, Bytes, BytesMut};
use futures::stream::{self, StreamExt as _};
use http::StatusCode;
use parking_lot::Mutex;
use prost_types::Timestamp;
use swarm_docker_api::time::{parse_time, time};
use swarm_node_client::retained_logs::Found;
use swarm_proto::names::task_position;
use swarm_proto::time::{since_epoch, timestamp};
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_proto::v1::{
    GetServiceRequest, ListTasksRequest, LogLine, LogsRequest, ObjectKind, Task, TaskSpec,
    TaskState, WatchAction, WatchRequest, object,
};
use tokio::sync::OnceCell;
use tonic::transport::Channel as Connection;
use tonic::{Code, Status};

use self::merge::{Lines, merged};
use self::resume::{Batches, remark, resumed, unreadable};
use super::ended_tasks;
use crate::api::Api;
use crate::hijack::{Channel, MULTIPLEXED, RAW, error_frame, frame};
use crate::nodes::local;
use crate::request::{ApiRequest, Query};
use crate::response::{self, ApiError, ApiResponse, ApiResult};

/// Timeout for a node to open a log. One hung node delays the whole output by this long.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a followed log waits for lines that were written before its end time.
const LAST_LINE_TIMEOUT: Duration = Duration::from_secs(2);

/// The options of a logs request.
#[derive(Clone, Debug)]
pub struct LogQuery {
    stdout: bool,
    stderr: bool,
    timestamps: bool,
    details: bool,
    /// Whether the output of a terminal is framed too. Not part of Docker's API.
    frames: bool,
    /// Template for the per-task log requests. Its task ID is empty.
    pub request: LogsRequest,
}

impl LogQuery {
    /// Parses the options from a query.
    ///
    /// # Errors
    /// Fails if a value is invalid, or if neither stdout nor stderr is requested.
    pub fn of(query: &Query) -> Result<Self, ApiError> {
        let (stdout, stderr) = (query.flag("stdout"), query.flag("stderr"));
        if !stdout && !stderr {
            return Err(ApiError::bad_request(
                "Bad parameters: you must choose at least one stream",
            ));
        }
        let tail = match query.get("tail") {
            "" | "all" => None,
            text => {
                let number: i64 = text.parse().map_err(|_| {
                    ApiError::bad_request("tail value must be a positive integer or \"all\"")
                })?;
                // As in Docker, a negative number means all lines.
                u64::try_from(number).ok()
            }
        };
        let time = |name: &str| parse_time(query.get(name)).map_err(ApiError::bad_request);
        let until = time("until")?;
        let is_over = until.is_some_and(|until| time_until(&until).is_zero());
        Ok(Self {
            stdout,
            stderr,
            timestamps: query.flag("timestamps"),
            details: query.flag("details"),
            frames: query.flag("frames"),
            request: LogsRequest {
                task: String::new(),
                follow: query.flag("follow") && !is_over,
                tail,
                since: time("since")?,
                until,
                tail_from_until: false,
            },
        })
    }

    /// Ends followed `lines` once the time `until` has passed, and no more lines arrive.
    fn ending_on_time(&self, lines: Lines) -> Lines {
        let Some(until) = self.request.until.filter(|_| self.request.follow) else {
            return lines;
        };
        let lines = stream::unfold(lines, move |mut lines| async move {
            let patience = time_until(&until).saturating_add(LAST_LINE_TIMEOUT);
            let line = tokio::time::timeout(patience, lines.next()).await.ok()??;
            Some((line, lines))
        });
        lines.boxed()
    }

    /// Formats one log line, with the `details` prefix if the client asked for it. If `framed` is
    /// true, adds Docker's multiplexing header. Returns `None` if the client did not request the
    /// line's stream (stdout or stderr).
    #[must_use]
    pub fn written(&self, line: &LogLine, details: &str, framed: bool) -> Option<Bytes> {
        if !(if line.stderr {
            self.stderr
        } else {
            self.stdout
        }) {
            return None;
        }
        let mut text = BytesMut::with_capacity(line.data.len() + 64);
        if self.timestamps {
            text.put_slice(exact_time(line).as_bytes());
            text.put_u8(b' ');
        }
        if self.details {
            text.put_slice(details.as_bytes());
            text.put_u8(b' ');
        }
        text.put_slice(&line.data);
        let channel = if line.stderr {
            Channel::Stderr
        } else {
            Channel::Stdout
        };
        Some(if framed {
            frame(channel, &text)
        } else {
            text.freeze()
        })
    }
}

/// Returns the time left until `at`; zero if it has passed.
fn time_until(at: &Timestamp) -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch(at).saturating_sub(now.unwrap_or_default())
}

/// Formats a line's timestamp with nine decimal places, as Docker does in logs.
fn exact_time(line: &LogLine) -> String {
    let whole = line.timestamp.map(|at| Timestamp { nanos: 0, ..at });
    let nanos = line.timestamp.map_or(0, |at| at.nanos);
    format!("{}.{nanos:09}Z", time(whole.as_ref()).trim_end_matches('Z'))
}

/// `service logs`
pub async fn of_service(req: ApiRequest) -> ApiResult {
    let wanted = LogQuery::of(&req.query)?;
    let r#ref = req.variable("id").to_owned();
    let mut control = req.api.control();
    let service = control.get_service(GetServiceRequest { r#ref }).await?;
    let service = service.into_inner();
    let readers = Readers::new(&req);
    let is_cut_off = Arc::clone(&readers.is_cut_off);
    let request = wanted.request.clone();
    // Read the state first, so that a task that leaves it meanwhile is found on its node.
    let tasks = ListTasksRequest {
        services: vec![service.id.clone()],
        with_one_offs: true,
        ..ListTasksRequest::default()
    };
    let mut tasks = req.api.tasks(tasks).await?;
    let ended = tokio::select! {
        biased;
        ended = ended_tasks::of_service(&req.api, &service, &request) => ended?,
        never = readers.connect_ahead(&tasks) => never,
    };
    // A client that asks for slots inspects no task, so it also accepts a line without one.
    let no_task = readers.with_slots.then(Task::default);
    let omissions = stream::iter(omissions(
        &ended,
        tasks.first().or(no_task.as_ref()),
        readers.began,
    ));
    let known: HashSet<String> = ended
        .tasks
        .iter()
        .map(|(_, task)| task.id.clone())
        .collect();
    tasks.retain(|task| !request.follow && !known.contains(&task.id));
    let finite = LogsRequest {
        follow: false,
        ..request.clone()
    };
    let logs: Vec<_> = tasks
        .into_iter()
        .map(|task| (Duration::ZERO, task))
        .chain(ended.tasks)
        .map(|(start, task)| (start, readers.clone().shown(task, finite.clone())))
        .collect();
    let lines = if request.follow {
        let live = followed(readers, service.id, request, known).await?;
        merged(logs)
            .chain(omissions)
            .chain(wanted.ending_on_time(live))
            .boxed()
    } else {
        merged(logs).chain(omissions).boxed()
    };
    Ok(written(
        wanted,
        service.spec.and_then(|spec| spec.task).as_deref(),
        lines,
        is_cut_off,
    ))
}

/// Returns remarks about the logs that `ended` lacks. Clients require a task for each line, so they
/// are attributed to the oldest ended task, or else to `other`.
fn omissions(ended: &Found, other: Option<&Task>, at: Timestamp) -> Vec<(String, LogLine)> {
    let oldest = ended.tasks.last();
    let Some(task) = oldest.map(|(_, task)| task).or(other) else {
        return Vec::new();
    };
    let truncation = oldest.filter(|_| ended.truncated).map(|(start, _)| {
        format!(
            "only the newest {} ended tasks are shown; for earlier ones, use `swarm service logs --until {}`",
            ended.tasks.len(),
            time(Some(&timestamp(*start)))
        )
    });
    let texts = ended.failures.iter().chain(&truncation);
    texts
        .map(|text| (details(task, false), remark(text, at)))
        .collect()
}

/// `service logs` for one task.
pub async fn of_task(req: ApiRequest) -> ApiResult {
    let wanted = LogQuery::of(&req.query)?;
    let task = ended_tasks::find_task(&req.api, req.variable("id")).await?;
    let readers = Readers::new(&req);
    let lines = readers
        .opened(&task, wanted.request.clone(), IfUnreachable::Fail)
        .await?;
    let lines = wanted.ending_on_time(lines.unwrap_or_else(|| stream::empty().boxed()));
    Ok(written(
        wanted,
        task.spec.as_deref(),
        lines,
        readers.is_cut_off,
    ))
}

fn written(
    wanted: LogQuery,
    spec: Option<&TaskSpec>,
    lines: Lines,
    is_cut_off: Arc<AtomicBool>,
) -> ApiResponse {
    let container = spec.and_then(|spec| spec.container.as_ref());
    let framed = wanted.frames || !container.is_some_and(|container| container.tty);
    let pieces =
        lines.filter_map(move |(details, line)| ready(wanted.written(&line, &details, framed)));
    let end = stream::once(async move {
        // The output of a terminal has no frames, so it cannot carry an error.
        (framed && is_cut_off.load(Ordering::Relaxed))
            .then(|| error_frame("the log is incomplete: the connection to a task's node was lost"))
    });
    let pieces = pieces.chain(end.filter_map(ready));
    response::stream(if framed { MULTIPLEXED } else { RAW }, pieces)
}

/// Reads logs from nodes over one connection per node. Clones share the connections.
#[derive(Clone)]
struct Readers {
    api: Arc<Api>,
    nodes: Arc<Mutex<HashMap<String, Arc<OnceCell<Reader>>>>>,
    /// Whether the details end with the slot, which saves the client a request for each task.
    with_slots: bool,
    /// Whether a log was interrupted and could not be resumed.
    is_cut_off: Arc<AtomicBool>,
    /// When the request arrived. A remark about a missing log has this time, because a client that
    /// follows the log afterwards skips the lines that are older than the last one it has printed.
    began: Timestamp,
}

/// A client for a node, or the error from connecting to it.
type Reader = Result<NodeLocalClient<Connection>, ApiError>;

/// What to do if a task's node cannot be reached when its log is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfUnreachable {
    Fail,
    /// Report it in the log, and follow the log once the node is back.
    Wait,
}

/// Whether the error of a request to a node may be due to the connection.
fn may_pass(error: &ApiError) -> bool {
    error.status.is_server_error() && error.status != StatusCode::NOT_IMPLEMENTED
}

impl Readers {
    fn new(req: &ApiRequest) -> Self {
        Self {
            api: Arc::clone(&req.api),
            with_slots: req.query.flag("slots"),
            nodes: Arc::default(),
            is_cut_off: Arc::default(),
            began: SystemTime::now().into(),
        }
    }

    /// Returns readers for the same response that make new connections.
    fn reconnected(&self) -> Self {
        Self {
            nodes: Arc::default(),
            ..self.clone()
        }
    }

    async fn of(&self, node: &str) -> Reader {
        let reader = Arc::clone(self.nodes.lock().entry(node.to_owned()).or_default());
        let connected =
            reader.get_or_init(async || Ok(local(self.api.connections()?, node).await?));
        connected.await.clone()
    }

    /// Connects to the nodes of the running `tasks` until it is dropped. An attempt that is
    /// unfinished by then is repeated when a log is opened.
    async fn connect_ahead(&self, tasks: &[Task]) -> ! {
        let attempts: Vec<_> = tasks
            .iter()
            .filter(|task| task.state() == TaskState::Running)
            .map(|task| self.of(&task.node_id))
            .collect();
        futures::future::join_all(attempts).await;
        pending().await
    }

    /// Opens a task's log. Returns `None` if the task has never run or its log is gone.
    async fn opened(
        &self,
        task: &Task,
        request: LogsRequest,
        unreachable: IfUnreachable,
    ) -> Result<Option<Lines>, ApiError> {
        if task.node_id.is_empty() {
            return Ok(None);
        }
        let driver = task.spec.as_ref().and_then(|spec| spec.log_driver.as_ref());
        if driver.is_some_and(|driver| driver.name == "none") {
            return Err(ApiError::unsupported(
                "configured logging driver does not support reading",
            ));
        }
        let request = LogsRequest {
            task: task.id.clone(),
            tail_from_until: true,
            ..request
        };
        let batches = match self.batches(&task.node_id, request.clone()).await {
            Ok(Some(batches)) => Ok(batches),
            Ok(None) => return Ok(None),
            Err(error) if unreachable == IfUnreachable::Wait && may_pass(&error) => Err(error),
            Err(error) => return Err(error),
        };
        let (readers, node_id) = (self.reconnected(), task.node_id.clone());
        let reopen = move |request| {
            // The connection that these readers share is the one that was lost.
            let (readers, node_id) = (readers.reconnected(), node_id.clone());
            async move { readers.batches(&node_id, request).await }
        };
        let details = details(task, self.with_slots);
        let lines = resumed(
            batches,
            request,
            self.began,
            reopen,
            Arc::clone(&self.is_cut_off),
        );
        Ok(Some(lines.map(move |line| (details.clone(), line)).boxed()))
    }

    /// Requests a log from a node. Returns `None` if the node does not have it.
    async fn batches(
        &self,
        node_id: &str,
        request: LogsRequest,
    ) -> Result<Option<Batches>, ApiError> {
        let opening = async { Ok::<_, ApiError>(self.of(node_id).await?.logs(request).await) };
        let limit = self.api.connections()?.timeout(OPEN_TIMEOUT);
        let opened = tokio::time::timeout(limit, opening).await;
        let timed_out = |_| {
            ApiError::from(Status::unavailable(
                "the task's node did not respond in time",
            ))
        };
        match opened.map_err(timed_out)?? {
            Ok(batches) => Ok(Some(batches.into_inner().boxed())),
            Err(status) if matches!(status.code(), Code::NotFound | Code::FailedPrecondition) => {
                Ok(None)
            }
            Err(status) => Err(status.into()),
        }
    }

    /// Opens a task's log lazily, on first read. If that fails, yields one log line with the error.
    fn shown(self, task: Task, request: LogsRequest) -> Lines {
        let unreachable = if request.follow && task.state() == TaskState::Running {
            IfUnreachable::Wait
        } else {
            IfUnreachable::Fail
        };
        let opening = async move {
            let lines = self.opened(&task, request, unreachable).await;
            lines.unwrap_or_else(|error| {
                Some(
                    stream::iter([(
                        details(&task, self.with_slots),
                        unreadable(&error, self.began),
                    )])
                    .boxed(),
                )
            })
        };
        let lines = stream::once(opening).filter_map(ready);
        lines.flatten().boxed()
    }
}

/// Follows the logs of a service's current and future tasks, except for the `known` ones.
async fn followed(
    readers: Readers,
    service: String,
    request: LogsRequest,
    mut known: HashSet<String>,
) -> Result<Lines, ApiError> {
    let watch_request = WatchRequest {
        with_one_offs: true,
        kinds: vec![ObjectKind::Task.into()],
        service_ids: vec![service],
        ..WatchRequest::default()
    };
    let api = Arc::clone(&readers.api);
    let watch = api
        .control()
        .watch(watch_request.clone())
        .await?
        .into_inner();
    let changes = stream::unfold(watch, move |mut watch| {
        let (api, watch_request) = (Arc::clone(&api), watch_request.clone());
        async move {
            loop {
                match watch.message().await {
                    Ok(message) => return Some((message?.events, watch)),
                    // The watch fell behind a slow client. Restart it, which resends all tasks.
                    Err(status) if status.code() == Code::Aborted => {
                        watch = api
                            .control()
                            .watch(watch_request.clone())
                            .await
                            .ok()?
                            .into_inner();
                    }
                    Err(_) => return None,
                }
            }
        }
    });
    let logs = changes.flat_map(stream::iter).filter_map(move |event| {
        let there = event.action() == WatchAction::Snapshot;
        let task = match event.object.and_then(|object| object.object) {
            Some(object::Object::Task(task)) => Some(task),
            _ => None,
        };
        let has_run = |task: &Task| task.state() >= TaskState::Running && !task.node_id.is_empty();
        let new = task.filter(|task| has_run(task) && known.insert(task.id.clone()));
        ready(new.map(|task| {
            if there {
                readers.clone().shown(task, request.clone())
            } else {
                // Read a new task's log from the start. Connect anew, because an earlier failure to
                // reach the node is cached and may no longer apply.
                readers.reconnected().shown(
                    task,
                    LogsRequest {
                        follow: true,
                        until: request.until,
                        ..LogsRequest::default()
                    },
                )
            }
        }))
    });
    Ok(logs.flatten_unordered(None).boxed())
}

/// Formats a log line's `details` prefix: the node, service and task IDs. Clients display it as
/// `web.1.<task>@<node>`.
fn details(task: &Task, with_slot: bool) -> String {
    let ids = format!(
        "com.docker.swarm.node.id={},com.docker.swarm.service.id={},com.docker.swarm.task.id={}",
        task.node_id, task.service_id, task.id
    );
    if with_slot {
        if task.is_one_off() {
            format!("{ids},slot={}", task_position(task))
        } else {
            format!("{ids},slot={}", task.slot)
        }
    } else {
        ids
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(seconds: i64, text: &'static str) -> (String, LogLine) {
        let line = LogLine {
            stderr: text.starts_with('!'),
            timestamp: Some(Timestamp { seconds, nanos: 7 }),
            data: text.into(),
        };
        ("a=1".to_owned(), line)
    }

    #[test]
    fn a_truncated_log_says_how_to_read_the_rest() {
        let mut ended = Found {
            tasks: vec![(Duration::from_secs(60), Task::default())],
            ..Found::default()
        };
        assert!(omissions(&ended, None, Timestamp::default()).is_empty());
        ended.truncated = true;
        let (_, line) = omissions(&ended, None, Timestamp::default()).remove(0);
        assert!(line.stderr && line.data.ends_with(b"--until 1970-01-01T00:01:00Z`\n"));
    }

    #[test]
    fn timestamps_and_details_prefix_a_line() {
        let wanted = |query: &str| LogQuery::of(&Query::parse(query));
        let written = |query: &str, text, framed| {
            let (details, line) = line(0, text);
            let written = wanted(query).unwrap().written(&line, &details, framed);
            written.map(|bytes| String::from_utf8(bytes.to_vec()).unwrap())
        };
        assert_eq!(
            written("stdout=1&timestamps=1&details=1", "hi\n", false).unwrap(),
            "1970-01-01T00:00:00.000000007Z a=1 hi\n"
        );
        assert_eq!(written("stdout=1", "!error", false), None);
        assert_eq!(
            written("stderr=1", "!x", true).unwrap(),
            "\u{2}\0\0\0\0\0\0\u{2}!x"
        );
        assert!(wanted("follow=1").is_err());
        assert!(wanted("stdout=1&tail=x").is_err());
        assert_eq!(wanted("stdout=1&tail=-1").unwrap().request.tail, None);
    }

    #[tokio::test]
    async fn a_log_that_is_cut_off_ends_with_an_error_frame() {
        use http_body_util::BodyExt as _;
        for (is_cut_off, next_stream) in [(false, None), (true, Some(&3))] {
            let wanted = LogQuery::of(&Query::parse("stdout=1")).unwrap();
            let lines = stream::iter([line(1, "a")]).boxed();
            let response = written(wanted, None, lines, Arc::new(is_cut_off.into()));
            let body = response.into_body().collect().await.unwrap().to_bytes();
            assert_eq!(body.get(frame(Channel::Stdout, b"a").len()), next_stream);
        }
    }
}
