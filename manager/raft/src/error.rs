//! Errors of Raft's storage and startup, and the reporting of fatal failures.

use std::io;
use std::path::PathBuf;

use swarm_store::{MembershipError, ProposeError};
use tokio::sync::watch;

/// An error in reading or writing the log or a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The stored data is corrupt. It is neither repaired nor discarded automatically.
    #[error(
        "{path}: {key} is damaged: {reason}; if other managers are running, move the raft directory away and start again: this manager then rejoins and copies their state. A single manager must restore the directory from a backup"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The record within the file.
        key: String,
        /// A description of the damage.
        reason: String,
    },
    /// An I/O error.
    #[error("{path}: cannot {what}")]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

impl DiskError {
    pub(crate) fn io(
        what: &'static str,
        path: impl Into<PathBuf>,
        source: impl Into<io::Error>,
    ) -> Self {
        Self::Io {
            what,
            path: path.into(),
            source: source.into(),
        }
    }

    pub(crate) fn damaged(
        path: impl Into<PathBuf>,
        key: impl Into<String>,
        reason: impl ToString,
    ) -> Self {
        Self::Damaged {
            path: path.into(),
            key: key.into(),
            reason: reason.to_string(),
        }
    }
}

impl From<DiskError> for io::Error {
    fn from(error: DiskError) -> Self {
        let kind = match &error {
            DiskError::Damaged { .. } => io::ErrorKind::InvalidData,
            DiskError::Io { source, .. } => source.kind(),
        };
        Self::new(kind, error)
    }
}

/// An error in starting a Raft member.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log, a snapshot or the member file cannot be read or written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The directory belongs to another cluster or node.
    #[error("{path} belongs to {found}, not to {expected}; use another data directory")]
    Foreign {
        /// The member file.
        path: PathBuf,
        /// The node and cluster that own the directory.
        found: String,
        /// The node and cluster that are starting.
        expected: String,
    },
    /// `bootstrap` or `join` was called on a directory that already holds a member.
    #[error(
        "{0} already holds a member of a raft group; start that member, or empty the directory"
    )]
    NotEmpty(PathBuf),
    /// `start` was called on a directory that holds no member.
    #[error("{0} holds no member of a raft group; bootstrap or join first")]
    Empty(PathBuf),
    /// The configured timeouts or snapshot limits are invalid.
    #[error("the raft configuration is invalid: {0}")]
    Config(String),
    /// The first transaction of the cluster was not committed.
    #[error("the first transaction was not committed")]
    Bootstrap(#[source] ProposeError),
    /// No manager admitted this node to the group.
    #[error("cannot join the raft group: {0}")]
    Join(String),
    /// The Raft core failed during startup.
    #[error("failed to start the raft core: {0}")]
    Core(String),
}

/// Wraps an error as [`MembershipError::Failed`].
pub(crate) fn failed(error: impl ToString) -> MembershipError {
    MembershipError::Failed(error.to_string())
}

/// A failed write or fsync, or corruption found at run time. Nothing is acknowledged afterwards,
/// and the process must exit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path}: {what} failed: {reason}")]
pub struct RaftFatal {
    /// The operation that failed.
    pub what: String,
    /// The affected file or directory.
    pub path: PathBuf,
    /// The cause.
    pub reason: String,
}

/// A channel that keeps only the first fatal failure, since later ones result from the first.
#[derive(Clone, Debug)]
pub(crate) struct FatalReporter(watch::Sender<Option<RaftFatal>>);

impl FatalReporter {
    pub(crate) fn new() -> Self {
        Self(watch::Sender::new(None))
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<RaftFatal>> {
        self.0.subscribe()
    }

    pub(crate) fn report(&self, what: &str, path: impl Into<PathBuf>, reason: impl ToString) {
        let fatal = RaftFatal {
            what: what.to_owned(),
            path: path.into(),
            reason: reason.to_string(),
        };
        tracing::error!(%fatal, "fatal raft error");
        self.0.send_if_modified(|first| {
            let is_first = first.is_none();
            if is_first {
                *first = Some(fatal);
            }
            is_first
        });
    }
}
