//! Membership changes: adding, promoting and removing members, and transferring leadership.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, RaftMetrics};
use swarm_proto::bug_injection::Bug;
use swarm_proto::v1::LeaveRequest;
use swarm_store::{Member, MembershipError};
use tonic::Status;

use super::leadership::{all_responded, members_of};
use super::{Group, Retries};
use crate::error::failed;
use crate::timing::{CHANGE_MAX, LEADER_TRANSFER_MAX};
use crate::transport::{Lane, leader_hint, was_not_executed};
use crate::types::{Peer, TypeConfig};

impl Group {
    pub(crate) async fn add_member(&self, member: Member) -> Result<(), MembershipError> {
        let id = member.raft_id;
        let peer = Peer {
            node_id: member.node_id.to_string(),
            addr: member.addr.clone(),
        };
        if !self.ensure_learner(id, &peer).await? {
            // The lock is not held while the learner catches up, so other changes can proceed.
            let caught_up = self.caught_up(id).await;
            let _turn = self.membership_lock.acquire().await.map_err(failed)?;
            if let Err(error) = caught_up {
                if matches!(error, MembershipError::Failed(_)) && !self.is_voter(id) {
                    // Remove the unresponsive learner; it can join again later.
                    self.change(ChangeMembers::RemoveNodes([id].into())).await?;
                }
                return Err(error);
            }
            let promotion = [
                ChangeMembers::AddVoterIds([id].into()),
                ChangeMembers::RemoveVoters(self.former_ids(id, &peer)),
            ];
            self.change(ChangeMembers::Batch(promotion.into())).await?;
        }
        let _turn = self.membership_lock.acquire().await.map_err(failed)?;
        let former_ids = self.former_ids(id, &peer);
        if former_ids.is_empty() {
            return Ok(());
        }
        // The node was wiped and has rejoined with a new Raft ID.
        self.change(ChangeMembers::RemoveNodes(former_ids)).await
    }

    /// Adds the member as a learner, or updates its address. Returns whether it is already a voter.
    pub(super) async fn ensure_learner(
        &self,
        id: u64,
        peer: &Peer,
    ) -> Result<bool, MembershipError> {
        let _turn = self.membership_lock.acquire().await.map_err(failed)?;
        let metrics = self.leader_metrics()?;
        let here = BTreeMap::from([(id, peer.clone())]);
        match metrics.membership_config.get_node(&id) {
            Some(known) if known != peer => self.change(ChangeMembers::SetNodes(here)).await?,
            Some(_) => {}
            None => self.change(ChangeMembers::AddNodes(here)).await?,
        }
        Ok(self.is_voter(id))
    }

