//! `swarm logs`: prints the output of a standalone container or of a task on any node.

pub mod json;

use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::pin::pin;

use bytes::BytesMut;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use jiff::Timestamp;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use swarm_proto::v1::{LogLine, LogsRequest};
use tokio::sync::oneshot;

use crate::daemon::Daemon;
use crate::engine::session::Frames;
use crate::engine::{ApiRequest, Engine, Target};
use crate::failure::Result;
use crate::locate::{self, Location, Overview, Unknown};
use crate::output::human::{now, parse_time};
use crate::output::{self, JsonFlag};
use crate::terminal::{Chunk, write};

/// Length in bytes at which an unfinished line of a terminal becomes an entry, with its prefixes.
const ENTRY_MAX: usize = swarm_proto::defaults::LOG_LINE_MAX + 4096;

/// The content type of a stream with frame headers.
const FRAMED: &str = "application/vnd.docker.multiplexed-stream";

/// Fetch the logs of a container, or of a task on any node, including stopped tasks
#[derive(clap::Args, Debug)]
pub struct Logs {
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Show logs since timestamp (e.g. "2026-01-02T13:23:37Z") or relative (e.g. "42m" for 42
    /// minutes)
    #[arg(long)]
    since: Option<String>,
    /// Show logs before a timestamp (e.g. "2026-01-02T13:23:37Z") or relative (e.g. "42m" for 42
    /// minutes)
    #[arg(long)]
    until: Option<String>,
    /// Number of lines to show from the end of the logs, or "all"
    #[arg(short = 'n', long, default_value = "all", allow_hyphen_values = true)]
    tail: String,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    /// Show extra details provided to logs
    #[arg(long)]
    details: bool,
    #[command(flatten)]
    json: JsonFlag,
    /// Container, task (ID, or name such as "web.1") or service; `swarm service logs` shows all
    /// tasks of a service
    #[arg(value_name = "CONTAINER")]
    task: String,
}

/// Parses `--tail` into a line count; `None` for "all" or, as in Docker, a negative number.
pub fn tail(text: &str) -> Result<Option<u64>> {
    match text.parse::<i64>() {
        Ok(number) => Ok(u64::try_from(number).ok()),
        Err(_) if text == "all" => Ok(None),
        Err(_) => {
            Err(format!("invalid value {text:?} for --tail: must be a number or \"all\"").into())
        }
    }
}

/// Parses the value of `--since` or `--until`.
pub fn time_flag(flag: &str, text: Option<&str>) -> Result<Option<prost_types::Timestamp>> {
    let time = text.map(|text| parse_time(text, now())).transpose();
    time.map_err(|error| format!("invalid value for {flag:?}: {error}").into())
}

/// Formats a timestamp for the Docker API, e.g. "1700000000.000000001".
pub fn in_seconds(at: &prost_types::Timestamp) -> String {
    format!("{}.{:09}", at.seconds, at.nanos)
}

/// Prints the container's stdout and stderr to the corresponding local streams.
pub async fn run(flags: Logs, target: &Target) -> Result {
    let request = LogsRequest {
        task: flags.task.clone(),
        follow: flags.follow,
        tail: tail(&flags.tail)?,
        since: time_flag("since", flags.since.as_deref())?,
        until: time_flag("until", flags.until.as_deref())?,
        tail_from_until: false,
    };
    match locate::one(&flags.task, target, Overview::Logs).await? {
        Location::Standalone(container) => {
            let call = ApiRequest::get(&["containers", &flags.task, "logs"]);
            let call = call.flag("details", flags.details && !flags.json.is_set());
            from_docker_api(call, &flags, &request, container.config.tty, target).await
        }
        Location::Remote(task) => {
            let call = ApiRequest::get(&["tasks", &task.id, "logs"]);
            from_docker_api(call, &flags, &request, task.tty, target).await
        }
        Location::Local(task) => {
            let task = task.id;
            from_agent(&flags, LogsRequest { task, ..request }, None, target).await
        }
        Location::Unknown(unknown) => from_agent(&flags, request, Some(unknown), target).await,
    }
}

/// Prints the log of a task on this node. Needs no manager.
async fn from_agent(
    flags: &Logs,
    request: LogsRequest,
    unknown: Option<Unknown>,
    target: &Target,
) -> Result {
    let response = Daemon::connect(target).await?.local().logs(request).await;
    let mut stream = match (response, unknown) {
        (Err(status), Some(unknown)) => return Err(unknown.explain(status, &flags.task)),
        (response, _) => response?.into_inner(),
    };
    let mut printer = Printer {
        timestamps: flags.timestamps,
        mid_line: [false; 2],
    };
    let mut closed = pin!(stdout_closed());
    loop {
        let message = tokio::select! {
            message = stream.message() => message?,
            // Stop when stdout is closed, so that `swarm logs -f web | grep -m 1 ready` exits
            // without waiting for another log line.
            () = &mut closed, if flags.follow => None,
        };
        let Some(message) = message else {
            return Ok(());
        };
        if flags.json.is_set() {
            let entry = |line: &LogLine| json::entry(&time_of(line), line.stderr, &line.data);
            output::lines(message.lines.iter().map(|line| entry(line).to_string()))?;
            continue;
        }
        // Batch consecutive lines of the same stream into one write.
        for run in message.lines.chunk_by(|a, b| a.stderr == b.stderr) {
            let text = printer.text(run);
            show(run[0].stderr, &text)?;
        }
    }
}

async fn from_docker_api(
    call: ApiRequest,
    flags: &Logs,
    request: &LogsRequest,
    tty: bool,
    target: &Target,
) -> Result {
    let tail = request.tail.map(|lines| lines.to_string());
    let time = |at: Option<&prost_types::Timestamp>| at.map(in_seconds);
    let call = call
        .with("stdout", "1")
        .with("stderr", "1")
        .flag("follow", flags.follow)
        .flag("timestamps", flags.timestamps || flags.json.is_set())
        .some("tail", tail.as_deref())
        .some("since", time(request.since.as_ref()).as_deref())
        .some("until", time(request.until.as_ref()).as_deref());
    let mut log = Log::open(&Engine::of(target), call, flags.follow, tty).await?;
    if flags.json.is_set() {
        while let Some(entry) = log.next_entry().await? {
            let (time, data) = json::first_word(&entry.data);
            output::json(&json::entry(&time, entry.stderr, data))?;
        }
        return Ok(());
    }
    while let Some(chunk) = log.next().await? {
        show(chunk.stderr, &chunk.data)?;
    }
    Ok(())
}

/// Writes log bytes to standard output or standard error.
pub fn show(stderr: bool, text: &[u8]) -> Result {
    if stderr {
        drop(std::io::stderr().lock().write_all(text))
    } else {
        write(text)?
    }
    Ok(())
}

/// A log stream from the Docker API.
pub struct Log {
    body: Incoming,
    frames: Frames,
    tty: bool,
    /// The start of the next entry.
    entry: BytesMut,
    /// Completes when standard output is closed, so that `swarm logs -f web | grep -m 1 ready`
    /// exits without waiting for another line.
    closed: BoxFuture<'static, ()>,
}

impl Log {
    /// Sends `call` and opens its log stream. If `tty` is set, the stream has no frame headers,
    /// unless the response says otherwise.
    pub async fn open(engine: &Engine, call: ApiRequest, follow: bool, tty: bool) -> Result<Self> {
        let response = engine.stream(call).await?;
        let content_type = response.headers().get(http::header::CONTENT_TYPE);
        let tty = tty && content_type.is_none_or(|it| it != FRAMED);
        Ok(Self {
            body: response.into_body(),
            frames: Frames::new(!tty),
            tty,
            entry: BytesMut::new(),
            closed: if follow {
                stdout_closed().boxed()
            } else {
                std::future::pending().boxed()
            },
        })
    }

