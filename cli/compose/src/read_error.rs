//! Why a file cannot be read.

use std::io;

/// The error that [`Input::read`](crate::Input::read) wraps for a symbolic link without a target.
#[derive(Debug, thiserror::Error)]
#[error("dangling symbolic link")]
pub struct DanglingLink;

/// A failure to read a file. It is displayed as a phrase that follows the file's name.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("does not exist")]
    Missing,
    #[error("is a symbolic link whose target does not exist")]
    Dangling,
    #[error("is a directory")]
    Directory,
    #[error("is larger than 8 MB, the size limit for one file")]
    TooLarge,
    #[error("cannot be read: a stack may use at most {0} files")]
    TooMany(usize),
    #[error("cannot be read: {0}")]
    Io(io::Error),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            _ if error.get_ref().is_some_and(|it| it.is::<DanglingLink>()) => Self::Dangling,
            io::ErrorKind::NotFound => Self::Missing,
            io::ErrorKind::IsADirectory => Self::Directory,
            _ => Self::Io(error),
        }
    }
}