    pub(crate) fn is_voter(&self, id: u64) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .voter_ids()
            .any(|voter| voter == id)
    }

    /// Returns the earlier Raft IDs of the peer's node that are still in the membership.
    pub(super) fn former_ids(&self, id: u64, peer: &Peer) -> BTreeSet<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let nodes = metrics.membership_config.nodes();
        nodes
            .filter(|(other, known)| **other != id && known.node_id == peer.node_id)
            .map(|(other, _)| *other)
            .collect()
    }

    pub(super) fn leader_metrics(&self) -> Result<RaftMetrics<TypeConfig>, MembershipError> {
        let metrics = self.metrics();
        if metrics.state.is_leader() {
            Ok(metrics)
        } else {
            Err(MembershipError::NotLeader)
        }
    }

    /// Waits until the learner has replicated all entries that exist at the time of this call.
    /// Times out if the learner makes no progress for
    /// [`RaftConfig::stall`](crate::RaftConfig::stall); there is no overall timeout.
    pub(super) async fn caught_up(&self, id: u64) -> Result<(), MembershipError> {
        if Bug::VoterBeforeCaughtUp.enabled() {
            return Ok(());
        }
        let target = self.leader_metrics()?.last_log_index;
        let mut metrics = self.raft.metrics();
        let mut had = None;
        self.pool.record_progress(id);
        loop {
            {
                let now = metrics.borrow_watched();
                let Some(replication) = &now.replication else {
                    return Err(MembershipError::NotLeader);
                };
                let matched = replication.get(&id).copied().flatten();
                let matched = matched.map(|id| id.index);
                if matched >= target {
                    return Ok(());
                }
                if matched > had {
                    had = matched;
                    self.pool.record_progress(id);
                }
            }
            tokio::select! {
                () = self.stop.cancelled() => return Err(failed("the manager is stopping")),
                () = self.pool.stalled(id) => {
                    let within = self.pool.stall();
                    return Err(failed(format!("the new member made no replication progress for {within:?}")));
                }
                changed = metrics.changed() => changed.map_err(failed)?,
            }
        }
    }

    /// Changes the membership, first waiting for any change in progress.
    pub(super) async fn change(
        &self,
        change: ChangeMembers<u64, Peer>,
    ) -> Result<(), MembershipError> {
        let mut retries = Retries::new(CHANGE_MAX);
        loop {
            let changing = self.raft.change_membership(change.clone(), false);
            let changed = tokio::time::timeout(CHANGE_MAX, changing).await;
            let error = match changed {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(RaftError::APIError(error))) => error,
                Ok(Err(RaftError::Fatal(error))) => return Err(failed(error)),
                Err(_) => {
                    return Err(failed(format!(
                        "the membership change was not committed within {CHANGE_MAX:?}"
                    )));
                }
            };
            let wait = matches!(
                error,
                ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_)
                        | ChangeMembershipError::UncommittedLeaderLog(_)
                )
            );
            match error {
                ClientWriteError::ForwardToLeader(_) => return Err(MembershipError::NotLeader),
                error if !wait || retries.is_expired() => return Err(failed(error)),
                _ => {}
            }
            if !self.pause(retries.next_wait()).await {
                return Err(failed("the manager is stopping"));
            }
        }
    }

    pub(crate) async fn remove_member(&self, raft_id: u64) -> Result<(), MembershipError> {
        {
            let _turn = self.membership_lock.acquire().await.map_err(failed)?;
            let members = self.members_without(raft_id).await?;
            let Some(member) = members.iter().find(|member| member.raft_id == raft_id) else {
                return Ok(());
            };
            if !member.voter {
                return self
                    .change(ChangeMembers::RemoveNodes([raft_id].into()))
                    .await;
            }
            may_remove(&members, raft_id)
                .map_err(|reason| MembershipError::QuorumLoss { reason })?;
            if raft_id != self.raft_id {
                return self
                    .change(ChangeMembers::RemoveVoters([raft_id].into()))
                    .await;
            }
        }
        self.transfer_leadership().await?;
        self.request_removal().await
    }

    /// Returns the members with their reachability, to decide whether `raft_id` may be removed. A
    /// newly elected leader has not heard from every member yet. If the missing heartbeat responses
    /// could change the decision, waits up to `reach_window` for them.
    pub(super) async fn members_without(
        &self,
        raft_id: u64,
    ) -> Result<Vec<Member>, MembershipError> {
        let mut watched = self.raft.metrics();
        let mut timeout = pin!(tokio::time::sleep(self.reach_window()));
        loop {
            let metrics = watched.borrow_watched().clone();
            if !metrics.state.is_leader() {
                return Err(MembershipError::NotLeader);
            }
            let members = members_of(&metrics, self.raft_id, self.reach_window());
            let voter = |member: &Member| member.voter && member.raft_id == raft_id;
            let decided = !members.iter().any(voter)
                || may_remove(&members, raft_id).is_ok()
                || all_responded(&metrics, self.raft_id);
            if decided {
                return Ok(members);
            }
            tokio::select! {
                changed = watched.changed() => changed.map_err(failed)?,
                () = &mut timeout => return Ok(members),
            }
        }
    }

    /// Transfers leadership to the most up-to-date voter, and waits until another member leads.
    pub(crate) async fn transfer_leadership(&self) -> Result<(), MembershipError> {
        let metrics = self.leader_metrics()?;
        let matched = |id: u64| {
            let replication = metrics.replication.as_ref()?;
            replication.get(&id).copied().flatten()
        };
        let successor = members_of(&metrics, self.raft_id, self.reach_window())
            .into_iter()
            .filter(|member| member.voter && member.reachable && member.raft_id != self.raft_id)
            .map(|member| member.raft_id)
            .max_by_key(|&id| matched(id))
            .ok_or_else(|| failed("no other manager can become leader"))?;
        self.raft
            .trigger()
            .transfer_leader(successor)
            .await
            .map_err(failed)?;
        let mut watched = self.raft.metrics();
        let gone = async {
            loop {
                let leader = watched.borrow_watched().current_leader;
                if leader.is_some_and(|id| id != self.raft_id) {
                    return Ok(());
                }
                watched.changed().await.map_err(failed)?;
            }
        };
        tokio::time::timeout(self.pool.stretch(LEADER_TRANSFER_MAX), gone)
            .await
            .unwrap_or_else(|_| Err(failed("the leadership transfer timed out")))
    }

    /// Asks the leader, which must be another member, to remove this node from the group.
    pub(crate) async fn request_removal(&self) -> Result<(), MembershipError> {
        let mut retries = Retries::new(CHANGE_MAX);
        loop {
            let mut reason = "none is known".to_owned();
            let mut leader = self.leader_addr();
            while let Some(addr) = leader.take() {
                let request = LeaveRequest {
                    node_id: self.node_id.to_string(),
                };
                let call = async {
                    self.pool
                        .client(&addr, Lane::Requests)?
                        .leave(request)
                        .await
                };
                let response = tokio::time::timeout(CHANGE_MAX * 2, call).await;
                match response
                    .unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out")))
                {
                    Ok(_) => return Ok(()),
                    Err(status) if was_not_executed(&status) => {
                        reason = status.message().to_owned();
                        leader = leader_hint(&status).filter(|hint| *hint != addr);
                    }
                    Err(status) => return Err(failed(status.message())),
                }
            }
            if retries.is_expired() {
                return Err(failed(format!("the cluster has no leader: {reason}")));
            }
            if !self.pause(retries.next_wait()).await {
                return Err(failed("the manager is stopping"));
            }
        }
    }
}

