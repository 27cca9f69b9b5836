//! The runtime's timeouts and intervals, with the trade-off behind each value.
//!
//! The defaults of configurable durations are in `swarm_proto::defaults`.

use std::time::Duration;

// Stopping and health checks.

/// How long to wait for a process to exit after SIGKILL. A process that is blocked on a failed disk
/// can exceed this limit.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the agent waits for container operations in progress when it shuts down. Unfinished
/// operations are completed after the agent restarts.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between health checks until the first success, as in Docker, unless the regular
/// interval is shorter. A higher value delays traffic to a new task; more frequent checks keep some
/// programs from starting.
pub(crate) const HEALTH_START_INTERVAL: Duration = Duration::from_secs(5);

/// Like [`HEALTH_START_INTERVAL`], for HTTP and TCP checks, which start no process.
pub(crate) const PORT_CHECK_START_INTERVAL: Duration = Duration::from_millis(250);

// Containers.

/// Timeout for a shim's response. A shim responds immediately unless it is stopped or hung.
pub(crate) const SHIM_TIMEOUT: Duration = Duration::from_secs(30);
/// Initial interval for polling whether a process is ready for its stop signal. Doubles after each
/// poll.
pub(crate) const SIGNAL_READY_POLL: Duration = Duration::from_millis(5);
/// Maximum interval for polling whether a process is ready for its stop signal. A higher value
/// makes it slower to stop a container that is still starting.
pub(crate) const SIGNAL_READY_POLL_MAX: Duration = Duration::from_millis(100);
/// CPU time after which a busy process with a handler for its stop signal is assumed to have
/// finished starting, so that the signal can be sent.
pub(crate) const STARTUP_CPU_TIME: Duration = Duration::from_secs(1);
/// Timeout for creating a container. It is several times the time needed on a heavily loaded host.
pub(crate) const CREATE_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which the process that holds an ended task's root checks whether to unmount it.
pub(crate) const UNMOUNT_POLL: Duration = Duration::from_millis(500);
/// Longest delay of that unmount. By then, the kernel has begun to write what was unsynced.
pub(crate) const UNMOUNT_DELAY_MAX: Duration = Duration::from_secs(35);

// Logs.

/// Poll interval for following a log without inotify. A higher value delays `logs --follow` output.
pub(crate) const LOG_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for sending a batch of lines to a log collector. A higher value delays the detection of
/// a hung collector.
pub(crate) const LOG_SEND_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for the body of a log collector's response, once its status has arrived.
pub(crate) const LOG_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest `Retry-After` of a log collector that is honoured. A higher value loses more lines to
/// log rotation if a collector asks for an excessive delay.
pub(crate) const LOG_RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
/// How long a removed container's unsent log lines are kept while the log collector is unreachable.
/// Kept short, because the deleted log files use disk space that no command reports.
pub(crate) const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a backup waits for container starts that have already begun. No other container on the
/// node can start meanwhile.
pub(crate) const HOLD_TIMEOUT: Duration = Duration::from_secs(10);
