//! One member's view of its Raft group: proposals, reads, leadership, membership.
//!
//! A follower forwards requests to the leader, and retries only while it is certain that a request
//! has had no effect. This module spawns no background tasks; the caller must run [`Group::watch`],
//! [`Group::keep_pace`], [`Group::hold_elections`] and [`Group::maintain_membership`].

pub(crate) mod batches;
mod election_hold;
pub(crate) mod join;
mod leadership;
mod lease;
mod members;
mod minority_leader;
mod pace;
mod propose;
mod read;
pub(crate) mod read_rounds;
pub(crate) mod responses;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::ForwardToLeader;
use openraft::{Raft, RaftMetrics};
use parking_lot::Mutex;
use swarm_proto::backoff::Backoff;
use swarm_proto::{ClusterId, NodeId};
use swarm_store::{Leadership, Store};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::batches::Batches;
use self::read_rounds::ReadRounds;
use self::responses::LocalError;
use crate::error::FatalReporter;
use crate::log::LogEnd;
use crate::proposals::Proposals;
use crate::snapshot_policy::{LogMeter, SnapshotThresholds};
use crate::state_machine::StateMachine;
use crate::timing::RaftTiming;
use crate::transport::Pool;
use crate::types::{LogId, TypeConfig};

/// A member's vote term and log indexes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The term of this member's latest vote that is known to be on disk.
    pub voted_term: u64,
    /// Index of the last log entry, durable or not.
    pub last_index: u64,
    /// Index of the last entry known to be committed.
    pub committed: u64,
    /// Index of the entry that holds the current membership ([`Consensus::members`]).
    pub membership: u64,
}

/// Initial and maximum delay between retries.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(400));

pub(crate) type Core = Raft<TypeConfig, StateMachine>;

/// The state shared by all parts of a running member.
pub(crate) struct Group {
    pub(crate) raft: Core,
    pub(crate) raft_id: u64,
    pub(crate) node_id: NodeId,
    pub(crate) cluster_id: ClusterId,
    pub(crate) addr: String,
    pub(crate) boot_id: String,
    pub(crate) dir: PathBuf,
    pub(crate) timing: RaftTiming,
    /// Snapshot thresholds. The cluster spec can override the number of entries.
    pub(crate) snapshot_thresholds: SnapshotThresholds,
    /// Counts the log bytes and object changes applied, to decide when a snapshot is due.
    pub(crate) meter: Arc<Mutex<LogMeter>>,
    pub(crate) store: Arc<Store>,
    pub(crate) applied: watch::Receiver<Option<LogId>>,
    pub(crate) pool: Pool,
    pub(crate) leadership: watch::Sender<Leadership>,
    /// The result of joining the group: `None` while unknown, an error message if rejected.
    pub(crate) join_result: watch::Sender<Option<Result<(), String>>>,
    /// The reason why this member was permanently removed from the group; `None` until then.
    pub(crate) expelled: watch::Sender<Option<String>>,
    /// Cancelled when this member starts to leave the group, which stops its membership checks.
    pub(crate) leaving: CancellationToken,
    /// The time of the last contact with a leader.
    pub(crate) last_leader_contact: Mutex<Instant>,
    /// The time at which this member last started a pre-vote.
    pub(crate) last_campaign: Mutex<Option<Instant>>,
    /// Whether this member must start no election.
    pub(crate) elections_held: watch::Sender<bool>,
    pub(crate) log_end: LogEnd,
    /// This member's proposals whose result is not known yet.
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) batches: Batches,
    /// Reads that are waiting for a read index.
    pub(crate) reads: Arc<ReadRounds>,
    /// Serialises membership changes.
    pub(crate) membership_lock: Semaphore,
    pub(crate) stop: CancellationToken,
    pub(crate) fatal: FatalReporter,
}

/// The deadline of a request, and the delays between its attempts.
struct Retries {
    deadline: Instant,
    backoff: Backoff,
}

impl Retries {
    fn new(timeout: Duration) -> Self {
        Self {
            deadline: Instant::now() + timeout,
            backoff: BACKOFF,
        }
    }

    fn is_expired(&self) -> bool {
        Instant::now() >= self.deadline
    }

    fn next_wait(&mut self) -> Duration {
        let wait = self.backoff.next_delay();
        // Add jitter, so that requests waiting for the same leader do not retry simultaneously.
        wait.mul_f64(rand::random_range(0.5..1.5))
    }
}

impl Group {
    fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Sleeps for `wait` or until leadership changes. Returns false if this member is stopping.
    async fn pause(&self, wait: Duration) -> bool {
        let mut leadership = self.leadership.subscribe();
        tokio::select! {
            () = self.stop.cancelled() => false,
            _ = leadership.changed() => true,
            () = tokio::time::sleep(wait) => true,
        }
    }

    /// Waits until a manager other than the one at `addr` becomes leader.
    async fn wait_for_other_leader(&self, addr: &str) {
        let mut leadership = self.leadership.subscribe();
        while leadership.changed().await.is_ok() {
            let now = leadership.borrow_and_update();
            if now
                .leader
                .as_ref()
                .is_some_and(|leader| leader.addr != addr)
            {
                return;
            }
        }
        std::future::pending().await
    }

    fn not_leader<E>(&self, forward: ForwardToLeader<TypeConfig>) -> LocalError<E> {
        let other = forward.leader_id.is_some_and(|id| id != self.raft_id);
        LocalError::NotLeader(forward.leader_node.filter(|_| other).map(|node| node.addr))
    }
}
