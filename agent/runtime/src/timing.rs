//! The runtime's timeouts and intervals, with the trade-off behind each value.
//!
//! The defaults of configurable durations are in `swarm_proto::defaults`.

use std::time::Duration;

// Stopping and health checks.

/// How long to wait for a process to exit after SIGKILL. A process that is blocked on a failed disk
/// can exceed this limit.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a stopping agent waits for kernel operations. The next start completes the rest.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Health check interval until the first success, as in Docker. The regular interval applies if it
/// is shorter. A longer value delays traffic; a shorter one keeps some programs from starting.
pub(crate) const HEALTH_START_INTERVAL: Duration = Duration::from_secs(5);

// Containers.

/// Timeout for a shim's response. A shim responds immediately unless it is stopped or hung.
pub(crate) const SHIM_TIMEOUT: Duration = Duration::from_secs(30);
/// Initial interval for polling whether a process handles its stop signal yet; doubles each time.
pub(crate) const SIGNAL_READY_POLL: Duration = Duration::from_millis(5);
/// Upper limit of [`SIGNAL_READY_POLL`]. A higher limit slows the stop of a starting container.
pub(crate) const SIGNAL_READY_POLL_MAX: Duration = Duration::from_millis(100);
/// CPU time after which a program counts as started, whether or not it handles its stop signal.
pub(crate) const STARTUP_CPU_TIME: Duration = Duration::from_secs(1);
/// Timeout for creating a container: several times what a loaded host needs.
pub(crate) const CREATE_TIMEOUT: Duration = Duration::from_secs(120);

// Logs.

/// Poll interval for following a log without inotify. If longer, followers get lines later.
pub(crate) const LOG_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for sending a batch of lines to a log collector. If longer, a hang is noticed later.
pub(crate) const LOG_SEND_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a removed container's unsent log lines are kept while the log collector is unreachable.
/// During that time they use disk space that no command shows.
pub(crate) const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
