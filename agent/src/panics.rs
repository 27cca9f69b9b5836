//! Confines a panic to the task, container or log sender whose loop it happened in.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt as _;
use tokio_util::sync::CancellationToken;

use crate::owner::Owner;
use crate::runtime::{ContainerState, Exit, Runtime};
use crate::tasks::driver::pause;
use crate::timing::KILL_TIMEOUT;

/// Maximum number of characters reported from a panic message.
const MESSAGE_MAX: usize = 500;

/// Runs `work` and turns a panic into an error message for the user.
///
/// State that `work` shares with other loops must never be left half-updated.
pub(crate) async fn caught<T>(work: impl Future<Output = T>) -> Result<T, String> {
    let done = AssertUnwindSafe(work).catch_unwind().await;
    done.map_err(|payload| {
        let message = (payload.downcast_ref::<&str>().copied())
            .or_else(|| payload.downcast_ref::<String>().map(String::as_str));
        let message = message.unwrap_or("no message").chars();
        let message: String = message.take(MESSAGE_MAX).collect();
        format!("internal error in swarmd: {message}; this is a bug, see the node's log")
    })
}

/// Retries a cleanup step, passing the attempt number, until it neither fails nor panics. Returns
/// `None` if cancelled.
pub(crate) async fn retried<T, F>(
    what: &str,
    cancel: &CancellationToken,
    step: impl Fn(u32) -> F,
) -> Option<T>
where
    F: Future<Output = Result<T, String>>,
{
    let mut attempt = 0;
    while pause(attempt, cancel).await {
        match cancel.run_until_cancelled(caught(step(attempt))).await? {
            Ok(Ok(done)) => return Some(done),
            Ok(Err(error)) | Err(error) => tracing::warn!(error, "cannot {what}, trying again"),
        }
        attempt += 1;
    }
    None
}

/// Stops the container of a loop that has panicked. Returns its exit, `Some(None)` if it never ran,
/// or `None` if cancelled.
pub(crate) async fn stop_container(
    runtime: &dyn Runtime,
    owner: &Owner,
    grace: Duration,
    cancel: &CancellationToken,
) -> Option<Option<Exit>> {
    let stop = |attempt: u32| async move {
        let containers = runtime.list().await.map_err(|error| error.to_string())?;
        let found = containers.into_iter().find(|found| found.owner == *owner);
        match found.map(|found| found.state) {
            None | Some(ContainerState::Created) => Ok(None),
            Some(ContainerState::Exited(exit)) => Ok(Some(exit)),
            Some(ContainerState::Running { .. }) => {
                // Retries skip the grace period: the graceful stop may have caused the panic.
                let grace = if attempt == 0 { grace } else { Duration::ZERO };
                let limit = grace.saturating_add(KILL_TIMEOUT);
                let stopped = tokio::time::timeout(limit, runtime.stop(owner, grace)).await;
                let stopped = stopped
                    .map_err(|_| "the container is still running after SIGKILL".to_owned())?;
                stopped.map(Some).map_err(|error| error.to_string())
            }
        }
    };
    retried("stop the container", cancel, stop).await
}
