//! The managers' timeouts and delays, with the drawbacks of longer and shorter values.
//!
//! User-configurable defaults are in `swarm_proto::defaults`; Raft's timing is in `swarm-raft`.

use std::time::Duration;

/// Delay before a failed or rejected write is retried. A shorter delay adds load to an overloaded
/// leader; a longer one makes tasks start later after a leader change.
pub(crate) const RETRY: Duration = Duration::from_millis(100);
/// Delay before a failed Raft membership change is retried. Attempts are expensive, and the cause
/// is usually an unreachable manager. A change of a role or member triggers an attempt at once.
pub(crate) const MEMBERS_RETRY: Duration = Duration::from_secs(5);
/// Delay before a panicked loop restarts. With a shorter delay, a recurring panic would flood the
/// log.
pub(crate) const RESPAWN: Duration = Duration::from_secs(1);
/// Time for which agents' acknowledgements and similar events are batched. A longer delay keeps
/// traffic flowing to a stopping task; a shorter one means processing the messages of up to ten
/// thousand agents one by one.
pub(crate) const BATCH_DELAY: Duration = Duration::from_millis(5);

/// Timeout for a committed write to reach this manager's replica, from which the response is read.
pub(crate) const APPLY_MAX: Duration = Duration::from_secs(10);
/// Timeout for a queued `GetFile` request. It is half the agent's own timeout, so that the agent
/// receives a retryable error before it times out.
pub(crate) const TRANSFER_WAIT_MAX: Duration = Duration::from_secs(10);
/// Time after which an unread large `GetFile` response stops counting against the manager's
/// concurrency limit. A longer time lets stalled nodes delay the others; a shorter one keeps more
/// responses in memory when links are slow.
pub(crate) const TRANSFER_SEND_MAX: Duration = Duration::from_secs(3);
/// Maximum duration of an orchestrator timer. Timers are monotonic but deadlines are wall-clock
/// times, so the cap ensures that a clock adjustment is noticed.
pub(crate) const TIMER_MAX: Duration = Duration::from_secs(60);

/// Initial lower bound of the delay between consecutive restarts, regardless of the restart policy.
/// The bound doubles with each restart.
pub(crate) const RESTART_MIN: Duration = Duration::from_millis(100);
/// Cap on the doubling of [`RESTART_MIN`]: with `--restart-delay 0s`, a program that keeps crashing
/// is retried once a second.
pub(crate) const RESTART_MIN_CAP: Duration = Duration::from_secs(1);
/// Time for which a service avoids a node on which its tasks failed. A longer time leaves a
/// recovered node empty; a shorter one sends tasks back to a faulty node.
pub(crate) const FAILURE_WINDOW: Duration = Duration::from_secs(5 * 60);

/// Maximum wait for all nodes to take a stopping task out of load balancing. With a longer wait,
/// one hung node delays every update; with a shorter one, busy nodes send requests to a stopped
/// task.
pub(crate) const WITHDRAWAL_MAX: Duration = Duration::from_secs(2);
/// Time after which a stopping task's status shows that it is waiting for nodes to take it out of
/// load balancing.
pub(crate) const WITHDRAWAL_EXPLAINED: Duration = Duration::from_millis(500);
/// Time after which an agent's unacknowledged assignment update stops blocking updates to other
/// agents. A much shorter time (100 ms was tried) defeats flow control: an overloaded manager then
/// sends to all ten thousand sessions at once.
pub(crate) const UPDATE_MAX: Duration = Duration::from_secs(1);
/// Minimum interval between batches of store changes while sessions are queued for updates.
pub(crate) const CHANGES_PAUSE: Duration = Duration::from_millis(100);

/// Timeout for a node to open a relayed connection to its API. With a longer timeout, one hung node
/// delays cluster-wide container lists; with a shorter one, a busy node appears unreachable.
pub(crate) const RELAY_MAX: Duration = Duration::from_secs(5);
/// Time after which a node that has not opened such a connection is also looked for at the other
/// managers. A longer time delays requests after a node has moved; a shorter one adds lookups.
pub(crate) const RELAY_LOOKUP_DELAY: Duration = Duration::from_millis(250);
/// Time for a node to connect to a manager other than its session's. A longer time delays each layer
/// from a node that cannot reach that manager; a shorter one sends more layers through two managers.
pub(crate) const RELAY_INVITATION_MAX: Duration = Duration::from_secs(1);

/// Time for which the leader must keep rejecting this manager's liveness reports before this
/// manager concludes that it was demoted. A newly elected leader may not have applied this node's
/// promotion yet.
pub(crate) const DEMOTION_DELAY: Duration = Duration::from_secs(2);
/// Time for an agent to register with another manager, and for that manager to report it.
pub(crate) const REGISTRATION_TIME: Duration = Duration::from_millis(250);

