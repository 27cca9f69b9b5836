//! Repeats requests that fail because a manager restarts or the leader changes.

use std::time::Duration;

use swarm_proto::defaults;
use tokio::time::Instant;

use crate::failure::Result;

/// How long to keep trying after the first failure.
const PERIOD: Duration = Duration::from_secs(30);
/// Delay between two attempts.
pub const PAUSE: Duration = Duration::from_millis(200);

// The period must exceed the heartbeat timeout, which is how long it takes to detect a lost manager.
const _: () =
    assert!(PERIOD.as_secs() > defaults::HEARTBEAT.as_secs() * defaults::HEARTBEATS_MISSED as u64);

/// Calls `request` until it succeeds, fails permanently, or has been failing for [`PERIOD`].
pub async fn across_failover<T>(mut request: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let mut first_failure = None;
    loop {
        match request().await {
            Err(failure)
                if failure.is_transient()
                    && first_failure.get_or_insert_with(Instant::now).elapsed() < PERIOD =>
            {
                tokio::time::sleep(PAUSE).await;
            }
            result => return result,
        }
    }
}