/// Checks that the group has a reachable quorum both before and after removing `raft_id`.
pub(super) fn may_remove(members: &[Member], raft_id: u64) -> Result<(), String> {
    let voters: Vec<&Member> = members.iter().filter(|member| member.voter).collect();
    if voters.len() <= 1 {
        return Err("the node is the last manager".into());
    }
    let down: Vec<&str> = voters
        .iter()
        .filter(|member| !member.reachable)
        .map(|member| &*member.node_id)
        .collect();
    let check = |count: usize, reachable: usize, when: &str| {
        let needed = count / 2 + 1;
        if reachable >= needed {
            return Ok(());
        }
        Err(format!(
            "{when}, {reachable} of {count} managers are reachable and {needed} are needed; unreachable: {}",
            down.join(", ")
        ))
    };
    let up = voters.len() - down.len();
    check(voters.len(), up, "now")?;
    let removed_is_up = voters
        .iter()
        .any(|member| member.raft_id == raft_id && member.reachable);
    check(
        voters.len() - 1,
        up - usize::from(removed_is_up),
        "without it",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(reachable: &[bool]) -> Vec<Member> {
        (1..)
            .zip(reachable)
            .map(|(raft_id, &reachable)| Member {
                raft_id,
                node_id: format!("n{raft_id}").into(),
                addr: String::new(),
                voter: true,
                reachable,
                round_trip: None,
            })
            .collect()
    }

    #[test]
    fn removal_that_would_lose_quorum_is_refused_with_the_reason() {
        assert_eq!(
            may_remove(&members(&[true]), 1).unwrap_err(),
            "the node is the last manager"
        );
        let reason = may_remove(&members(&[true, true, false]), 2).unwrap_err();
        assert!(
            reason.contains("1 of 2") && reason.contains("n3"),
            "{reason}"
        );
        // This group cannot commit the removal.
        let reason = may_remove(&members(&[true, false]), 2).unwrap_err();
        assert!(reason.contains("1 of 2"), "{reason}");
    }

    #[test]
    fn removal_that_keeps_quorum_is_allowed() {
        assert!(may_remove(&members(&[true, true]), 2).is_ok());
        assert!(may_remove(&members(&[true, true, false]), 3).is_ok());
        assert!(may_remove(&members(&[true, true, true, true, false]), 4).is_ok());
    }

    proptest::proptest! {
        #[test]
        fn an_allowed_removal_leaves_a_reachable_majority(
            reachable in proptest::collection::vec(proptest::bool::ANY, 1..9),
            pick in 0usize..9,
        ) {
            let members = members(&reachable);
            let removed = members[pick % members.len()].raft_id;
            if may_remove(&members, removed).is_ok() {
                let left: Vec<_> = members.iter().filter(|m| m.raft_id != removed).collect();
                let up = left.iter().filter(|m| m.reachable).count();
                proptest::prop_assert!(2 * up > left.len());
            }
        }
    }
}