    /// Returns the next chunk of output, which may be a partial line; `None` at the end of the log.
    pub async fn next(&mut self) -> Result<Option<Chunk>> {
        loop {
            if let Some(chunk) = self.frames.next() {
                if self.frames.is_error() {
                    return Err(String::from_utf8_lossy(&chunk.data).trim_end().into());
                }
                return Ok(Some(chunk));
            }
            let frame = tokio::select! {
                frame = self.body.frame() => frame,
                () = &mut self.closed => None,
            };
            let Some(frame) = frame else {
                // A future must not be polled again once it has completed.
                self.closed = std::future::ready(()).boxed();
                return Ok(None);
            };
            let frame = frame.map_err(|error| format!("cannot read the log stream: {error}"))?;
            let data = frame.into_data().unwrap_or_default();
            self.frames.read.extend_from_slice(&data);
        }
    }

    /// Returns the next whole entry: a frame or, if the stream has no frames, a line.
    pub async fn next_entry(&mut self) -> Result<Option<Chunk>> {
        let mut stderr = false;
        loop {
            let buffered = self.entry.len();
            let length = match self.entry.iter().position(|byte| *byte == b'\n') {
                Some(end) if self.tty => end + 1,
                _ if self.tty && buffered < ENTRY_MAX => 0,
                _ if self.frames.at_frame_boundary() => buffered,
                _ => 0,
            };
            if length > 0 {
                let data = self.entry.split_to(length).freeze();
                return Ok(Some(Chunk { stderr, data }));
            }
            let Some(chunk) = self.next().await? else {
                let data = self.entry.split().freeze();
                return Ok((!data.is_empty()).then_some(Chunk { stderr, data }));
            };
            stderr = chunk.stderr;
            self.entry.extend_from_slice(&chunk.data);
        }
    }
}

/// Waits until the reader of standard output closes it. Never returns if the output is a file.
#[expect(
    clippy::disallowed_methods,
    reason = "a panic here ends only the CLI, not swarmd"
)]
async fn stdout_closed() {
    let (sender, receiver) = oneshot::channel();
    // Use a plain thread: with `spawn_blocking`, the runtime would wait for it forever at exit.
    std::thread::spawn(move || {
        let out = std::io::stdout();
        // With no events requested, poll returns only on an error or hangup: the reader has closed.
        let mut watched = [PollFd::new(out.as_fd(), PollFlags::empty())];
        while let Err(Errno::EINTR) = poll(&mut watched, PollTimeout::NONE) {}
        let _ = sender.send(());
    });
    let _ = receiver.await;
}

