//! Errors from requests about this node's containers, volumes and networks, worded as in Docker.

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
}

macro_rules! constructors {
    ($($name:ident $kind:ident),*) => {
        $(pub(crate) fn $name(message: impl Into<String>) -> Self {
            Self { kind: ErrorKind::$kind, message: message.into() }
        })*
    };
}

impl ContainerError {
    constructors!(
        invalid Invalid, forbidden Forbidden, not_found NotFound, conflict Conflict,
        unavailable Unavailable, failed Failed
    );
}
