//! Restarts a connection attempt that its caller had abandoned.
//!
//! A lazy channel polls an attempt only while a request waits for it, and keeps it when that request
//! is cancelled. The next request would get the stale result: an expired timeout, or a handshake that
//! the server has given up. The longer the path, the more often a request ends first.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Interval of the checks. An attempt counts as abandoned if one is late by more than this.
const CHECK: Duration = Duration::from_secs(1);

/// Runs `attempt`, and starts a new one if this future was not polled for one to two seconds.
pub(crate) async fn restart_if_abandoned<F: Future>(attempt: impl Fn() -> F) -> F::Output {
    loop {
        tokio::select! {
            biased;
            () = resumed() => {}
            output = attempt() => return output,
        }
    }
}

/// Completes when it is polled again after a pause.
async fn resumed() {
    loop {
        let due = Instant::now() + CHECK;
        sleep_until(due).await;
        if due.elapsed() > CHECK {
            return;
        }
    }
}
