//! `docker service logs`: the output of tasks, wherever they run.
//!
//! Each node reads the logs of its own tasks, and all are asked at once. In the place of a log that is missing, or breaks
//! off, is a line on standard error that says why.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use futures::future::join_all;
use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_proto::v1::{
    GetServiceRequest, GetTaskRequest, ListTasksRequest, LogLine, LogsRequest, ObjectKind, Task,
    TaskSpec, TaskState, WatchAction, WatchRequest, object,
};
use tokio::sync::OnceCell;
use tonic::transport::Channel as Connection;
use tonic::{Code, Status};

use crate::Api;
use crate::answer::{self, Answer, Refusal, Reply};
use crate::call::{Call, Query};
use crate::fields::{parse_time, time};
use crate::hijack::{Channel, MULTIPLEXED, RAW, frame};
use crate::nodes::local;

/// For a node to begin with a log. Longer: so long everybody waits for one that hangs.
const OPEN_WITHIN: Duration = Duration::from_secs(10);

/// What a client wants to see of logs.
#[derive(Clone, Debug)]
pub struct Wanted {
    stdout: bool,
    stderr: bool,
    timestamps: bool,
    details: bool,
    /// As for one task.
    pub request: LogsRequest,
}

impl Wanted {
    /// As the query says.
    ///
    /// # Errors
    /// A value makes no sense, or neither of the two streams is wanted.
    pub fn of(query: &Query) -> Result<Self, Refusal> {
        let (stdout, stderr) = (query.flag("stdout"), query.flag("stderr"));
        if !stdout && !stderr {
            return Err(Refusal::bad(
                "Bad parameters: you must choose at least one stream",
            ));
        }
        let tail = match query.get("tail") {
            "" | "all" => None,
            text => {
                let number: i64 = text.parse().map_err(|_| {
                    Refusal::bad("tail value must be a positive integer or \"all\"")
                })?;
                // Docker takes a negative number for all.
                u64::try_from(number).ok()
            }
        };
        let time = |name: &str| parse_time(query.get(name)).map_err(Refusal::bad);
        Ok(Self {
            stdout,
            stderr,
            timestamps: query.flag("timestamps"),
            details: query.flag("details"),
            request: LogsRequest {
                task: String::new(),
                follow: query.flag("follow"),
                tail,
                since: time("since")?,
                until: time("until")?,
            },
        })
    }

    /// One line as the client wants it; `None` if it is of a stream that is not wanted. `details` are told before the
    /// line, `framed` says whether there is a frame around it.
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
        Some(match framed {
            true => frame(channel, &text),
            false => text.freeze(),
        })
    }
}

/// With all nine digits after the point, as Docker writes it here.
fn exact_time(line: &LogLine) -> String {
    let whole = line
        .timestamp
        .map(|at| prost_types::Timestamp { nanos: 0, ..at });
    let nanos = line.timestamp.map_or(0, |at| at.nanos);
    format!("{}.{nanos:09}Z", time(whole.as_ref()).trim_end_matches('Z'))
}

/// Lines of one task, each with its details.
type Lines = BoxStream<'static, (String, LogLine)>;

