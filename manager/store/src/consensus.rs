//! The interface between the manager's logic and the Raft group that commits its transactions.

use std::sync::Arc;
use std::time::Duration;

use swarm_proto::NodeId;
use swarm_proto::v1::{Rejection, Transaction};
use tokio::sync::watch;

use crate::{State, Store};

/// This manager's view of the current leadership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// Raft term.
    pub term: u64,
    /// Whether this manager is the leader and has applied everything committed before its term.
    pub is_leader: bool,
    /// The leader's raft ID, node and API address, if known.
    pub leader: Option<Member>,
}

/// A member of the raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The Raft ID, which is never reused.
    pub raft_id: u64,
    /// The member's node ID.
    pub node_id: NodeId,
    /// The host:port of the member's API.
    pub addr: String,
    /// Whether the member is a voter rather than a learner.
    pub voter: bool,
    /// Whether the member has responded to the leader recently. Always true on followers.
    pub reachable: bool,
    /// The median round trip to the member, if it was measured recently. A follower usually knows
    /// only that to the leader.
    pub round_trip: Option<Duration>,
}

/// The reason why a proposal failed or has an unknown outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProposeError {
    /// The transaction was committed to the log, but rejected when applied. Nothing was changed.
    #[error("{}", .0.message)]
    Rejected(Rejection),
    /// No leader is reachable. Nothing was changed, so a retry is safe.
    #[error("the cluster has no leader: {0}")]
    NoLeader(String),
    /// The connection or the leadership was lost. The transaction may or may not be committed.
    #[error("the outcome of the write is not known: {0}")]
    Unknown(String),
    /// The cluster no longer accepts this node as a manager. Nothing was changed.
    #[error("this manager is no longer allowed to write: {0}")]
    Denied(String),
    /// The transaction exceeds the size limit.
    #[error("the transaction has {size} bytes, more than the limit of {limit}")]
    TooLarge {
        /// Encoded size in bytes.
        size: usize,
        /// Limit in bytes.
        limit: usize,
    },
    /// A manager's swarmd is too old to apply the transaction. Nothing was changed.
    #[error(transparent)]
    TooNew(swarm_proto::level::UpgradeNeeded),
    /// This manager is stopping.
    #[error("the manager is stopping")]
    Stopping,
}

/// An error of a linearizable read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// There is no leader or no quorum. A retry may succeed.
    #[error("the cluster has no leader: {0}")]
    NoLeader(String),
    /// This manager is stopping.
    #[error("the manager is stopping")]
    Stopping,
}

/// An error of a membership change.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MembershipError {
    /// The change was refused because the group would lose its quorum.
    #[error("can't remove member from the raft: this would result in a loss of quorum ({reason})")]
    QuorumLoss {
        /// The unreachable managers, or a note that this is the last manager.
        reason: String,
    },
    /// This manager is not the leader, and only the leader can change the membership.
    #[error("this manager is not the leader")]
    NotLeader,
    /// Any other failure. A retry may succeed.
    #[error("membership change failed: {0}")]
    Failed(String),
}

/// The Raft operations that a manager's loops and APIs use.
#[async_trait::async_trait]
pub trait Consensus: Send + Sync + 'static {
    /// Returns this manager's replica of the state.
    fn store(&self) -> &Arc<Store>;

    /// Commits and applies a transaction, and returns its log index. Followers forward it to the
    /// leader.
    async fn propose(&self, transaction: Transaction) -> Result<u64, ProposeError>;

    /// Returns a state that includes everything committed before this call (a linearizable read).
    async fn read(&self) -> Result<Arc<State>, ReadError>;

    /// Returns this leader's term and state without the round trip of [`Self::read`], or `None` if
    /// the caller should use that. The read is linearizable only if a later
    /// [`Self::propose_as_leader`] with that term is committed.
    async fn read_as_leader(&self) -> Option<(u64, Arc<State>)> {
        None
    }

    /// Like [`Self::propose`], but fails with [`ProposeError::NoLeader`] unless this manager appends
    /// the transaction as the leader of `term`.
    async fn propose_as_leader(
        &self,
        term: u64,
        _transaction: Transaction,
    ) -> Result<u64, ProposeError> {
        Err(ProposeError::NoLeader(format!("term {term} is over")))
    }

    /// Returns a receiver for the current leadership and its changes.
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Returns this manager's view of the group's members.
    fn members(&self) -> Vec<Member>;

    /// Returns the leader's view of the group's members, including their reachability.
    async fn members_from_leader(&self) -> Result<Vec<Member>, ReadError>;

    /// Adds the member as a learner, waits until it has caught up, then makes it a voter. Its Raft
    /// ID must already be allocated (see `AllocateRaftId`). Only the leader may call this.
    async fn add_member(&self, member: Member) -> Result<(), MembershipError>;

    /// Removes a voter or learner, unless the group would lose its quorum. Only the leader may call
    /// this. A leader that removes itself transfers leadership first.
    async fn remove_member(&self, raft_id: u64) -> Result<(), MembershipError>;
}
