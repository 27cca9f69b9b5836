//! The configuration of a Raft member, and its translation to openraft's configuration.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use swarm_disk::{Disk, SystemDisk, Threads};
use swarm_identity::{DataKey, Identity};
use swarm_proto::defaults::SNAPSHOT_INTERVAL;

use crate::error::StartError;
use crate::timing::{LEASE_MAX, RaftTiming, STALLED_AFTER, SYNC_MAX};
use crate::transport::Repeats;

/// Number of entries kept although a snapshot covers them, so that slightly lagging followers can
/// catch up from the log.
const KEPT_ENTRIES: u64 = 2_000;
/// Maximum size of the retained entries in bytes; a single entry may exceed it.
const KEPT_BYTES: u64 = 64 << 20;
/// Number of bytes appended to the log after which a snapshot is due.
const SNAPSHOT_BYTES: u64 = 64 << 20;
/// Number of object changes after which a snapshot is due. Replaying that many takes about 1 s.
const SNAPSHOT_CHANGES: u64 = 100_000;

/// The configuration of a Raft member.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// The directory for the log, snapshots and Raft ID. No other member may use it.
    pub dir: PathBuf,
    /// The host:port at which other managers reach this manager's API.
    pub addr: String,
    /// The boot ID of this machine, as in its node's description; empty = unknown.
    pub boot_id: String,
    /// While this is true, the member neither sends nor serves requests, because its directory may
    /// be a copy of a running member's.
    pub isolated: Arc<AtomicBool>,
    /// This node's identity, which must have a manager certificate.
    pub identity: Arc<Identity>,
    /// The key that encrypts the log and snapshots.
    pub data_key: DataKey,
    /// Heartbeat and election timing; the same on all managers.
    pub timing: RaftTiming,
    /// Log entries between snapshots, unless the cluster spec overrides it. Must be above 0.
    pub snapshot_interval: u64,
    /// Number of log bytes that triggers a snapshot before `snapshot_interval` is reached. If the
    /// last snapshot is larger, its size is used instead.
    pub snapshot_bytes: u64,
    /// Number of object changes that triggers a snapshot before `snapshot_interval` is reached. If
    /// the state has more objects, their number is used instead.
    pub snapshot_changes: u64,
    /// Number of log entries kept although a snapshot covers them.
    pub kept_entries: u64,
    /// Maximum size of the retained entries in bytes.
    pub kept_bytes: u64,
    /// Time without progress after which sending entries or a snapshot to a member fails. The
    /// network must carry 1 MiB in this time.
    pub stall: Duration,
    /// The disk that holds `dir`.
    pub disk: Arc<dyn Disk>,
    /// The threads that run consensus and disk I/O.
    pub threads: Threads,
    /// Duplicates outgoing messages in simulations; `None` in production.
    pub repeats: Option<Repeats>,
}

impl RaftConfig {
    /// Creates a configuration with default timing and limits, the host's disk and dedicated
    /// threads.
    #[must_use]
    pub fn new(
        dir: impl Into<PathBuf>,
        addr: impl Into<String>,
        identity: Arc<Identity>,
        data_key: DataKey,
    ) -> Self {
        Self {
            dir: dir.into(),
            addr: addr.into(),
            boot_id: String::new(),
            isolated: Arc::default(),
            identity,
            data_key,
            timing: RaftTiming::default(),
            snapshot_interval: SNAPSHOT_INTERVAL,
            snapshot_bytes: SNAPSHOT_BYTES,
            snapshot_changes: SNAPSHOT_CHANGES,
            kept_entries: KEPT_ENTRIES,
            kept_bytes: KEPT_BYTES,
            stall: STALLED_AFTER,
            disk: SystemDisk::shared(),
            threads: Threads::default(),
            repeats: None,
        }
    }

    pub(crate) fn core(&self) -> Result<Config, StartError> {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        if self.snapshot_interval == 0 {
            return Err(StartError::Config(
                "the snapshot interval must be at least 1".into(),
            ));
        }
        let timing = self.timing;
        if timing.heartbeat >= timing.election_min || timing.election_min >= timing.election_max {
            return Err(StartError::Config(
                "the heartbeat interval and the two election timeouts must be in ascending order"
                    .into(),
            ));
        }
        Config {
            cluster_name: self.identity.cluster_id().to_string(),
            heartbeat_interval: ms(self.timing.heartbeat),
            // `Group::keep_pace` starts elections. To openraft, the minimum is only how long the
            // target of a leadership transfer waits for entries, and the maximum is its lease.
            enable_tick: false,
            enable_elect: false,
            election_timeout_min: ms(timing.election_min.max(SYNC_MAX)),
            election_timeout_max: ms(timing.election_max.max(LEASE_MAX)),
            enable_pre_vote: Some(true),
            // A restarted leader must win a new election.
            enable_leader_restore: Some(false),
            // `Group::watch` triggers snapshots, because the cluster spec can change the interval.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: self.kept_entries,
            replication_lag_threshold: self.snapshot_interval.saturating_add(self.kept_entries),
            max_payload_entries: 1024,
            backoff: Some("50ms 100ms 200ms ...400ms".into()),
            ..Config::default()
        }
        .validate()
        .map_err(|error| StartError::Config(error.to_string()))
    }
}
