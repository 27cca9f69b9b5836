//! Streams a container's log, optionally following it until the container exits.
//!
//! Watches the log directory and the container directory with inotify. The stream has no background
//! task and reads only when polled, so a slow client causes no buffering.

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::path::{Path, PathBuf};

use futures::{StreamExt, TryStreamExt, stream};
use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use swarm_proto::defaults::LOG_LINE_MAX;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::file::{LogReader, Position};
use super::join::Joiner;
use crate::shim::record::{names, read_exit};
use crate::timing::LOG_POLL_INTERVAL;
use crate::{LogLine, LogOptions, LogStream, RuntimeError};

/// Maximum number of records read per call to the blocking thread pool.
const BATCH: usize = 1024;

struct Watch(Inotify);

impl AsRawFd for Watch {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

/// What the reader does when it reaches the current end of the log.
enum AtEnd {
    Stop,
    Watch(AsyncFd<Watch>),
    /// Poll for new lines, because the inotify limits are exhausted. Most systems allow only 128
    /// inotify instances per user.
    Poll,
}

/// The position at which to start reading.
pub(crate) enum Start {
    /// Start the given number of lines before the end; `None` starts at the oldest line.
    Tail(Option<u64>),
    /// Like `Tail`, but counts back from a time in nanoseconds since the Unix epoch.
    TailBefore(Option<u64>, i128),
    At(Position),
}

/// A reader that returns a log in batches and can follow it until the container exits.
pub(crate) struct Follower {
    dir: PathBuf,
    reader: Option<LogReader>,
    at_end: AtEnd,
    joiner: Joiner,
}

fn failed(err: impl std::fmt::Display) -> RuntimeError {
    RuntimeError::failed("read log", err)
}

/// Watches the log directory and the container directory.
fn watch(dir: &Path) -> io::Result<AtEnd> {
    let watch = match Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK) {
        Ok(watch) => watch,
        Err(Errno::EMFILE) => return Ok(AtEnd::Poll),
        Err(err) => return Err(err.into()),
    };
    let events = AddWatchFlags::IN_MODIFY
        | AddWatchFlags::IN_CREATE
        | AddWatchFlags::IN_MOVED_TO
        | AddWatchFlags::IN_DELETE_SELF
        | AddWatchFlags::IN_MOVE_SELF;
    for dir in [&dir.join(names::LOG), dir] {
        match watch.add_watch(dir, events) {
            Ok(_) => {}
            Err(Errno::ENOSPC) => return Ok(AtEnd::Poll),
            Err(err) => return Err(err.into()),
        }
    }
    // SAFETY: the watch owns one open descriptor for as long as it lives.
    let watch = unsafe { AsyncFd::register_with_interest(Watch(watch), Interest::READABLE) };
    Ok(AtEnd::Watch(watch?))
}

pub(crate) async fn stream(dir: PathBuf, options: LogOptions) -> Result<LogStream, RuntimeError> {
    let start = match options.until_nanos {
        Some(until) if options.tail_from_until => Start::TailBefore(options.tail, until),
        _ => Start::Tail(options.tail),
    };
    let follower = Follower::open(dir, options.follow, start, LOG_LINE_MAX).await?;
    let batches = stream::try_unfold(follower, |mut follower| async move {
        let lines = follower.next().await?;
        Ok::<_, RuntimeError>(lines.map(|lines| (lines, follower)))
    });
    let lines = batches
        .map_ok(|lines| stream::iter(lines.into_iter().map(Ok)))
        .try_flatten();
    let (since, until) = (options.since_nanos, options.until_nanos);
    let is_before_end = move |line: &Result<LogLine, RuntimeError>| {
        let is_late = |line: &LogLine| until.is_some_and(|until| line.time_nanos >= until);
        std::future::ready(!line.as_ref().is_ok_and(is_late))
    };
    let is_wanted = move |line: &LogLine| {
        std::future::ready(since.is_none_or(|since| line.time_nanos >= since))
    };
    Ok(Box::pin(
        lines.take_while(is_before_end).try_filter(is_wanted),
    ))
}

impl Follower {
    /// Opens a log. A line of more than `line_max` bytes is returned in pieces.
    pub async fn open(
        dir: PathBuf,
        follow: bool,
        start: Start,
        line_max: usize,
    ) -> Result<Self, RuntimeError> {
        // Set up the watch before the first read, so that no write is missed.
        let at_end = if follow {
            watch(&dir).map_err(failed)?
        } else {
            AtEnd::Stop
        };
        let log = dir.join(names::LOG);
        let reader = tokio::task::spawn_blocking(move || match start {
            Start::Tail(tail) => LogReader::open(&log, tail),
            Start::TailBefore(tail, until) => LogReader::open_before(&log, tail, Some(until)),
            Start::At(position) => LogReader::open_at(&log, position),
        });
        let reader = reader.await.expect("the log reader task should not panic");
        let mut reader = reader.map_err(failed)?;
        if !follow {
            reader.end_with_tail();
        }
        Ok(Self {
            dir,
            reader: Some(reader),
            at_end,
            joiner: Joiner::new(line_max, follow),
        })
    }

    /// Returns the position after the last returned line, unless that is within another.
    pub fn position(&mut self) -> Option<Position> {
        let position = self.reader.as_mut()?.position().ok();
        position.filter(|_| self.joiner.is_empty())
    }

    /// Returns the next non-empty batch of lines, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<LogLine>>, RuntimeError> {
        loop {
            // Check whether the container has exited before reading, so that its last lines are not
            // missed.
            let ended = read_exit(&self.dir).is_some() || !self.dir.exists();
            let mut reader = self
                .reader
                .take()
                .ok_or_else(|| failed("an earlier read of the log failed"))?;
            let (reader, records) = tokio::task::spawn_blocking(move || {
                let mut records = Vec::new();
                while records.len() < BATCH
                    && let Some(record) = reader.next()?
                {
                    records.push(record);
                }
                std::io::Result::Ok((reader, records))
            })
            .await
            .expect("the log reader task should not panic")
            .map_err(failed)?;
            self.reader = Some(reader);
            let (is_at_end, mut lines) = (records.is_empty(), Vec::new());
            for record in records {
                self.joiner.push(record, &mut lines);
            }
            if !lines.is_empty() {
                return Ok(Some(lines));
            }
            let mut rest = || Some(self.joiner.finish()).filter(|it| !it.is_empty());
            match &mut self.at_end {
                _ if !is_at_end => {}
                _ if ended => return Ok(rest()),
                AtEnd::Stop => return Ok(rest()),
                AtEnd::Poll => tokio::time::sleep(LOG_POLL_INTERVAL).await,
                AtEnd::Watch(watch) => {
                    let mut guard = watch.readable_mut().await.map_err(failed)?;
                    while guard.get_inner().0.read_events().is_ok() {}
                    guard.clear_ready();
                }
            }
        }
    }
}
