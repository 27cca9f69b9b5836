//! Default values and limits. Defaults are applied on reading and never written back into a spec.

use std::time::Duration;

/// Permissions of a secret or config in its container, as with Docker.
pub const FILE_MODE: u32 = 0o444;
/// Size of a container's `/dev/shm`, as with Docker.
pub const SHM_SIZE: i64 = 64 << 20;
/// Name of the bridge that provides egress for a node's containers.
pub const GATEWAY_BRIDGE: &str = "swarm_gwbridge";

/// Name of each node's link to the ingress network.
pub const INGRESS_LINK: &str = "swarm_ingress";

/// Port of all manager APIs.
pub const API_PORT: u16 = 2377;
/// Port of the dashboard, which managers serve once it is enabled.
pub const DASHBOARD_PORT: u16 = 2378;
/// UDP port for VXLAN traffic, as assigned by IANA and used by Docker Swarm.
pub const DATA_PATH_PORT: u16 = 4789;
/// Maximum interval between an agent's heartbeats. Three missed heartbeats mark a node Down, so an
/// unreachable node is detected well within 5 s.
pub const HEARTBEAT: Duration = Duration::from_secs(1);
/// Minimum heartbeat period. With a shorter one, a busy host would appear to be down.
pub const HEARTBEAT_MIN: Duration = Duration::from_millis(100);
/// Heartbeats that may be missed before a node is Down.
pub const HEARTBEATS_MISSED: u32 = 3;
/// Maximum unacknowledged status reports per agent; later changes are batched into the next report.
/// A manager stops reading from an agent that exceeds this limit.
pub const REPORTS_AHEAD: usize = 4;
/// Idle time after which an agent pings the manager that it is connected to.
pub const SESSION_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of an agent's ping, after which the agent switches managers. The ping detects a hung
/// manager process; the kernel detects a dead host sooner. When a manager stops responding, the
/// leader gives that manager's agents this much extra time to switch before it marks them as down.
pub const SESSION_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum reconnect backoff of an agent. After a leaderless period, a new leader waits this long
/// before it marks nodes as down, so that every agent has time to reconnect.
pub const SESSION_BACKOFF_MAX: Duration = Duration::from_secs(8);
/// Delay before a task is restarted. Doubles while the task keeps exiting, up to
/// [`RESTART_BACKOFF_MAX`] times this value. A delay set in the service's spec is used unchanged.
pub const RESTART_DELAY: Duration = Duration::from_secs(5);
/// The longest wait between restarts, as a multiple of [`RESTART_DELAY`].
pub const RESTART_BACKOFF_MAX: u32 = 6;
/// Reason code of a task whose start is delayed because the task it replaces was rejected.
pub const RESTART_DELAYED: &str = "restart-delayed";
/// Reason code of a new service's tasks while they wait for a service that they depend on.
pub const WAITS_FOR_SERVICE: &str = "waits-for-service";
/// Reason code of a task for which the scheduler has found no node.
pub const NO_SUITABLE_NODE: &str = "no-suitable-node";
/// Time between the stop signal and SIGKILL.
pub const STOP_GRACE: Duration = Duration::from_secs(10);

