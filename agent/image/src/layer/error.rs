//! The errors of unpacking an archive.

use std::io;
use std::path::{Path, PathBuf};

/// An error from unpacking a layer.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// An entry is invalid or unsafe.
    #[error("refused to unpack {path:?}: {why}")]
    Refused {
        /// The entry's path.
        path: PathBuf,
        /// The rule that the entry violates.
        why: String,
    },
    /// The entry at this path would replace a directory with a non-directory, or vice versa.
    #[error("refused to unpack {0:?}: {1}")]
    Overwrite(PathBuf, &'static str),
    /// The contents exceed the size limit.
    #[error("the unpacked size exceeds the limit of {limit} bytes")]
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// The archive is not the layer that the image configuration lists.
    #[error(
        "digest mismatch: the layer has digest {found}, but the image configuration expects {expected}"
    )]
    WrongContents {
        /// The digest in the image configuration.
        expected: String,
        /// The digest of the uncompressed archive.
        found: String,
    },
    /// An entry cannot be written, for example because the disk is full.
    #[error("cannot write {path:?}: {source}")]
    Write {
        /// The entry's path.
        path: PathBuf,
        /// The file system's error.
        source: io::Error,
    },
    /// The archive is corrupt or truncated.
    #[error("damaged archive: cannot read past entry {after:?}: {source}")]
    Damaged {
        /// The path of the last entry that was read.
        after: PathBuf,
        /// The parser's error.
        source: io::Error,
    },
    /// Any other I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

pub(super) fn refused(path: &Path, why: impl Into<String>) -> LayerError {
    LayerError::Refused {
        path: path.into(),
        why: why.into(),
    }
}

pub(super) fn write_error(path: &Path, source: impl Into<io::Error>) -> LayerError {
    LayerError::Write {
        path: path.into(),
        source: source.into(),
    }
}
