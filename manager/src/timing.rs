//! The managers' timeouts and delays, with the cost of longer and shorter values.
//!
//! User-configurable defaults are in `swarm_proto::defaults`; Raft's timing is in `swarm-raft`.

use std::time::Duration;

/// Delay before a failed or rejected write is retried. Shorter: more load on an overloaded leader.
/// Longer: tasks start later after a leader change.
pub(crate) const RETRY: Duration = Duration::from_millis(100);
/// Delay before a failed Raft membership change is retried. Attempts are expensive, and the cause
/// is usually an unreachable manager. A change of a role or member triggers an attempt at once.
pub(crate) const MEMBERS_RETRY: Duration = Duration::from_secs(5);
/// Delay before a panicked loop restarts. Shorter: the same panic floods the log.
pub(crate) const RESPAWN: Duration = Duration::from_secs(1);
/// Time for which small messages are batched. Longer: traffic leaves an ending task later. Shorter:
/// one round for each of ten thousand agents.
pub(crate) const BATCH_DELAY: Duration = Duration::from_millis(5);

/// Timeout for a committed write to reach this manager's replica, from which the response is read.
pub(crate) const APPLY_MAX: Duration = Duration::from_secs(10);
/// Timeout for a queued `GetFile` request. Half of an agent's timeout, so that the agent gets an
/// error that it retries.
pub(crate) const TRANSFER_WAIT_MAX: Duration = Duration::from_secs(10);
/// Time after which an unread large `GetFile` response stops counting against the manager's limit.
/// Longer: stalled nodes delay the others. Shorter: more responses in memory when links are slow.
pub(crate) const TRANSFER_SEND_MAX: Duration = Duration::from_secs(3);
/// Maximum length of a timer, since the wall clock may be adjusted meanwhile.
pub(crate) const TIMER_MAX: Duration = Duration::from_secs(60);

/// Uptime after which a task counts as stable and its restart backoff resets, unless its policy has
/// a window.
pub(crate) const STABLE_AFTER: Duration = Duration::from_secs(60);
/// Base of the minimum delay between consecutive restarts, regardless of policy. Doubles each time.
pub(crate) const RESTART_MIN: Duration = Duration::from_millis(100);
/// Cap of that minimum: with `--restart-delay 0s`, a crashing program is retried once a second.
pub(crate) const RESTART_MIN_CAP: Duration = Duration::from_secs(1);
/// Time for which a service avoids a node on which its tasks failed. Longer: a recovered node stays
/// empty. Shorter: tasks return to a faulty node.
pub(crate) const FAILURE_WINDOW: Duration = Duration::from_secs(5 * 60);

/// Maximum wait for all nodes to take an ending task out of load balancing. Longer: one hung node
/// delays every update. Shorter: requests from busy nodes reach a stopped task.
pub(crate) const WITHDRAWAL_MAX: Duration = Duration::from_secs(2);
/// Time after which a task's status shows that it waits for those acknowledgements.
pub(crate) const WITHDRAWAL_EXPLAINED: Duration = Duration::from_millis(500);
/// Time after which an unacknowledged update stops blocking other agents. Much shorter: ten
/// thousand sessions are flooded when everything is slow (seen with 100 ms).
pub(crate) const UPDATE_MAX: Duration = Duration::from_secs(1);
/// Minimum interval between batches of store changes while sessions are queued for updates.
pub(crate) const CHANGES_PAUSE: Duration = Duration::from_millis(100);

/// Timeout for a node to open a connection to its API. Longer: one hung node delays cluster-wide
/// container lists. Shorter: a busy node appears unreachable.
pub(crate) const RELAY_MAX: Duration = Duration::from_secs(5);

/// Time for which the leader must reject this manager's reports before it accepts its demotion. A
/// newly elected leader may not have applied this node's promotion yet.
pub(crate) const DEMOTION_DELAY: Duration = Duration::from_secs(2);
/// Time for an agent to register with another manager, and for that manager to report it.
pub(crate) const REGISTRATION_TIME: Duration = Duration::from_millis(250);

/// The longest time that agents get to register again when the heartbeat period is shortened.
pub(crate) const PERIOD_CHANGE_MAX: Duration = Duration::from_secs(15);

/// Time for nodes to find the manager after a recovery; each lost manager may first cost them five
/// seconds. Longer: the tasks of dead nodes are rescheduled later.
pub(crate) const AWAITED_MAX: Duration = Duration::from_secs(30);
/// Time for which expired certificates are renewed after an operator allows it.
pub(crate) const EXPIRED_RENEWAL_WINDOW: Duration = Duration::from_secs(3600);
/// Margin beyond the grace period of a task that its unreachable node stops; the node notices the
/// disconnect some seconds after the leader. Shorter: two tasks of a slot may run at once.
pub(crate) const STOP_MARGIN: Duration = Duration::from_secs(10);
/// Default time for which fewer tasks must have been enough before the autoscaler scales down.
pub(crate) const SCALE_DOWN_DELAY: Duration = Duration::from_secs(60);