/// Extra time for the first heartbeat of a node that has just joined, whose distance is unknown.
pub(crate) const JOIN_TIME: Duration = Duration::from_secs(5);
/// Least timeout of a liveness report. It includes a new connection to a distant leader. With a
/// longer one, TCP's backoff delays the first report after a partition.
pub(crate) const REPORT_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// Time per session of a manager for which its agents wait for a response before they try other
/// managers. Without it, a short stall would cause thousands of handshakes.
pub(crate) const PATIENCE_PER_SESSION: Duration = Duration::from_millis(2);

/// The longest time that agents get to register again when the heartbeat period is shortened.
pub(crate) const PERIOD_CHANGE_MAX: Duration = Duration::from_secs(15);

/// Time that nodes get to find the new manager after a disaster recovery. A node may first spend
/// five seconds trying each lost manager. A longer time delays rescheduling the tasks of dead
/// nodes.
pub(crate) const AWAITED_MAX: Duration = Duration::from_secs(30);
/// How long a manager accepts requests to renew expired certificates after an operator allows it.
pub(crate) const EXPIRED_RENEWAL_WINDOW: Duration = Duration::from_secs(3600);
/// Time in which a node that has returned may yet report that a task has ended. Meanwhile the task's
/// stand-in goes on, and the task counts for no quorum.
pub(crate) const RETURN_SETTLE: Duration = Duration::from_secs(3);
/// Maximum time for which a stand-in without a health check serves before it gets its original's
/// traffic. It outlasts a crash at start, and keeps the cost of a host that hangs below 10 s.
pub(crate) const TRAFFIC_DELAY_MAX: Duration = Duration::from_secs(3);
/// Time from a node's loss for which a task can keep its traffic, because its stand-in cannot reach
/// a service that it needs. A longer time suits longer outages, but helps a host whose programs hang later.
pub(crate) const DEFERRAL_MAX: Duration = Duration::from_secs(120);
/// Time from a node's loss until the connections of a task without a stand-in are reset, if other
/// tasks serve. A shorter time breaks connections that would have survived the outage.
pub(crate) const ABANDON_AFTER: Duration = Duration::from_secs(15);
/// Time for which a job's run waits for a task that is on a down node and must not be repeated. A
/// longer time skips more scheduled runs; a shorter one reports a run as failed that may complete.
pub(crate) const JOB_OUTAGE_MAX: Duration = Duration::from_secs(60);
/// Time for which the run of a global job waits for a host that has announced its shutdown.
pub(crate) const REBOOT_MAX: Duration = Duration::from_secs(10 * 60);
/// Least time for which a new task may find no node before it fails its update. A shorter time
/// fails updates that wait for other tasks to stop; a longer one delays the rollback.
pub(crate) const PLACEMENT_GRACE: Duration = Duration::from_secs(15);
/// Default time for which the load must stay low before the autoscaler scales a service down.
pub(crate) const SCALE_DOWN_DELAY: Duration = Duration::from_secs(60);
/// Time without progress after which a move that has stopped its tasks lets them run again. A
/// longer time extends the outage if a node hangs; a shorter one interrupts a target that is still
/// writing its copy to a slow disk. It is extended for a slow move, and for each further attempt.
pub(crate) const MOVE_STALL_MAX: Duration = Duration::from_secs(60);
/// Upper bound to which a slow copy extends [`MOVE_STALL_MAX`] in a move's first attempt.
pub(crate) const SLOW_MOVE_STALL_MAX: Duration = Duration::from_secs(30 * 60);
/// Time beyond the stop grace period by which the last uses of volumes may differ although their
/// tasks were stopped together. It allows for slow nodes, and for clocks that differ.
pub(crate) const LAST_USE_TOLERANCE: Duration = Duration::from_secs(15);

/// Timeout for one request to an ACME server.
pub(crate) const ACME_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an ACME server may take to validate a host name, and to issue its certificate.
pub(crate) const ACME_STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// How long an order waits for all nodes to answer challenges, before the CA is asked to validate.
pub(crate) const CHALLENGE_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between the probes of a node that does not answer challenges yet.
pub(crate) const CHALLENGE_PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time between two looks at the wall clock while a renewal is awaited.
pub(crate) const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// Delay before a request is repeated that the CA has answered with 404 for a new object.
pub(crate) const ACME_LAG_RETRY: Duration = Duration::from_secs(2);
/// Interval between the requests for a certificate's renewal information, unless the CA names one.
pub(crate) const RENEWAL_INFO_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// How long a request for a renewal or a revocation waits for the result.
pub(crate) const RENEWAL_WAIT: Duration = Duration::from_secs(10 * 60);
/// Delay before an order reads the state again, if there was no quorum.
pub(crate) const ORDER_RETRY: Duration = Duration::from_millis(500);
