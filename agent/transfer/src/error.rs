//! The reasons for which a pass fails.

use std::io;

use swarm_space::Shortage;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason for which a pass failed. It displays as a complete message for users.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The stream broke. A pass on a new stream resumes the copy.
    #[error("the connection to the other node was lost: {0}")]
    Connection(io::Error),
    /// The receiver's file system is too full.
    #[error("not enough space on the target node: {detail}, or choose another node")]
    NoSpace {
        /// What is lacking, and the remedy on that node.
        detail: String,
    },
    /// Verification failed. The next pass compares all files by content.
    #[error("the copy differs from the original: {detail}")]
    Mismatch {
        /// What differs, and the likely cause.
        detail: String,
    },
    /// A file operation failed, on either node.
    #[error("{action}: {cause}")]
    Io {
        /// What failed, and on which file.
        action: String,
        /// Why it failed.
        cause: io::Error,
    },
    /// The peer sent something that this version does not allow.
    #[error("invalid message from the other node: {0}")]
    Protocol(String),
}

impl Error {
    pub(crate) fn protocol(what: &str) -> Self {
        Self::Protocol(what.to_owned())
    }

    pub(crate) fn mismatch(path: &[u8], what: &str) -> Self {
        let detail = format!("{} {what}", display(path));
        Self::Mismatch { detail }
    }

    fn io(action: String, cause: io::Error) -> Self {
        match Shortage::of(&cause) {
            Some(shortage) => Self::NoSpace {
                detail: format!("{action}: {shortage}"),
            },
            None => Self::Io { action, cause },
        }
    }
}

/// Converts the error of a file operation, adding what was attempted.
pub(crate) trait Context<T> {
    /// For an operation on `path` in the tree, such as "read".
    fn on(self, verb: &str, path: &[u8]) -> Result<T>;

    /// For an operation on the receiver's scratch files.
    fn in_scratch(self) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn on(self, verb: &str, path: &[u8]) -> Result<T> {
        self.map_err(|err| Error::io(format!("cannot {verb} {}", display(path)), err.into()))
    }

    fn in_scratch(self) -> Result<T> {
        self.map_err(|err| Error::io("cannot update the index of the copy".into(), err.into()))
    }
}

/// Formats a path in the tree for a message: quoted, escaped and shortened.
fn display(path: &[u8]) -> String {
    const SHOWN: usize = 200;
    if path.is_empty() {
        return "the volume's directory".to_owned();
    }
    let shown = String::from_utf8_lossy(&path[..path.len().min(SHOWN)]);
    let rest = if path.len() > SHOWN { "…" } else { "" };
    format!("\"{}{rest}\"", shown.escape_debug())
}
