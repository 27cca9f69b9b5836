//! Applies the measured leases of [`crate::paths`] to votes and writes.
//!
//! openraft has one fixed lease. A leader rejects writes after it, so it must exceed two round
//! trips, and a follower refuses votes during it, so it delays failover. It is therefore set to the
//! longest lease, and both rules are applied here. A follower ends openraft's lease before it votes
//! or campaigns. Refusing a vote or a write is always safe.

use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::RaftError;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use tokio::time::Instant;

use super::Group;
use crate::timing::ELECTION_ROUND_TRIP_MAX;
use crate::types::{TypeConfig, Vote};

/// A Raft ID that is never allocated.
const NO_MEMBER: u64 = 0;

type Voted = Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>>;

impl Group {
    /// Starts a pre-vote, which becomes an election if a quorum grants it.
    pub(super) async fn campaign(&self) {
        self.end_core_lease().await;
        // Fails only if openraft has stopped.
        let _ = self.raft.trigger().elect(true).await;
        *self.last_campaign.lock() = Some(Instant::now());
    }

    /// Handles a vote request.
    pub(crate) async fn vote(&self, request: VoteRequest<TypeConfig>) -> Voted {
        if request.leadership_transfer_from.is_none() && self.follows_live_leader() {
            return Ok(self.refusal());
        }
        self.end_core_lease().await;
        self.raft.vote(request).await
    }

    /// Handles a pre-vote request of the member `from`.
    pub(crate) async fn pre_vote(&self, from: u64, request: VoteRequest<TypeConfig>) -> Voted {
        if self.follows_live_leader() {
            return Ok(self.refusal());
        }
        // Two pre-votes that cross would both succeed and split the vote, which is likely once the
        // round trip exceeds the spread of the election timeout. The lower Raft ID goes first.
        let last_campaign = *self.last_campaign.lock();
        let has_crossed = last_campaign.is_some_and(|at| at.elapsed() < self.election_round_trip());
        let goes_first = has_crossed
            && self.raft_id < from
            && self.is_voter(self.raft_id)
            && self.log_end.get() >= request.last_log_id;
        if goes_first {
            return Ok(self.refusal());
        }
        self.end_core_lease().await;
        self.raft.pre_vote(request).await
    }

    /// Returns whether this member leads, but no quorum has acknowledged it within the lease. A
    /// write would probably have an unknown outcome.
    pub(super) fn has_outlived_lease(&self) -> bool {
        let lease = self.longest_lease();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .last_quorum_acked
            .is_some_and(|acked| acked.elapsed() >= lease)
            && metrics.membership_config.voter_ids().count() > 1
    }

    pub(super) fn longest_lease(&self) -> Duration {
        self.pool.paths().longest_lease(Instant::now())
    }

    /// Returns the time that each phase of an election spends in the network.
    pub(super) fn election_round_trip(&self) -> Duration {
        let farthest = self.pool.paths().farthest(Instant::now());
        farthest.min(ELECTION_ROUND_TRIP_MAX)
    }

    pub(crate) fn current_vote(&self) -> Vote {
        self.raft.server_metrics().borrow_watched().vote
    }

    fn follows_live_leader(&self) -> bool {
        let leader = self.raft.server_metrics().borrow_watched().current_leader;
        let lease = self.pool.paths().granted_lease();
        leader.is_some_and(|id| id != self.raft_id)
            && self.last_leader_contact.lock().elapsed() < lease
    }

    fn refusal(&self) -> VoteResponse<TypeConfig> {
        VoteResponse {
            vote: self.current_vote(),
            vote_granted: false,
            last_log_id: self.log_end.get(),
        }
    }

    /// Ends the lease that openraft grants the current leader, for the rest of its term. That is
    /// the only effect of being told of a transfer to another member.
    async fn end_core_lease(&self) {
        let vote = self.current_vote();
        if vote.is_committed() && !self.raft.is_leader() {
            let transfer = TransferLeaderRequest::new(vote, NO_MEMBER, None);
            // Fails only if openraft has stopped.
            let _ = self.raft.handle_transfer_leader(transfer).await;
        }
    }
}
