//! Errors of the local store.

use std::path::{Path, PathBuf};

use swarm_disk::DatabaseError;

/// An error from the local store.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LocalError {
    /// The store is corrupt. It was left unmodified.
    #[error(
        "the agent's local store is corrupt: {}: {reason}; move this directory away to start with an empty store, which stops this node's task containers",
        path.display()
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// Description of the damage.
        reason: String,
    },
    /// The store was written in a newer format.
    #[error("{} was written by a newer version of swarmd (format {format}); upgrade swarmd on this node", path.display())]
    Newer {
        /// The file.
        path: PathBuf,
        /// The format found.
        format: u8,
    },
    /// Disk I/O failed.
    #[error("cannot {step} {}: {reason}", path.display())]
    Io {
        /// The operation that failed.
        step: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        reason: String,
    },
}

pub(super) fn failed(step: &'static str, path: &Path, error: DatabaseError) -> LocalError {
    let path = path.to_owned();
    match error {
        DatabaseError::Corrupt(reason) => LocalError::Corrupt { path, reason },
        DatabaseError::Io(error) => LocalError::Io {
            step,
            path,
            reason: error.to_string(),
        },
    }
}
