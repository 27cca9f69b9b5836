//! The restart policy of standalone containers: whether to restart, and after which delay. Pure.

use std::time::Duration;

use swarm_proto::v1::{RestartRule, RestartWhen};

/// Initial delay of the restart policy. Doubles with each restart, as in Docker.
pub(crate) const DELAY: Duration = Duration::from_millis(100);
/// Maximum restart delay, as in Docker.
const DELAY_MAX: Duration = Duration::from_secs(60);
/// How long a container must run for its restart delay to be reset, as in Docker.
pub(crate) const DELAY_RESET_AFTER: Duration = Duration::from_secs(10);
/// Maximum delay between attempts at a start that fails for a temporary cause. A higher value keeps
/// the container down for longer once the cause is gone.
pub(crate) const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

/// Whether `rule` restarts a container that has exited on its own, after `restarts` restarts.
pub(crate) fn is_wanted(rule: RestartRule, exit_code: i32, restarts: u32) -> bool {
    match rule.when() {
        RestartWhen::No => false,
        RestartWhen::Always | RestartWhen::UnlessStopped => true,
        RestartWhen::OnFailure => {
            exit_code != 0 && (rule.max_retries == 0 || restarts < rule.max_retries)
        }
    }
}

/// Returns the delay before the next restart, given the previous delay (zero before the first
/// restart) and how long the container ran.
pub(crate) fn next_delay(previous: Duration, ran: Duration) -> Duration {
    match previous {
        _ if ran >= DELAY_RESET_AFTER => DELAY,
        Duration::ZERO => DELAY,
        delay => (delay * 2).min(DELAY_MAX),
    }
}

/// Returns the delay before the next attempt at a failed start, given the previous delay (zero
/// after the first attempt).
pub(crate) fn next_retry_delay(previous: Duration) -> Duration {
    (previous * 2).clamp(DELAY, RETRY_DELAY_MAX)
}
