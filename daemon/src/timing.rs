//! The daemon's timeouts and intervals, with the trade-offs behind them.

use std::time::Duration;

/// Initial backoff between attempts to start the manager; doubles after each failure.
pub(crate) const START_RETRY: Duration = Duration::from_millis(200);
/// Maximum backoff between attempts to start the manager. A higher value delays the manager's
/// return after a network outage.
pub(crate) const START_RETRY_MAX: Duration = Duration::from_secs(10);
/// How long `init`, `join` and recovery wait for the node's agent to connect, as in Docker.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Idle time in seconds before TCP keepalives probe a Docker API client.
pub(crate) const KEEP_ALIVE: u32 = 30;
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
/// Maximum sleep of the backup loop: before retrying a failed backup, and before rereading the wall
/// clock, which may jump.
pub(crate) const BACKUP_RETRY: Duration = Duration::from_secs(60);
/// Interval at which a node tells the client of a volume's backup that it is still at work.
pub(crate) const BACKUP_HEARTBEAT: Duration = Duration::from_secs(1);
/// How long a manager waits for any message of a scheduled backup before it gives up on the node.
pub(crate) const BACKUP_SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long a volume's backup or restore may make no progress while no container waits for it.
pub(crate) const BACKUP_IDLE_MAX: Duration = Duration::from_secs(600);
/// Timeout for the commands that run in containers before a backup, such as dumps, and again for
/// those that run after it.
pub(crate) const BACKUP_COMMAND_TIMEOUT: Duration = Duration::from_secs(3600);
/// The lower bound of that timeout for a schedule with a short interval.
pub(crate) const BACKUP_COMMAND_TIMEOUT_MIN: Duration = Duration::from_secs(30);
/// How long a backup may make no progress while containers are paused for it.
pub(crate) const QUIET_IDLE_MAX: Duration = Duration::from_secs(30);
/// Maximum total time that paused containers wait for a slow client once the spool is full. A lower
/// value makes the backups of large volumes fail on nodes with little free space.
pub(crate) const QUIET_WAIT_MAX: Duration = Duration::from_secs(300);
/// Timeout for each test run (`--feature-level`, `--check-config`) of an uploaded swarmd binary.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time that an upgraded swarmd may run without being confirmed before it is rolled back.
pub(crate) const TRIAL_MAX: Duration = Duration::from_secs(3600);

/// How long a push waits for the image's second copy.
pub(crate) const IMAGE_COPY_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for one request to an ACME server, and for the first message of a push.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an ACME server may take to validate a host name, and to issue its certificate.
pub(crate) const ACME_STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// How long an order waits for all nodes to answer challenges, before the CA is asked to validate.
pub(crate) const CHALLENGE_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between the probes of a node that does not answer challenges yet.
pub(crate) const CHALLENGE_PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time between two looks at the wall clock while a renewal is awaited.
pub(crate) const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
