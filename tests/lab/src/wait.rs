//! Polls for a condition with a timeout.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use super::INTERRUPTED;

/// Calls `check` until it returns a value. Its errors are retried.
///
/// A call usually starts a program, so the pause grows with the wait, up to a quarter of a second. Use [`time_until`]
/// where the duration is measured.
///
/// # Errors
/// Fails if `limit` expires; the error includes `what` and the last failure.
pub fn wait_until<T>(
    limit: Duration,
    what: &str,
    check: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    poll(limit, what, Duration::from_millis(250), check)
}

/// Like [`wait_until`], with the shortest pause throughout.
///
/// # Errors
/// Same as [`wait_until`].
pub fn time_until<T>(
    limit: Duration,
    what: &str,
    check: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    poll(limit, what, POLL_PAUSE_MIN, check)
}

const POLL_PAUSE_MIN: Duration = Duration::from_millis(20);

fn poll<T>(
    limit: Duration,
    what: &str,
    pause_max: Duration,
    mut check: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let begin = Instant::now();
    let end = begin + limit;
    loop {
        ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
        let last = match check() {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => None,
            Err(error) => Some(error),
        };
        if Instant::now() > end {
            return match last {
                Some(error) => {
                    Err(error.context(format!("timed out after {limit:?} waiting until {what}")))
                }
                None => Err(anyhow!("timed out after {limit:?} waiting until {what}")),
            };
        }
        std::thread::sleep((begin.elapsed() / 4).clamp(POLL_PAUSE_MIN, pause_max));
    }
}
