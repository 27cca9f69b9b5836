//! Catches panics, so that each affects only one task, container or log forwarding loop.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;

/// Maximum number of characters reported from a panic message.
const MESSAGE_MAX: usize = 500;

/// A panic that [`caught`] has stopped.
#[derive(Debug, thiserror::Error)]
#[error("internal error in swarmd: {message}; this is a bug, see the node's log")]
pub struct Panic {
    message: String,
}

/// Runs `work` and turns a panic into an error.
///
/// `work` must keep any state that it shares consistent even if it panics.
///
/// # Errors
/// Fails if `work` panics.
pub async fn caught<T>(work: impl Future<Output = T>) -> Result<T, Panic> {
    let done = AssertUnwindSafe(work).catch_unwind().await;
    done.map_err(|payload| {
        let message = payload
            .downcast_ref::<&str>()
            .copied()
            .or_else(|| payload.downcast_ref::<String>().map(String::as_str));
        let message = message.unwrap_or("no message").chars();
        Panic {
            message: message.take(MESSAGE_MAX).collect(),
        }
    })
}

/// Like [`caught`], for work whose own error type can hold a panic.
///
/// # Errors
/// Fails if `work` fails or panics.
pub async fn try_caught<T, E: From<Panic>>(
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    caught(work).await?
}
