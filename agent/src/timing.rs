//! The agent's timeouts and intervals, with the trade-off behind each value.
//!
//! The defaults of configurable durations are in `swarm_proto::defaults`.

use std::time::Duration;

use swarm_proto::backoff::Backoff;

use swarm_proto::defaults::SESSION_BACKOFF_MAX;

// Tasks.

/// Delays between connections to a routed port that is still closed; the kernel has no notification
/// of a new listener. The maximum is the longest that a listening task waits to become ready.
pub(crate) const LISTEN_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(2), Duration::from_millis(50));

/// Time limit for one such connection. It stays inside the sandbox, so only a firewall delays it.
pub(crate) const LISTEN_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which a task reports the port that it waits for. A quicker start costs no extra write.
pub(crate) const LISTEN_REPORT_DELAY: Duration = Duration::from_secs(1);

/// How long a task waits for the lock that lets one task at a time load secrets, configs or a large
/// environment. If longer, a lock holder stuck on a mount delays the other tasks more. If shorter,
/// tasks on a slow node give up on the lock and all load their data at once.
pub(crate) const FILES_LOCK_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for the managers to remove a task from load balancing. Longer than the leader
/// waits for other nodes to confirm the removal, so it expires only when there is no leader.
pub(crate) const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum delay before a node restarts a container by itself, so that it can first find a manager.
pub(crate) const LOCAL_RESTART_MIN: Duration = Duration::from_secs(2);
/// How long a host that shuts down lets its replicas serve while their replacements start. A longer
/// time suits applications that start slowly, but delays the reboot if a replacement fails.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(90);
/// Time without a leader after which such a host stops waiting for the replacements.
pub(crate) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for opening a relay connection. The manager waits at least as long.
pub(crate) const RELAY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of manager requests such as attaching a standalone container to a network, as in Docker.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a task from the local store waits for its registry login before it pulls without it.
pub(crate) const LOGIN_WAIT: Duration = Duration::from_secs(5);
/// How long a user's access to a task waits for its record in the audit.
pub(crate) const AUDIT_WAIT: Duration = Duration::from_secs(2);
/// Delays before a watch or a step of a move is retried. They start short, because tasks may wait.
pub(crate) const LINK_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(100), Duration::from_secs(3));

/// Minimum time between a task's reports of processes killed for memory. Each costs a Raft write.
pub(crate) const OOM_REPORT_INTERVAL: Duration = Duration::from_secs(10);

// Volumes.

/// Time to follow the symbolic links in a mount's source, whose file system may hang.
pub(crate) const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a task waits for a volume before its status says so. Each notice costs a Raft write.
pub(crate) const VOLUME_WAIT_NOTICE: Duration = Duration::from_secs(1);
/// Delay between a change to the node's volumes and its report, so that changes share a report.
pub(crate) const VOLUME_REPORT_DELAY: Duration = Duration::from_millis(100);
/// Longest interval for asking whether the ended tasks that have anonymous volumes on this node are
/// still in the task history.
pub(crate) const HISTORY_INTERVAL: Duration = Duration::from_secs(15);

// Containers and images.

/// Interval for checking the logs of ended tasks against their maximum age and the free disk space.
pub(crate) const LOG_EXPIRY_INTERVAL: Duration = Duration::from_secs(15);
/// Delay before the first image garbage collection, and before a retry after a failure.
pub(crate) const GARBAGE_RETRY: Duration = Duration::from_secs(600);

// The session with a manager.

/// Initial delay between rounds of connection attempts to all managers; doubles each round.
pub(crate) const SESSION_RETRY: Duration = Duration::from_millis(100);
/// Maximum delay between rounds of connection attempts. After a period without a leader, the new
/// leader waits this long before it marks nodes as down.
pub(crate) const SESSION_RETRY_MAX: Duration = SESSION_BACKOFF_MAX;
/// Timeout for registering with a manager on the first try. Short, since another may answer sooner.
pub(crate) const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Upper limit of the registration timeout, which doubles each round. Without the doubling, busy
/// managers would spend all their time on nodes that time out and retry.
pub(crate) const REGISTER_TIMEOUT_MAX: Duration = Duration::from_secs(40);
/// How long an attempt at one manager may take before it is abandoned for the manager that the
/// operator has just given. Also the interval of attempts while that manager rejects the session.
pub(crate) const PREEMPTION_DELAY: Duration = Duration::from_secs(1);
/// Maximum delay between rounds of probing whether other managers can reach the leader.
pub(crate) const LEADER_PROBE_RETRY_MAX: Duration = Duration::from_secs(1);
/// Timeout of one probe of whether another manager can reach the leader.
pub(crate) const LEADER_PROBE_TIMEOUT: Duration = REGISTER_TIMEOUT;
/// Delay between the first probes of two managers. On a LAN, it saves all handshakes but one.
pub(crate) const LEADER_PROBE_STAGGER: Duration = Duration::from_millis(100);
/// Timeout for the final statuses and the `Goodbye` of a leaving node.
pub(crate) const GOODBYE_TIMEOUT: Duration = Duration::from_secs(2);

// The host's network.

/// Interval for polling the host's used ports, for which the kernel sends no notification. With a
/// longer one, managers more often accept a published port that the host has just started to use.
pub(crate) const PORTS_INTERVAL: Duration = Duration::from_secs(5);

// Logs.

/// Interval at which a node tells the client of a volume's backup that it is still at work.
pub(crate) const BACKUP_HEARTBEAT: Duration = Duration::from_secs(1);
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
/// How long a task that is about to start waits for a manager to record that its named volume has
/// replaced a kept one.
pub(crate) const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a recovery waits for the receipt of a staged copy. A pass of its move locks the copy, which
/// is then incomplete.
pub(crate) const RECEIPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval between two searches of a `VOLUME` for files that its task has written.
pub(crate) const WRITE_SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between such searches if the `VOLUME` cannot be watched.
pub(crate) const UNWATCHED_SEARCH_INTERVAL: Duration = Duration::from_secs(30);
