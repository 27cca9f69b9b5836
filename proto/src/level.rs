//! Feature levels, which let nodes of different versions share a cluster.
//!
//! Replicas stay equal only if all managers apply each log entry identically. So every transaction
//! carries the level that it needs, every node reports its level, and nothing is proposed that the
//! oldest manager could not apply. Tasks are placed on nodes that can run them, and an agent
//! rejects assignments above its level.

mod agents;
mod managers;
mod specs;

pub use self::agents::{to_join, to_run};
pub use self::managers::{omit_unsupported_details, to_apply};
pub use self::specs::has_volumes;

/// The feature level of this version. Increment it for anything that an earlier version would
/// reject, ignore or handle differently: an object kind, an action, or a field that the Raft state
/// machine or an agent acts on.
///
/// - 2: ingress ports; service revisions and rollbacks.
/// - 3: extra Docker API fields of services; standalone containers on cluster networks; host-mode
///   ports on one address; cluster-wide containers; user certificates for the Docker API; the relay
///   from managers to each node's API.
/// - 4: secrets, configs and named volumes of services.
/// - 5: jobs; host options of tasks; service dependencies; stacks; extra Docker API fields of the
///   cluster.
/// - 6: encrypted, IPv6 and non-overlay networks; networks that gain subnets; network policies;
///   static addresses per slot.
/// - 7: recovery epochs, backups, root CA rotation, autolock, user roles; usage reports;
///   rebalancing; `--on-silence`.
/// - 8: mount grants and restricted volumes; agents report an image's unmounted `VOLUME`.
/// - 9: volumes as cluster objects; moves and backups of volumes; volume plugins.
/// - 10: published ports that are open to IPv6 clients of IPv4-only tasks; nodes report their
///   gateway subnet.
/// - 11: pull policies; images that a user with limits chose; tmpfs options; revisions that did not
///   converge.
/// - 12: routes and their certificates; images in the cluster, and layers from other nodes.
/// - 13: one writer per slot; stranded tasks; restarts without a manager; announced restarts and
///   shutdowns; copies of nodes; typed causes; everything under [`DEPLOYMENTS`], [`REGIONS`],
///   [`BACKUPS`] and [`SITES`].
/// - 14: everything under [`DATA`], [`FAILOVER`], [`RESTORES`], [`TOOLS`] and [`STANDBYS`].
/// - 15: everything under [`KEPT_DATA`], [`COPIES`], [`SERVING`] and [`PREFETCH`].
pub const LEVEL: u32 = 15;

/// First feature level that supports copies as cluster objects, and restores as stored operations.
pub const COPIES: u32 = 15;

/// First feature level that supports a task's readiness and open ports, `UpdateConfig::order_is_default`,
/// `UpdateStatus::awaited_member`, `ServiceRevision::runs_once`, `Rollout::keeps_secrets` and
/// `StackChange::found_unconverged`.
pub const SERVING: u32 = 15;

/// First feature level at which a node downloads the images of updates ahead, and supports
/// `OpenConnection::manager_id`.
pub const PREFETCH: u32 = 15;

/// First feature level that supports `Service::keeps_data`, kept volumes, a task's report of the
/// `VOLUME`s that it has written to, and shared volumes that nodes create from the cluster's record.
pub const KEPT_DATA: u32 = 15;

/// First feature level that supports slots that are bound to directories, kept hostnames, last
/// resorts, and a task's report of its mounts, its ports and its processes killed for memory.
pub const DATA: u32 = 14;

/// First feature level that supports stand-ins that defer to their originals, fences in shims, and
/// images that are kept for services.
pub const FAILOVER: u32 = 14;

/// First feature level that supports rehearsals, daily and weekly retention, the sizes of backups, and
/// the ages of superseded copies.
pub const RESTORES: u32 = 14;

/// First feature level that supports hostnames from the container's ID, the log driver `gelf`, and
/// `Route::allow_preflight`.
pub const TOOLS: u32 = 14;

/// First feature level that supports standby volumes.
pub const STANDBYS: u32 = 14;

/// First feature level that supports the lineage of volumes, records of backups, and backups in S3.
pub const BACKUPS: u32 = 13;

/// First feature level that supports outcomes of deployments, one-off tasks and hooks, HTTP and TCP
/// health checks, secrets in the environment, and retained logs.
pub const DEPLOYMENTS: u32 = 13;

/// First feature level that supports adaptive timing, encryption of all overlays, relays between
/// nodes, preferred backends and port forwarding.
pub const REGIONS: u32 = 13;

/// First feature level that supports the options of routes beyond `max-body`, trusted proxies,
/// the health of routes, the renewal and revocation of certificates by command, and notifications.
pub const SITES: u32 = 13;

/// First feature level that supports routes and their certificates.
pub const ROUTES: u32 = 12;

/// First feature level at which nodes get images from each other.
pub const IMAGES: u32 = 12;

/// First feature level that supports `ContainerSpec::pull_policy`, `ContainerSpec::image_restricted`,
/// `Mount::tmpfs_options` and `ServiceRevision::unconverged`.
pub const PULL_POLICY: u32 = 11;

/// First feature level that supports `Mount::consistency`, stranded tasks, restarts without a
/// manager, and `NodeDescription::departure`.
pub const OUTAGES: u32 = 13;

/// First feature level that supports `PortConfig::dual_stack`.
pub const DUAL_STACK: u32 = 10;

/// First feature level that supports `NodeDescription::gateway_subnet`.
pub const GATEWAY_SUBNET: u32 = 10;

/// First feature level that supports `NodeDescription::foreign_docker_socket`.
pub const DOCKER_SOCKET: u32 = 11;

/// First feature level that supports `NodeDescription::machine`.
pub const MACHINES: u32 = 13;

/// First feature level that supports `Reason::diagnosis` and `UpdateStatus::failed_task_id`.
const CAUSES: u32 = 13;

/// First feature level at which managers record volumes, and agents report and move them.
pub const VOLUMES: u32 = 9;

/// First feature level at which agents check that a task may mount a volume (mount grants), and
/// report an image's `VOLUME` that has no mount.
pub const OWNERSHIP: u32 = 8;

/// First feature level at which a cluster can be recovered, rotate its root CA and upgrade itself.
pub const OPERATIONS: u32 = 7;

/// First feature level that supports networks other than plain IPv4 overlays.
pub const NETWORKS: u32 = 6;

/// First feature level at which managers can reach a node's Docker API through its agent (relay).
pub const RELAY: u32 = 3;
