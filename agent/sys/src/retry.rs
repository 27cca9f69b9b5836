//! Retries with exponential backoff.

use std::error::Error;
use std::time::Duration;

use swarm_proto::backoff::Backoff;
use tokio_util::sync::CancellationToken;

use crate::panics::caught;

/// Initial delay before retrying a failed step; doubles with each failure. A shorter delay adds
/// load to a host that is already short of resources.
pub const RETRY: Duration = Duration::from_millis(500);
/// The delays between attempts of a step that is retried forever, such as removing a container.
pub const BACKOFF: Backoff = Backoff::new(RETRY, Duration::from_secs(30));

/// Sleeps with exponential backoff before a retry. `attempt` counts from 0, and attempt 0 does not
/// sleep. Returns `false` if `stop` is cancelled during the sleep.
pub async fn pause(attempt: u32, stop: &CancellationToken) -> bool {
    if attempt == 0 {
        return true;
    }
    tokio::select! {
        () = stop.cancelled() => false,
        () = tokio::time::sleep(BACKOFF.delay_after(attempt)) => true,
    }
}

/// Calls a cleanup step with the attempt number until it completes without an error or a panic.
/// Returns `None` if cancelled.
pub async fn retried<T, E, F>(
    what: &str,
    cancel: &CancellationToken,
    step: impl Fn(u32) -> F,
) -> Option<T>
where
    E: Error,
    F: Future<Output = Result<T, E>>,
{
    let mut attempt = 0;
    while pause(attempt, cancel).await {
        let error = match cancel.run_until_cancelled(caught(step(attempt))).await? {
            Ok(Ok(done)) => return Some(done),
            Ok(Err(error)) => error.to_string(),
            Err(panic) => panic.to_string(),
        };
        tracing::warn!(error, "cannot {what}; retrying");
        attempt += 1;
    }
    None
}