/// `service logs`
pub async fn of_service(call: Call) -> Reply {
    let wanted = Wanted::of(&call.query)?;
    let r#ref = call.variable("id").to_owned();
    let mut control = call.api.control();
    let service = control.get_service(GetServiceRequest { r#ref }).await?;
    let service = service.into_inner();
    let readers = Readers::new(&call.api);
    let request = wanted.request.clone();
    let lines = match request.follow {
        true => followed(readers, service.id, request).await?,
        false => {
            let tasks = ListTasksRequest {
                services: vec![service.id],
                ..ListTasksRequest::default()
            };
            let tasks = call.api.tasks(tasks).await?.into_iter();
            let logs = tasks.map(move |task| readers.clone().shown(task, request.clone()));
            merged(logs.collect())
        }
    };
    Ok(written(
        wanted,
        service.spec.and_then(|spec| spec.task).as_deref(),
        lines,
    ))
}

/// The same for one task.
pub async fn of_task(call: Call) -> Reply {
    let wanted = Wanted::of(&call.query)?;
    let r#ref = call.variable("id").to_owned();
    let mut control = call.api.control();
    let task = control.get_task(GetTaskRequest { r#ref }).await?;
    let task = task.into_inner();
    let readers = Readers::new(&call.api);
    let lines = readers.opened(&task, wanted.request.clone()).await?;
    let lines = lines.unwrap_or_else(|| stream::empty().boxed());
    Ok(written(wanted, task.spec.as_deref(), lines))
}

fn written(wanted: Wanted, spec: Option<&TaskSpec>, lines: Lines) -> Answer {
    let container = spec.and_then(|spec| spec.container.as_ref());
    let framed = !container.is_some_and(|container| container.tty);
    let pieces =
        lines.filter_map(move |(details, line)| ready(wanted.written(&line, &details, framed)));
    answer::stream(if framed { MULTIPLEXED } else { RAW }, pieces)
}

/// Reads logs at their nodes: those of one node on one connection. Clones share it.
#[derive(Clone)]
struct Readers {
    api: Arc<Api>,
    nodes: Arc<Mutex<HashMap<String, Arc<OnceCell<Reader>>>>>,
}

/// A node, or why it cannot be asked.
type Reader = Result<NodeLocalClient<Connection>, Refusal>;

impl Readers {
    fn new(api: &Arc<Api>) -> Self {
        let (api, nodes) = (Arc::clone(api), Arc::default());
        Self { api, nodes }
    }

    async fn of(&self, node: &str) -> Reader {
        let reader = Arc::clone(self.nodes.lock().entry(node.to_owned()).or_default());
        let connected = reader.get_or_init(async || local(self.api.connections()?, node).await);
        connected.await.clone()
    }

    /// The log of a task; `None` if it has never run, or its log is gone.
    async fn opened(&self, task: &Task, request: LogsRequest) -> Result<Option<Lines>, Refusal> {
        if task.node_id.is_empty() {
            return Ok(None);
        }
        let driver = task.spec.as_ref().and_then(|spec| spec.log_driver.as_ref());
        if driver.is_some_and(|driver| driver.name == "none") {
            return Err(Refusal::unsupported(
                "configured logging driver does not support reading",
            ));
        }
        let request = LogsRequest {
            task: task.id.clone(),
            ..request
        };
        let opening = async { Ok::<_, Refusal>(self.of(&task.node_id).await?.logs(request).await) };
        let opened = tokio::time::timeout(OPEN_WITHIN, opening).await;
        let silent = |_| Refusal::from(Status::unavailable("its node does not answer in time"));
        let lines = match opened.map_err(silent)?? {
            Ok(lines) => lines.into_inner(),
            Err(status) if matches!(status.code(), Code::NotFound | Code::FailedPrecondition) => {
                return Ok(None);
            }
            Err(status) => return Err(status.into()),
        };
        let task = task.clone();
        let lines = lines.flat_map(move |lines| {
            let lines = match lines {
                Ok(lines) => lines.lines,
                Err(status) => {
                    tracing::debug!(%status, task = task.id, "a log breaks off");
                    vec![remark(
                        "the log breaks off here: the connection to its node has ended",
                    )]
                }
            };
            let details = details(&task);
            stream::iter(lines.into_iter().map(move |line| (details.clone(), line)))
        });
        Ok(Some(lines.boxed()))
    }

    /// The same, with a line that says why if it cannot be had. It is asked for when it is read.
    fn shown(self, task: Task, request: LogsRequest) -> Lines {
        let opening = async move {
            let lines = self.opened(&task, request).await;
            lines.unwrap_or_else(|refusal| {
                let line = remark(&format!("the log is missing: {}", refusal.message));
                Some(stream::iter([(details(&task), line)]).boxed())
            })
        };
        let lines = stream::once(opening).filter_map(ready);
        lines.flatten().boxed()
    }
}

/// What is said about a log, between its lines.
fn remark(text: &str) -> LogLine {
    let now = jiff::Timestamp::now();
    LogLine {
        stderr: true,
        timestamp: Some(prost_types::Timestamp {
            seconds: now.as_second(),
            nanos: now.subsec_nanosecond(),
        }),
        data: format!("{}\n", swarm_text::escape(text)).into(),
    }
}

/// The logs of a service's tasks, also of those to come.
async fn followed(
    readers: Readers,
    service: String,
    request: LogsRequest,
) -> Result<Lines, Refusal> {
    let asked = WatchRequest {
        kinds: vec![ObjectKind::Task.into()],
        service_ids: vec![service],
        ..WatchRequest::default()
    };
    let api = Arc::clone(&readers.api);
    let watch = api.control().watch(asked.clone()).await?.into_inner();
    let changes = stream::unfold(watch, move |mut watch| {
        let (api, asked) = (Arc::clone(&api), asked.clone());
        async move {
            loop {
                match watch.message().await {
                    Ok(message) => return Some((message?.events, watch)),
                    // The client has not read for long. All tasks are told once more.
                    Err(status) if status.code() == Code::Aborted => {
                        watch = api.control().watch(asked.clone()).await.ok()?.into_inner();
                    }
                    Err(_) => return None,
                }
            }
        }
    });
    let mut known = HashSet::new();
    let logs = changes.flat_map(stream::iter).filter_map(move |event| {
        let there = event.action() == WatchAction::Snapshot;
        let task = match event.object.and_then(|object| object.object) {
            Some(object::Object::Task(task)) => Some(task),
            _ => None,
        };
        let has_run = |task: &Task| task.state() >= TaskState::Running && !task.node_id.is_empty();
        let new = task.filter(|task| has_run(task) && known.insert(task.id.clone()));
        ready(new.map(|task| match there {
            true => readers.clone().shown(task, request.clone()),
            // All of it; and what was true of its node before need not be now.
            false => Readers::new(&readers.api).shown(
                task,
                LogsRequest {
                    follow: true,
                    until: request.until,
                    ..LogsRequest::default()
                },
            ),
        }))
    });
    Ok(logs.flatten_unordered(None).boxed())
}

/// What clients resolve to "web.1.<task>@<node>".
fn details(task: &Task) -> String {
    format!(
        "com.docker.swarm.node.id={},com.docker.swarm.service.id={},com.docker.swarm.task.id={}",
        task.node_id, task.service_id, task.id
    )
}

/// Logs that end, as one in the order of time. All are opened at once.
fn merged(logs: Vec<Lines>) -> Lines {
    let opening = async move {
        let begun = join_all(logs.into_iter().map(StreamExt::into_future)).await;
        let mut next = BTreeMap::new();
        for (log, (line, rest)) in begun.into_iter().enumerate() {
            next.extend(line.map(|line| (turn(&line.1, log), (line, rest))));
        }
        stream::unfold(next, async |mut next| {
            let ((_, log), (line, rest)) = next.pop_first()?;
            let (after, rest) = rest.into_future().await;
            next.extend(after.map(|line| (turn(&line.1, log), (line, rest))));
            Some((line, next))
        })
    };
    stream::once(opening).flatten().boxed()
}

/// When it is the turn of a line, of which log.
fn turn(line: &LogLine, log: usize) -> ((i64, i32), usize) {
    let at = line.timestamp.unwrap_or_default();
    ((at.seconds, at.nanos), log)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(seconds: i64, text: &'static str) -> (String, LogLine) {
        let line = LogLine {
            stderr: text.starts_with('!'),
            timestamp: Some(prost_types::Timestamp { seconds, nanos: 7 }),
            data: text.into(),
        };
        ("a=1".to_owned(), line)
    }

    #[tokio::test]
    async fn lines_of_several_tasks_are_in_the_order_of_time() {
        let logs = vec![
            stream::iter([line(1, "a"), line(4, "d")]).boxed(),
            stream::iter([line(2, "b"), line(3, "c"), line(5, "e")]).boxed(),
            stream::empty().boxed(),
        ];
        let all: Vec<_> = merged(logs).map(|(_, line)| line.data).collect().await;
        assert_eq!(all.concat(), b"abcde");
    }

    #[test]
    fn a_line_has_its_time_and_details_before_it() {
        let wanted = |query: &str| Wanted::of(&Query::parse(query));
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
}
