//! Forwards container output to the destination of its log driver.
//!
//! One loop per container follows the log files and saves its read position in the container's
//! directory, so that a restarted agent resumes there. A slow or unreachable receiver never blocks
//! the container: lines stay in the files, and are lost only if rotation deletes them before they
//! are sent. After a crash, some lines may be sent twice.

mod gelf;
mod http_client;
mod journald;
mod otlp;
mod socket;
mod syslog;

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use swarm_proto::defaults::LOG_LINE_MAX;
use swarm_proto::log_driver::Destination;
use swarm_sys::owner::Owner;
use swarm_sys::panics::{Panic, try_caught};
use swarm_sys::retry::BACKOFF;
use tokio::task::JoinError;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use self::socket::Socket;
use super::file::Position;
use super::follow::{Follower, Start};
use super::metadata::LogMetadata;
use crate::timing::{LOG_FLUSH_TIMEOUT, LOG_SEND_TIMEOUT};
use crate::{LogLine, RuntimeError};

/// Name of the file in the container's directory that stores the position of the last line sent.
const POSITION: &str = "sent";

/// An error from sending log lines.
#[derive(Debug, thiserror::Error)]
enum SendError {
    /// A temporary failure; the lines should be retried.
    #[error("{0}")]
    Unavailable(String),
    /// A temporary failure for which the receiver has named the earliest time to retry.
    #[error("{reason}")]
    Throttled { reason: String, delay: Duration },
    /// A permanent failure; the lines are dropped.
    #[error("{0}")]
    Refused(String),
}

impl From<std::io::Error> for SendError {
    fn from(err: std::io::Error) -> Self {
        Self::Unavailable(err.to_string())
    }
}

