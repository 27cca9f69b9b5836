//! Sends containers' output on, to where their log driver says.
//!
//! One loop per container follows the files of its log and notes beside them how far it came, so that the next agent goes
//! on there. No container waits for a receiver that is slow or away: its lines stay in the files, and those that are
//! rotated away meanwhile are lost. After a crash some may be sent twice.

mod journald;
mod otlp;
mod syslog;

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use swarm_proto::log_driver::Destination;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::file::Position;
use super::follow::{Follower, Start};
use super::sent::Sent;
use crate::owner::Owner;
use crate::panics::caught;
use crate::runtime::{LogLine, RuntimeError};
use crate::timing::{RECEIVER_AWAY_MAX, RECEIVER_MAX, RETRY, RETRY_MAX};

/// In the container's directory: how far its log was sent.
const POSITION: &str = "sent";

/// Why lines were not taken.
#[derive(Debug, thiserror::Error)]
enum SendError {
    /// Worth another attempt.
    #[error("{0}")]
    Away(String),
    /// These lines never will be.
    #[error("{0}")]
    Refused(String),
}

impl From<std::io::Error> for SendError {
    fn from(err: std::io::Error) -> Self {
        Self::Away(err.to_string())
    }
}

/// Somebody who takes lines.
enum Receiver {
    Journald(journald::Journal),
    Syslog(Box<syslog::Server>),
    Otlp(otlp::Collector),
}

impl Receiver {
    fn new(to: Destination, sent: &Sent) -> Option<Self> {
        Some(match to {
            Destination::Files => return None,
            Destination::Journald => Self::Journald(journald::Journal::default()),
            Destination::Syslog(to) => Self::Syslog(Box::new(syslog::Server::new(to))),
            Destination::Otlp(to) => Self::Otlp(otlp::Collector::new(to, sent)),
        })
    }

    /// Sends lines, or those of them that were not sent when it failed before. `done` counts them.
    async fn send(
        &mut self,
        sent: &Sent,
        lines: &[LogLine],
        done: &mut usize,
    ) -> Result<(), SendError> {
        match self {
            Self::Journald(journal) => journal.send(sent, lines, done).await,
            Self::Syslog(server) => server.send(sent, lines, done).await,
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

/// The container may have been removed: then nobody needs it.
fn write_position(dir: &Path, at: Position) {
    let new = dir.join("sent.new");
    if fs::write(&new, format!("{} {}\n", at.inode, at.offset)).is_ok() {
        let _ = fs::rename(new, dir.join(POSITION));
    }
}

/// The loops of this agent, by the container's ID.
#[derive(Default)]
pub(crate) struct Senders(Mutex<HashMap<String, AbortOnDropHandle<()>>>);

impl Senders {
    /// Sends what the container says from now on, and what was not sent yet. Does nothing if it stays on this node.
    pub fn begin(&self, owner: &Owner, dir: PathBuf, sent: Sent) {
        let mut senders = self.0.lock();
        senders.retain(|_, sender| !sender.is_finished());
        // It was checked before the container was made.
        let destination = sent.driver().destination().ok();
        let Some(to) = destination.filter(|to| *to != Destination::Files) else {
            return;
        };
        // One that still has lines of the last start to send: this one goes on with them.
        drop(senders.remove(owner.as_str()));
        let sender = tokio::spawn(async move {
            let attempt = || async {
                match Receiver::new(to.clone(), &sent) {
                    Some(mut receiver) => follow_and_send(&dir, &sent, &mut receiver).await,
                    None => Ok(()),
                }
            };
            keep_sending(&dir, &sent, attempt).await;
        });
        senders.insert(owner.to_string(), AbortOnDropHandle::new(sender));
    }
}

/// Repeats `attempt` after an error or a panic, until it succeeds or the container is removed.
async fn keep_sending<F>(dir: &Path, sent: &Sent, attempt: impl Fn() -> F)
where
    F: Future<Output = Result<(), String>>,
{
    let mut wait = RETRY;
    while let Ok(Err(reason)) | Err(reason) = caught(attempt()).await {
        let (container, driver) = (&sent.name, &sent.driver);
        tracing::warn!(container, driver, reason, "lines of a log are not sent");
        if !dir.exists() {
            return;
        }
        tokio::time::sleep(wait).await;
        wait = (wait * 2).min(RETRY_MAX);
    }
}

/// Returns when the container has ended and all of its lines are sent, or given up.
async fn follow_and_send(dir: &Path, sent: &Sent, receiver: &mut Receiver) -> Result<(), String> {
    let text = |err: RuntimeError| err.to_string();
    let start = Start::At(read_position(dir));
    let log = Follower::open(dir.to_owned(), true, start).await;
    let mut log = log.map_err(text)?;
    while let Some(lines) = log.next().await.map_err(text)? {
        send_all(dir, sent, receiver, &lines).await?;
        if let Some(position) = log.position() {
            let dir = dir.to_owned();
            let written = tokio::task::spawn_blocking(move || write_position(&dir, position));
            written.await.map_err(|err| err.to_string())?;
        }
    }
    Ok(())
}

/// Tries until the lines are taken. Gives up some time after their container was removed.
async fn send_all(
    dir: &Path,
    sent: &Sent,
    receiver: &mut Receiver,
    lines: &[LogLine],
) -> Result<(), String> {
    let (mut done, mut wait, mut removed) = (0, RETRY, None);
    while done < lines.len() {
        let sending = receiver.send(sent, lines, &mut done);
        let result = tokio::time::timeout(RECEIVER_MAX, sending).await;
        let late = |_| Err(SendError::Away("no answer".to_owned()));
        let reason = match result.unwrap_or_else(late) {
            Ok(()) => return Ok(()),
            Err(SendError::Refused(reason)) => {
                tracing::warn!(
                    container = sent.name,
                    driver = sent.driver,
                    reason,
                    "lines refused"
                );
                return Ok(());
            }
            Err(SendError::Away(reason)) => reason,
        };
        if wait == RETRY {
            let (container, driver) = (&sent.name, &sent.driver);
            tracing::warn!(container, driver, reason, "its log waits for its receiver");
        }
        if !dir.exists() {
            let since: &mut Instant = removed.get_or_insert_with(Instant::now);
            if since.elapsed() > RECEIVER_AWAY_MAX {
                return Err(reason);
            }
        }
        tokio::time::sleep(wait).await;
        wait = (wait * 2).min(RETRY_MAX);
    }
    Ok(())
}

/// A line without its end, which terminals write in another way.
fn text(line: &LogLine) -> &[u8] {
    let data = line.data.strip_suffix(b"\n").unwrap_or(&line.data);
    data.strip_suffix(b"\r").unwrap_or(data)
}

/// Whether this is a piece of a line that goes on.
fn is_piece(line: &LogLine) -> bool {
    !line.data.ends_with(b"\n")
}

#[cfg(test)]
mod tests;
