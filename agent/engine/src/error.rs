//! Errors from requests about this node's containers, volumes and networks, worded as in Docker.

use swarm_proto::v1::Cause;
use swarm_sys::panics::Panic;

/// The class of an error, which determines its HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// Invalid request: 400.
    Invalid,
    /// Operation not allowed: 403.
    Forbidden,
    /// Object not found: 404.
    NotFound,
    /// The object's state does not allow the operation: 409.
    Conflict,
    /// Try again later: 503.
    Unavailable,
    /// The node failed: 500.
    Failed,
}

/// An error with its class and user-facing message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ContainerError {
    /// The error's class.
    pub kind: ErrorKind,
    /// The message, worded as in Docker.
    pub message: String,
    /// The typed cause, if a caller depends on it.
    pub cause: Cause,
    /// Whether the cause may go away without a change to the container, such as a port that is in
    /// use. A restart policy retries a start that fails with such an error.
    pub is_temporary: bool,
}

impl From<String> for ContainerError {
    fn from(message: String) -> Self {
        Self::failed(message)
    }
}

impl From<Panic> for ContainerError {
    fn from(panic: Panic) -> Self {
        Self::failed(panic.to_string())
    }
}

macro_rules! constructors {
    ($($name:ident $kind:ident),*) => {
        $(pub(crate) fn $name(message: impl Into<String>) -> Self {
            Self::new(ErrorKind::$kind, message)
        })*
    };
}

impl ContainerError {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            cause: Cause::Other,
            is_temporary: kind == ErrorKind::Unavailable,
        }
    }

    pub(crate) fn with_cause(self, cause: Cause) -> Self {
        Self { cause, ..self }
    }

    /// Marks the cause as temporary.
    pub(crate) fn temporary(self) -> Self {
        self.temporary_if(true)
    }

    /// Sets whether the cause is temporary.
    pub(crate) fn temporary_if(self, is_temporary: bool) -> Self {
        Self {
            is_temporary,
            ..self
        }
    }

    /// Replaces the message with one that `reword` derives from it.
    pub(crate) fn map_message(self, reword: impl FnOnce(&str) -> String) -> Self {
        Self {
            message: reword(&self.message),
            ..self
        }
    }

    constructors!(
        invalid Invalid, forbidden Forbidden, not_found NotFound, conflict Conflict,
        unavailable Unavailable, failed Failed
    );
}
