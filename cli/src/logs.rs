//! `swarm logs`: the output of a container of this node, a person's own or a task's.

use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::pin::pin;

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
use crate::engine::Target;
use crate::engine::session::Frames;
use crate::engine::{Call, Engine, Resolved};
use crate::failure::Result;
use crate::output;
use crate::output::human::{now, parse_time};
use crate::terminal::{Piece, write};
use crate::whereabouts;

/// Fetch the logs of a container of this node, also of a task that has ended
#[derive(clap::Args, Debug)]
pub struct Logs {
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Show logs since timestamp (e.g. "2026-01-02T13:23:37Z") or relative (e.g. "42m" for 42 minutes)
    #[arg(long)]
    since: Option<String>,
    /// Show logs before a timestamp (e.g. "2026-01-02T13:23:37Z") or relative (e.g. "42m" for 42 minutes)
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
    /// The container; or a task: its ID, a prefix of it, its name ("web.1"), or that of a service with one task here
    #[arg(value_name = "CONTAINER")]
    task: String,
}

/// How many lines; `None` = all. Docker takes a negative number for all.
pub fn tail(text: &str) -> Result<Option<u64>> {
    match text.parse::<i64>() {
        Ok(number) => Ok(u64::try_from(number).ok()),
        Err(_) if text == "all" => Ok(None),
        Err(_) => {
            Err(format!("invalid value {text:?} for --tail: it must be a number or \"all\"").into())
        }
    }
}

/// As the engine reads a time: "1700000000.000000001".
pub fn in_seconds(at: &prost_types::Timestamp) -> String {
    format!("{}.{:09}", at.seconds, at.nanos)
}

/// Prints what the container wrote, to the same streams.
pub async fn run(flags: Logs, target: &Target) -> Result {
    let time = |flag: &str, text: &Option<String>| {
        let text = text.as_deref();
        let time = text.map(|text| parse_time(text, now())).transpose();
        time.map_err(|error| format!("invalid value for {flag:?}: {error}"))
    };
    let request = LogsRequest {
        task: flags.task.clone(),
        follow: flags.follow,
        tail: tail(&flags.tail)?,
        since: time("since", &flags.since)?,
        until: time("until", &flags.until)?,
    };
    let engine = Engine::of(target);
    let request = match engine.resolve(&flags.task).await? {
        Resolved::Standalone(container) => {
            let tty = container["Config"]["Tty"] == true;
            return of_container(&flags, &request, tty, &engine).await;
        }
        Resolved::Task(task) => LogsRequest { task, ..request },
    };
    let daemon = &Daemon::connect(target).await?;
    let mut stream = match daemon.local().logs(request).await {
        Ok(stream) => stream.into_inner(),
        Err(status) => return Err(whereabouts::explain(status, &flags.task, daemon).await),
    };
    let mut printer = Printer {
        timestamps: flags.timestamps,
        within: [false; 2],
    };
    let mut unread = pin!(until_unread());
    let mut any = false;
    loop {
        let message = tokio::select! {
            message = stream.message() => message?,
            // `swarm logs -f web | grep -m 1 ready` is not to wait for the line after it.
            () = &mut unread, if flags.follow => None,
        };
        let Some(message) = message else {
            if !any && let Some(hint) = whereabouts::running(&flags.task, daemon).await {
                output::warn(&format!("{} has no output here: {hint}", flags.task));
            }
            return Ok(());
        };
        any |= !message.lines.is_empty();
        // Runs of one stream are written at once.
        for run in message.lines.chunk_by(|a, b| a.stderr == b.stderr) {
            let text = printer.text(run);
            show(run[0].stderr, &text)?;
        }
    }
}

async fn of_container(flags: &Logs, request: &LogsRequest, tty: bool, engine: &Engine) -> Result {
    let tail = request.tail.map(|lines| lines.to_string());
    let time = |at: Option<&prost_types::Timestamp>| at.map(in_seconds);
    let call = Call::get(&["containers", &flags.task, "logs"])
        .with("stdout", "1")
        .with("stderr", "1")
        .flag("follow", flags.follow)
        .flag("timestamps", flags.timestamps)
        .flag("details", flags.details)
        .some("tail", tail.as_deref())
        .some("since", time(request.since.as_ref()).as_deref())
        .some("until", time(request.until.as_ref()).as_deref());
    let mut log = Log::open(engine, call, flags.follow, tty).await?;
    while let Some(piece) = log.next().await? {
        show(piece.stderr, &piece.data)?;
    }
    Ok(())
}

/// To our own stream of that kind.
pub fn show(stderr: bool, text: &[u8]) -> Result {
    match stderr {
        true => drop(std::io::stderr().lock().write_all(text)),
        false => write(text)?,
    }
    Ok(())
}

/// Output that the engine keeps, as it comes.
pub struct Log {
    body: Incoming,
    frames: Frames,
    /// Ends when nobody reads ours any more: `swarm logs -f web | grep -m 1 ready` is not to wait for the line after it.
    unread: BoxFuture<'static, ()>,
}

impl Log {
    /// `call` asks for it. Of a terminal it has no frames.
    pub async fn open(engine: &Engine, call: Call, follow: bool, tty: bool) -> Result<Self> {
        Ok(Self {
            body: engine.stream(call).await?.into_body(),
            frames: Frames::new(!tty),
            unread: match follow {
                true => until_unread().boxed(),
                false => std::future::pending().boxed(),
            },
        })
    }

    /// The next piece of a line; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Piece>> {
        loop {
            if let Some(piece) = self.frames.next() {
                return Ok(Some(piece));
            }
            let frame = tokio::select! {
                frame = self.body.frame() => frame,
                () = &mut self.unread => None,
            };
            let Some(frame) = frame else {
                return Ok(None);
            };
            let frame = frame.map_err(|error| format!("the log breaks off: {error}"))?;
            let data = frame.into_data().unwrap_or_default();
            self.frames.read.extend_from_slice(&data);
        }
    }

    /// The last piece was the end of its line.
    pub fn is_between(&self) -> bool {
        self.frames.is_between()
    }
}

/// Returns when nobody reads standard output any more. A file always counts as read; a terminal until it is closed.
#[expect(clippy::disallowed_methods, reason = "this ends a client, not swarmd")]
async fn until_unread() {
    let (tell, told) = oneshot::channel();
    // A thread of the runtime would hold up the end of the program.
    std::thread::spawn(move || {
        let out = std::io::stdout();
        // Without any event asked for, only an error is told: the reader has closed its end.
        let mut watched = [PollFd::new(out.as_fd(), PollFlags::empty())];
        while let Err(Errno::EINTR) = poll(&mut watched, PollTimeout::NONE) {}
        let _ = tell.send(());
    });
    let _ = told.await;
}

struct Printer {
    timestamps: bool,
    /// By stream: the last piece was no whole line.
    within: [bool; 2],
}

impl Printer {
    fn text(&mut self, lines: &[LogLine]) -> Vec<u8> {
        let mut text = Vec::with_capacity(lines.iter().map(|line| line.data.len() + 40).sum());
        for line in lines {
            let within = &mut self.within[usize::from(line.stderr)];
            if self.timestamps && !*within {
                let at = line.timestamp.unwrap_or_default();
                let at = Timestamp::new(at.seconds, at.nanos).unwrap_or_default();
                // Always as long, so that lines stand below each other. Writing to a vector cannot fail.
                let _ = write!(text, "{at:.9} ");
            }
            text.extend_from_slice(&line.data);
            *within = !line.data.ends_with(b"\n");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_in_pieces_has_one_timestamp() {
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
            within: [false; 2],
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