/// Formats a line's timestamp with a fixed width, so that lines align.
fn time_of(line: &LogLine) -> String {
    let at = line.timestamp.unwrap_or_default();
    let at = Timestamp::new(at.seconds, at.nanos).unwrap_or_default();
    format!("{at:.9}")
}

struct Printer {
    timestamps: bool,
    /// For stdout and stderr: whether the last chunk ended in the middle of a line.
    mid_line: [bool; 2],
}

impl Printer {
    fn text(&mut self, lines: &[LogLine]) -> Vec<u8> {
        let mut text = Vec::with_capacity(lines.iter().map(|line| line.data.len() + 40).sum());
        for line in lines {
            let mid_line = &mut self.mid_line[usize::from(line.stderr)];
            if self.timestamps && !*mid_line {
                text.extend_from_slice(time_of(line).as_bytes());
                text.push(b' ');
            }
            text.extend_from_slice(&line.data);
            *mid_line = !line.data.ends_with(b"\n");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_split_into_chunks_has_one_timestamp() {
        let line = |stderr, data: &str| LogLine {
            stderr,
            timestamp: Some(prost_types::Timestamp {
                seconds: 1,
                nanos: 50_000_000,
            }),
            data: data.to_owned().into(),
        };
        let mut printer = Printer {
            timestamps: true,
            mid_line: [false; 2],
        };
        let first = printer.text(&[line(false, "long "), line(true, "other\n")]);
        let text = [
            first,
            printer.text(&[line(false, "end\n"), line(false, "next\n")]),
        ]
        .concat();
        let at = "1970-01-01T00:00:01.050000000Z";
        let expected = format!("{at} long {at} other\nend\n{at} next\n");
        assert_eq!(String::from_utf8(text).unwrap(), expected);
    }

    #[test]
    fn tail_is_a_number_or_all() {
        for (text, lines) in [("all", None), ("-1", None), ("0", Some(0)), ("7", Some(7))] {
            assert_eq!(tail(text).unwrap(), lines);
        }
        assert!(tail("many").is_err());
    }
}
