//! Requests to the worker loop.

use tokio::sync::oneshot;

use crate::assignments::state::{AssignmentSet, SetError};
use crate::assignments::store::LocalError;

/// A request to the worker from the session or from [`crate::Agent`].
pub(crate) enum Request {
    Apply(AssignmentSet, oneshot::Sender<Result<(), ApplyError>>),
    /// Remove all tasks, and respond when none is left.
    Leave(oneshot::Sender<()>),
    /// Like `Leave` without a response, for when the cluster has removed this node.
    End,
    /// Stop all tasks and start no further ones, because the host shuts down.
    Halt,
}

/// The reason why the worker did not apply an assignment set.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    #[error(transparent)]
    Set(#[from] SetError),
    #[error(transparent)]
    Local(#[from] LocalError),
}
