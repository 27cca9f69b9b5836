//! What an absent field means. Applied where a value is read; never written back into a spec.

use std::time::Duration;

/// Permissions of a secret or config in its container, as with Docker.
pub const FILE_MODE: u32 = 0o444;
/// The bridge that gives the containers of a node their way out.
pub const GATEWAY_BRIDGE: &str = "swarm_gwbridge";

/// Link of each node to the published tasks.
pub const INGRESS_LINK: &str = "swarm_ingress";

/// Port of the managers' API, all of it.
pub const API_PORT: u16 = 2377;
/// Port of the web page that managers serve once somebody has asked for it.
pub const DASHBOARD_PORT: u16 = 2378;
/// UDP port of the VXLAN traffic (IANA's, and Swarm's).
pub const DATA_PATH_PORT: u16 = 4789;
/// Agents send a heartbeat at least this often. Three missed ones make a node Down,
/// so that a silent node is Down well within 5 s.
pub const HEARTBEAT: Duration = Duration::from_secs(1);
/// The shortest period between heartbeats that can be set: below, a busy machine looks dead.
pub const HEARTBEAT_MIN: Duration = Duration::from_millis(100);
/// Heartbeats that may be missed before a node is Down.
pub const HEARTBEATS_MISSED: u32 = 3;
/// Reports of an agent that may be on their way: what happens meanwhile goes together into the next
/// one. A manager reads no more of an agent that has more of them waiting.
pub const REPORTS_AHEAD: usize = 4;
/// An agent asks the manager of its session for a sign of life after so long without a word,
pub const SESSION_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// and looks for another one when there is none for so long. That is for a process that hangs; a dead
/// host is told sooner by the kernel. The leader gives nodes that much longer whose manager has gone silent.
pub const SESSION_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// An agent without a session tries managers at least this often. A leader that comes after a time
/// without one waits for that before it takes silence for death.
pub const SESSION_BACKOFF_MAX: Duration = Duration::from_secs(8);
/// Wait before a task is started again. While its program keeps ending it doubles, up to
/// [`RESTART_BACKOFF_MAX`] times this. A delay that a service's spec names is kept to instead.
pub const RESTART_DELAY: Duration = Duration::from_secs(5);
/// The longest wait between restarts, as a multiple of [`RESTART_DELAY`].
pub const RESTART_BACKOFF_MAX: u32 = 6;
/// Code of the reason of a task that waits for its time because the one before it was refused.
pub const RESTART_DELAYED: &str = "restart-delayed";
/// Code of the reason of a service's first tasks that wait for another service.
pub const WAITS_FOR_SERVICE: &str = "waits-for-service";
/// From the stop signal to SIGKILL.
pub const STOP_GRACE: Duration = Duration::from_secs(10);
/// Earlier specs of a service that are kept, to go back to,
pub const REVISIONS: usize = 10;
/// and their encoded bytes together: as many as one spec may have.
pub const REVISIONS_BYTES: usize = 1 << 20;
/// How long an updated task is watched before it counts as good.
pub const UPDATE_MONITOR: Duration = Duration::from_secs(5);
/// How many tasks an update replaces at once.
pub const UPDATE_PARALLELISM: u64 = 1;
/// Tasks kept per slot for people to read.
pub const TASK_HISTORY: u64 = 5;
/// Life of a node's certificate.
pub const NODE_CERT_LIFE: Duration = Duration::from_secs(90 * 24 * 3600);
/// The shortest that can be set, as in Swarm.
pub const NODE_CERT_LIFE_MIN: Duration = Duration::from_secs(3600);
/// Log entries between two snapshots.
pub const SNAPSHOT_INTERVAL: u64 = 10_000;
/// Subnets of overlay networks are cut from here.
pub const ADDRESS_POOL: &str = "10.0.0.0/8";
/// Prefix length of such a subnet.
pub const SUBNET_PREFIX: u8 = 24;
/// Most subnets of one network.
pub const SUBNETS_MAX: usize = 64;
/// The network that leads from published ports to tasks, if nobody has made another one.
pub const INGRESS_NETWORK: &str = "ingress";
/// Published ports that a spec leaves open are given numbers from here,
pub const PUBLISHED_FIRST: u32 = 30_000;
/// to here, as in Swarm.
pub const PUBLISHED_LAST: u32 = 32_767;
/// VNIs that are given out: below are those that people number by hand.
pub const VNI_MIN: u32 = 4096;
/// The last VNI (24 bits).
pub const VNI_MAX: u32 = (1 << 24) - 1;
/// No gRPC message is larger, either way.
pub const MESSAGE_MAX: usize = 4 << 20;
/// No transaction is larger once encoded: one object of 1 MiB and some.
pub const TRANSACTION_MAX: usize = 3 << 19;
/// After this long a Down node's tasks are ORPHANED and their addresses given back.
pub const ORPHAN_AFTER: Duration = Duration::from_secs(24 * 3600);
/// OU of a manager's certificate, and the name in its SAN.
pub const ROLE_MANAGER: &str = "swarm-manager";
/// OU of a worker's certificate, and the name in its SAN.
pub const ROLE_WORKER: &str = "swarm-worker";
/// OU of a person's certificate for Docker's API.
pub const ROLE_CLIENT: &str = "swarm-client";
/// OU of the certificate that a node's Docker API shows to clients.
pub const ROLE_DOCKER: &str = "swarm-docker";
/// Label on objects that names the stack they belong to.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// Between two measurements of what a node's containers use.
pub const USAGE_INTERVAL: Duration = Duration::from_secs(5);
/// Status message of a node that has not been heard since its cluster was recovered or restored.
pub const AWAITED: &str = "awaited after a recovery";

/// How the file of a backup begins.
pub const BACKUP_MAGIC: &[u8] = b"swarm backup 1\n";
