//! The agent's timeouts and intervals, with the trade-off behind each value.
//!
//! The defaults of configurable durations are in `swarm_proto::defaults`.

use std::time::Duration;

use swarm_proto::defaults::SESSION_BACKOFF_MAX;

// Tasks.

/// How long a task with secrets, configs or a large environment waits for another such task to
/// create its container. With a longer timeout, one hung mount delays these tasks more. With a
/// shorter one, they all keep their data in memory at once on a slow node.
pub(crate) const FILES_LOCK_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for the managers to remove a task from load balancing. It exceeds the leader's
/// own timeout for other nodes, so that it expires only when there is no leader.
pub(crate) const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for opening a relay connection. The manager stops waiting after the same time.
pub(crate) const RELAY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of manager requests such as attaching a standalone container to a network, as in Docker.
pub(crate) const ATTACH_TIMEOUT: Duration = Duration::from_secs(20);

// Containers and images.

/// Delay before the first image garbage collection, and before a retry after a failure.
pub(crate) const GARBAGE_RETRY: Duration = Duration::from_secs(600);

// The session with a manager.

/// Initial delay between rounds of connection attempts to all managers; doubles each round.
pub(crate) const SESSION_RETRY: Duration = Duration::from_millis(100);
/// Maximum delay between rounds of connection attempts. After a period without a leader, the new
/// leader waits this long before it marks nodes as down.
pub(crate) const SESSION_RETRY_MAX: Duration = SESSION_BACKOFF_MAX;
/// Registration timeout in the first round; short, because another manager may be faster.
pub(crate) const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Upper limit of the registration timeout, which doubles each round. Without the doubling, busy
/// managers would spend all their time on nodes that time out and retry.
pub(crate) const REGISTER_TIMEOUT_MAX: Duration = Duration::from_secs(40);
/// Maximum delay between rounds of probing whether other managers can reach the leader.
pub(crate) const LEADER_PROBE_RETRY_MAX: Duration = Duration::from_secs(1);
/// Timeout of one probe of whether another manager can reach the leader.
pub(crate) const LEADER_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the final statuses and the `Goodbye` of a leaving node.
pub(crate) const GOODBYE_TIMEOUT: Duration = Duration::from_secs(2);

// The host's network.

/// Interval for polling the host's used ports, for which the kernel sends no notification. If
/// longer, users learn of a port conflict only after publishing the port.
pub(crate) const PORTS_INTERVAL: Duration = Duration::from_secs(5);

// Logs.
