//! The daemon's timeouts and intervals, with the trade-offs behind them.

use std::time::Duration;

/// Initial backoff between attempts to start the manager; doubles after each failure.
pub(crate) const START_RETRY: Duration = Duration::from_millis(200);
/// Maximum backoff between attempts to start the manager. A higher value delays the manager's
/// return after a network outage.
pub(crate) const START_RETRY_MAX: Duration = Duration::from_secs(10);
/// How long `init`, `join` and recovery wait for the node's agent to connect, as in Docker.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum wait for the session to show a new state or role of this node. A manager of an earlier
/// release does not announce the state.
pub(crate) const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// Grace period for in-flight requests when the manager stops. It can lengthen `systemctl restart`
/// by this much.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for leaving the Raft group, whose other members may be gone permanently.
pub(crate) const LEAVE_GROUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for stopping tasks on `swarm leave`; longer than any usual stop grace period. An
/// unkillable container must not keep the node in the swarm.
pub(crate) const LEAVE_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for each cleanup step after leaving a swarm. Other operations block during cleanup.
pub(crate) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for an in-process connection to this node's Docker API. Bounds how long an overloaded
/// node delays a request that lists objects from all nodes.
pub(crate) const LOCAL_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for acquiring the membership lock, which is held during address and role changes. Bounds
/// how long a dashboard request waits while the node is leaving the swarm.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node waits for the managers to record that swarmd restarts. Managers of an earlier
/// release never do.
pub(crate) const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a shutdown of the host. Covers a reconnection and an election, but delays a shutdown
/// without a manager.
pub(crate) const SHUTDOWN_ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a shutdown of the host waits for a swarmd that is busy or hangs, before it stops the
/// containers without withdrawing them.
pub(crate) const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(10);
/// Timeout for a graceful shutdown, after which the process exits anyway.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for probing another manager. A lower value could miss a manager on a slow link.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for the linearizable read that tests for a quorum; longer than an election.
pub(crate) const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a manager polls unreachable managers to detect that the cluster was recovered
/// without it. A higher value lets former managers act on stale state for longer.
pub(crate) const EPOCH_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for each test run (`--feature-level`, `--check-config`) of an uploaded swarmd binary.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time that an upgraded swarmd may run without being confirmed before it is rolled back.
pub(crate) const TRIAL_MAX: Duration = Duration::from_secs(3600);