/// Why a loop has stopped before the end of the log.
#[derive(Debug, thiserror::Error)]
enum ForwardError {
    #[error(transparent)]
    Read(#[from] RuntimeError),
    /// The receiver is still unavailable, and the container has been removed.
    #[error(transparent)]
    Send(#[from] SendError),
    #[error(transparent)]
    SavePosition(#[from] JoinError),
    #[error(transparent)]
    Panic(#[from] Panic),
}

/// A client for one log driver's destination.
enum Receiver {
    Journald(journald::Journal),
    Syslog(Box<Socket>, syslog::Format),
    Gelf(Box<Socket>, gelf::Format),
    Otlp(otlp::Collector),
}

impl Receiver {
    fn new(to: Destination, metadata: &LogMetadata) -> Option<Self> {
        let hostname = nix::unistd::gethostname().unwrap_or_default();
        let hostname = hostname.to_string_lossy().into_owned();
        Some(match to {
            Destination::Files => return None,
            Destination::Journald => Self::Journald(journald::Journal::default()),
            Destination::Syslog(to) => Self::Syslog(
                Socket::new(to.address.clone()).into(),
                syslog::Format::new(to, hostname),
            ),
            Destination::Gelf(to) => Self::Gelf(
                Socket::new(to.address.clone()).into(),
                gelf::Format::new(to, metadata, &hostname),
            ),
            Destination::Otlp(to) => Self::Otlp(otlp::Collector::new(to, metadata, &hostname)),
        })
    }

    /// Returns the length of the longest line that it takes in one piece.
    fn line_max(&self) -> usize {
        match self {
            Self::Syslog(_, format) => format.line_max(),
            _ => LOG_LINE_MAX,
        }
    }

    /// Sends `lines`, skipping the first `done`, which were sent earlier. May increase `done` as it
    /// goes, so that a retry does not repeat lines.
    async fn send(
        &mut self,
        metadata: &LogMetadata,
        lines: &[LogLine],
        done: &mut usize,
    ) -> Result<(), SendError> {
        match self {
            Self::Journald(journal) => journal.send(metadata, lines, done).await,
            Self::Syslog(socket, format) => {
                let encode = |line: &LogLine| vec![format.message(metadata, line)];
                socket.send(lines, done, encode).await
            }
            Self::Gelf(socket, format) => socket.send(lines, done, |it| format.messages(it)).await,
            Self::Otlp(collector) => collector.send(&lines[*done..]).await,
        }
    }
}

fn read_position(dir: &Path) -> Position {
    let text = fs::read_to_string(dir.join(POSITION)).unwrap_or_default();
    let mut numbers = text.split_whitespace().filter_map(|word| word.parse().ok());
    match (numbers.next(), numbers.next()) {
        (Some(inode), Some(offset)) => Position { inode, offset },
        _ => Position::default(),
    }
}

/// Saves the position of the last log line sent. Ignores errors, because the container's directory
/// may have been removed.
fn write_position(dir: &Path, at: Position) {
    let new = dir.join("sent.new");
    if fs::write(&new, format!("{} {}\n", at.inode, at.offset)).is_ok() {
        let _ = fs::rename(new, dir.join(POSITION));
    }
}

/// The agent's log forwarding loops, by container ID.
#[derive(Default)]
pub(crate) struct Senders(Mutex<HashMap<String, AbortOnDropHandle<()>>>);

impl Senders {
    /// Starts forwarding the container's unsent and future output. Does nothing if the log driver
    /// only writes local files.
    pub fn begin(&self, owner: &Owner, dir: PathBuf, metadata: LogMetadata) {
        let mut senders = self.0.lock();
        senders.retain(|_, sender| !sender.is_finished());
        // The driver options were validated before the container was created.
        let destination = metadata.driver().destination().ok();
        let Some(to) = destination.filter(|to| *to != Destination::Files) else {
            return;
        };
        // Stop any loop that is still sending lines from the container's previous run. The new loop
        // sends the remaining lines.
        drop(senders.remove(owner.as_str()));
        let sender = tokio::spawn(async move {
            let attempt = || async {
                match Receiver::new(to.clone(), &metadata) {
                    Some(mut receiver) => follow_and_send(&dir, &metadata, &mut receiver).await,
                    None => Ok(()),
                }
            };
            keep_sending(&dir, &metadata, attempt).await;
        });
        senders.insert(owner.to_string(), AbortOnDropHandle::new(sender));
    }
}

/// Repeats `attempt` after an error or a panic, until it succeeds or the container is removed.
async fn keep_sending<F>(dir: &Path, metadata: &LogMetadata, attempt: impl Fn() -> F)
where
    F: Future<Output = Result<(), ForwardError>>,
{
    let mut backoff = BACKOFF;
    while let Err(error) = try_caught(attempt()).await {
        let reason = error.to_string();
        let (container, driver) = (&metadata.name, &metadata.driver);
        tracing::warn!(container, driver, reason, "log forwarding failed");
        if !dir.exists() {
            return;
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Forwards the log until the container has exited and every line has been sent or dropped.
async fn follow_and_send(
    dir: &Path,
    metadata: &LogMetadata,
    receiver: &mut Receiver,
) -> Result<(), ForwardError> {
    let start = Start::At(read_position(dir));
    let mut log = Follower::open(dir.to_owned(), true, start, receiver.line_max()).await?;
    while let Some(lines) = log.next().await? {
        send_all(dir, metadata, receiver, &lines).await?;
        if let Some(position) = log.position() {
            let dir = dir.to_owned();
            let written = tokio::task::spawn_blocking(move || write_position(&dir, position));
            written.await?;
        }
    }
    Ok(())
}

/// Retries until the log collector accepts or rejects the lines. If the container is removed
/// meanwhile, gives up after a further [`LOG_FLUSH_TIMEOUT`].
async fn send_all(
    dir: &Path,
    metadata: &LogMetadata,
    receiver: &mut Receiver,
    lines: &[LogLine],
) -> Result<(), ForwardError> {
    let (mut done, mut backoff, mut removed) = (0, BACKOFF, None);
    while done < lines.len() {
        let sending = receiver.send(metadata, lines, &mut done);
        let result = tokio::time::timeout(LOG_SEND_TIMEOUT, sending).await;
        let late = |_| {
            Err(SendError::Unavailable(
                "timed out sending log lines".to_owned(),
            ))
        };
        let wait = backoff.next_delay();
        let (reason, delay) = match result.unwrap_or_else(late) {
            Ok(()) => return Ok(()),
            Err(SendError::Refused(reason)) => {
                tracing::warn!(
                    container = metadata.name,
                    driver = metadata.driver,
                    reason,
                    "the log receiver rejected lines; dropping them"
                );
                return Ok(());
            }
            Err(SendError::Unavailable(reason)) => (reason, wait),
            Err(SendError::Throttled { reason, delay }) => (reason, delay.max(wait)),
        };
        if backoff.failures() == 1 {
            let (container, driver) = (&metadata.name, &metadata.driver);
            tracing::warn!(
                container,
                driver,
                reason,
                "the log receiver is unavailable; retrying"
            );
        }
        if !dir.exists() {
            let since: &mut Instant = removed.get_or_insert_with(Instant::now);
            if since.elapsed() > LOG_FLUSH_TIMEOUT {
                return Err(SendError::Unavailable(reason).into());
            }
        }
        tokio::time::sleep(delay).await;
    }
    Ok(())
}

/// Returns the line without its trailing LF, or CRLF from a terminal.
fn text(line: &LogLine) -> &[u8] {
    let data = line.data.strip_suffix(b"\n").unwrap_or(&line.data);
    data.strip_suffix(b"\r").unwrap_or(data)
}

/// Returns whether this is a partial line.
fn is_partial(line: &LogLine) -> bool {
    !line.data.ends_with(b"\n")
}

#[cfg(test)]
mod tests;
