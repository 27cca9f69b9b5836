//! The reasons why an archive cannot be restored.

use std::io;
use std::path::PathBuf;

/// An error in reading or unpacking an archive.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The stream is not a whole archive.
    #[error("the backup is damaged or truncated: {0}")]
    Damaged(io::Error),
    /// The archive does not start with a manifest.
    #[error("the file is not the backup of a volume: it has no valid manifest.json")]
    NoManifest,
    /// The manifest has a format that this version does not know.
    #[error("the backup has format {0}, which needs a newer version of swarmd")]
    Newer(u32),
    /// An entry is one that no backup contains.
    #[error("the backup has an invalid entry {path:?}: {reason}")]
    Refused {
        /// The entry's path in the archive.
        path: PathBuf,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// An entry cannot be created.
    #[error("cannot write {path:?}: {error}")]
    Write {
        /// The entry's path in the archive.
        path: PathBuf,
        /// The system's error.
        error: io::Error,
    },
}
