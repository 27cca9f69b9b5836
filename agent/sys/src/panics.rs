//! Catches panics, so that each affects only one task, container or log forwarding loop.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;

/// Maximum number of characters reported from a panic message.
const MESSAGE_MAX: usize = 500;

/// Runs `work` and turns a panic into an error message for the user.
///
/// `work` must keep any state that it shares consistent even if it panics.
///
/// # Errors
/// Fails if `work` panics.
pub async fn caught<T>(work: impl Future<Output = T>) -> Result<T, String> {
    let done = AssertUnwindSafe(work).catch_unwind().await;
    done.map_err(|payload| {
        let message = payload
            .downcast_ref::<&str>()
            .copied()
            .or_else(|| payload.downcast_ref::<String>().map(String::as_str));
        let message = message.unwrap_or("no message").chars();
        let message: String = message.take(MESSAGE_MAX).collect();
        format!("internal error in swarmd: {message}; this is a bug, see the node's log")
    })
}
