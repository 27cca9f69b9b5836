//! A request queued for a container's loop.

use tokio::sync::oneshot;

use crate::error::ContainerError;
use crate::machine::Request;
use crate::request::Change;

/// A request and its response channel.
pub(crate) struct PendingRequest {
    pub request: Request,
    /// The payload of a [`Request::Change`].
    pub change: Option<Change>,
    pub response: oneshot::Sender<Response>,
}

/// `Ok(false)` means that the container was already in the requested state.
pub(crate) type Response = Result<bool, ContainerError>;