/// Time that a routed task without a health check has to begin listening. A program that needs longer
/// never runs; a higher value delays the rollback of one that never listens.
pub const LISTEN_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of earlier specs of a service that are retained for rollbacks.
pub const REVISIONS: usize = 10;
/// Maximum total encoded size of a service's retained specs; equal to the size limit of one spec.
pub const REVISIONS_BYTES: usize = 1 << 20;
/// How long an updated task is monitored for failure.
pub const UPDATE_MONITOR: Duration = Duration::from_secs(5);
/// How many tasks an update replaces at once.
pub const UPDATE_PARALLELISM: u64 = 1;
/// Number of old tasks retained per slot.
pub const TASK_HISTORY: u64 = 5;
/// How long a node keeps the log of an ended task.
pub const LOG_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// Total size of the logs of a node's ended tasks, in bytes.
pub const LOG_RETENTION_BYTES: u64 = 1 << 30;
/// Maximum number of retained logs that one request lists or reads.
pub const RETAINED_LOGS_MAX: u32 = 1000;
/// Lifetime of a node's certificate.
pub const NODE_CERT_LIFE: Duration = Duration::from_secs(90 * 24 * 3600);
/// Minimum configurable certificate lifetime, as in Docker Swarm.
pub const NODE_CERT_LIFE_MIN: Duration = Duration::from_secs(3600);
/// Log entries between two snapshots.
pub const SNAPSHOT_INTERVAL: u64 = 10_000;
/// Pool from which the subnets of overlay networks are allocated.
pub const ADDRESS_POOL: &str = "10.0.0.0/8";
/// Prefix length of a subnet allocated from [`ADDRESS_POOL`].
pub const SUBNET_PREFIX: u8 = 24;
/// Maximum number of subnets per network.
pub const SUBNETS_MAX: usize = 64;
/// Name of the default ingress network.
pub const INGRESS_NETWORK: &str = "ingress";
/// First port of the range for automatically assigned published ports, as in Docker Swarm.
pub const PUBLISHED_FIRST: u32 = 30_000;
/// Last port of the range for automatically assigned published ports.
pub const PUBLISHED_LAST: u32 = 32_767;
/// Lowest VNI that is allocated. Lower VNIs are left for VXLAN devices that operators create.
pub const VNI_MIN: u32 = 4096;
/// The last VNI (24 bits).
pub const VNI_MAX: u32 = (1 << 24) - 1;
/// Maximum size of a gRPC message in either direction, in bytes.
pub const MESSAGE_MAX: usize = 4 << 20;

/// Maximum length in bytes of a log line that readers get in one piece.
pub const LOG_LINE_MAX: usize = 2 << 20;
/// Maximum encoded size of a transaction: a 1 MiB object plus overhead.
pub const TRANSACTION_MAX: usize = 3 << 19;
/// Downtime after which a node's tasks become ORPHANED and their addresses are released.
pub const ORPHAN_AFTER: Duration = Duration::from_secs(24 * 3600);
/// Organizational unit (OU) of a manager's certificate; also a subject alternative name in it.
pub const ROLE_MANAGER: &str = "swarm-manager";
/// Organizational unit (OU) of a worker's certificate; also a subject alternative name in it.
pub const ROLE_WORKER: &str = "swarm-worker";
/// OU of a user's certificate for the Docker API.
pub const ROLE_CLIENT: &str = "swarm-client";
/// OU of the server certificate of a node's Docker API.
pub const ROLE_DOCKER: &str = "swarm-docker";
/// Label on objects that names the stack they belong to.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";
/// The label in which a stack's service has its image as the stack file names it.
pub const STACK_IMAGE_LABEL: &str = "com.docker.stack.image";
/// The label with the command that runs in a container before one of its volumes is backed up.
pub const BACKUP_BEFORE_LABEL: &str = "swarm.backup.before";
/// The label with the command that runs afterwards.
pub const BACKUP_AFTER_LABEL: &str = "swarm.backup.after";
/// With the value "false", a backup does not pause the containers that have this label.
pub const BACKUP_PAUSE_LABEL: &str = "swarm.backup.pause";
/// The share of a disk's bytes or inodes, in percent, from which the disk is reported as nearly full.
pub const DISK_WARNING_PERCENT: u64 = 80;

/// Interval between measurements of a node's resource usage.
pub const USAGE_INTERVAL: Duration = Duration::from_secs(5);
/// Status message of a node that has not connected since its cluster was recovered or restored.
/// It serves as a code in stored data, and must not be reworded.
pub const AWAITED: &str = "awaited after a recovery";
/// Status message of a node that has left the cluster; a code like [`AWAITED`].
pub const LEFT: &str = "left";

/// Magic bytes at the start of a backup file.
pub const BACKUP_MAGIC: &[u8] = b"swarm backup 1\n";

/// The error for a backup of a rehearsal.
pub const REHEARSAL: &str = "this swarm is a rehearsal, whose data must not get among the real backups; end it with `swarm leave --force`";
