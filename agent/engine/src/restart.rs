//! The restart policy of standalone containers: whether to restart, and after which delay. Pure.

use std::time::Duration;

use swarm_proto::backoff::Backoff;
use swarm_proto::v1::{RestartRule, RestartWhen};

/// Initial delay of the restart policy. Doubles with each restart, as in Docker.
pub(crate) const DELAY: Duration = Duration::from_millis(100);
/// The delays between restarts, as in Docker.
pub(crate) const BACKOFF: Backoff = Backoff::new(DELAY, Duration::from_secs(60));
/// How long a container must run for its restart delay to be reset, as in Docker.
pub(crate) const DELAY_RESET_AFTER: Duration = Duration::from_secs(10);
/// Maximum delay between attempts at a start that fails for a temporary cause. A higher value keeps
/// the container down for longer once the cause is gone.
pub(crate) const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

/// Whether `rule` restarts a container that has exited on its own, after `restarts` restarts.
pub(crate) fn is_due(rule: RestartRule, exit_code: i32, restarts: u32) -> bool {
    match rule.when() {
        RestartWhen::No => false,
        RestartWhen::Always | RestartWhen::UnlessStopped => true,
        RestartWhen::OnFailure => {
            exit_code != 0 && (rule.max_retries == 0 || restarts < rule.max_retries)
        }
    }
}
