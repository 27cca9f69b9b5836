//! The error for a disk that is too full: what has run out, and how to get more of it.

use std::{fmt, io};

/// What a file system can run out of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// The space for data.
    Bytes,
    /// Each file and directory takes one, whatever its size.
    Inodes,
}

/// Why something does not fit. It displays as the cause and the remedy, for users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// `None` if the kernel has refused a write, because its error does not say.
    resource: Option<Resource>,
    detail: String,
}

impl Shortage {
    pub(crate) fn new(resource: Option<Resource>, detail: String) -> Self {
        Self { resource, detail }
    }

    /// Returns the shortage that caused `error`; `None` if it has another cause.
    #[must_use]
    pub fn of(error: &io::Error) -> Option<Self> {
        let known = error.get_ref().and_then(|inner| inner.downcast_ref());
        if let Some(NotEnoughSpace(shortage)) = known {
            return Some(shortage.clone());
        }
        let detail = "the disk, or a quota on it, has run out of bytes or inodes";
        is_full(error).then(|| Self::new(None, detail.to_owned()))
    }

    /// Returns what has run out, if that is known.
    #[must_use]
    pub fn resource(&self) -> Option<Resource> {
        self.resource
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let remedy = match self.resource {
            Some(Resource::Bytes) | None => "free some space or enlarge the disk",
            Some(Resource::Inodes) => {
                "delete unneeded files or images to free inodes, or enlarge the disk"
            }
        };
        write!(f, "{}; {remedy}", self.detail)
    }
}

impl From<Shortage> for io::Error {
    fn from(shortage: Shortage) -> Self {
        Self::new(io::ErrorKind::StorageFull, NotEnoughSpace(shortage))
    }
}

/// A shortage as a complete message, inside an [`io::Error`].
#[derive(Debug)]
struct NotEnoughSpace(Shortage);

impl fmt::Display for NotEnoughSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "not enough space: {}", self.0)
    }
}

impl std::error::Error for NotEnoughSpace {}

/// Whether the error means that a disk is full, or that only its reserve is left.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}
