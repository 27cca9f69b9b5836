//! Members come and go.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, RaftMetrics};
use swarm_proto::museum::Bug;
use swarm_proto::v1::LeaveRequest;
use swarm_store::{Member, MembershipError};
use tonic::Status;

use super::lead::{all_heard, members_of};
use super::{Attempts, Group};
use crate::error::failed;
use crate::timing::{CHANGE_MAX, HAND_OVER_MAX};
use crate::transport::{Lane, leader_hint, not_done};
use crate::types::{Peer, TypeConfig};

impl Group {
    pub(crate) async fn add_member(&self, member: Member) -> Result<(), MembershipError> {
        let id = member.raft_id;
        let peer = Peer {
            node_id: member.node_id.to_string(),
            addr: member.addr.clone(),
        };
        if !self.make_known(id, &peer).await? {
            // Others may come and go meanwhile.
            let caught_up = self.caught_up(id).await;
            let _turn = self.one_change.acquire().await.map_err(failed)?;
            if let Err(error) = caught_up {
                if matches!(error, MembershipError::Failed(_)) && !self.is_voter(id) {
                    // It can come again; as a learner that never answers it would only be in the way.
                    self.change(ChangeMembers::RemoveNodes([id].into())).await?;
                }
                return Err(error);
            }
            let promotion = [
                ChangeMembers::AddVoterIds([id].into()),
                ChangeMembers::RemoveVoters(self.former(id, &peer)),
            ];
            self.change(ChangeMembers::Batch(promotion.into())).await?;
        }
        let _turn = self.one_change.acquire().await.map_err(failed)?;
        let former = self.former(id, &peer);
        if former.is_empty() {
            return Ok(());
        }
        // The node was wiped and has come back as another member.
        self.change(ChangeMembers::RemoveNodes(former)).await
    }

    /// Has the group know the member under its address. Returns whether it votes already.
    pub(super) async fn make_known(&self, id: u64, peer: &Peer) -> Result<bool, MembershipError> {
        let _turn = self.one_change.acquire().await.map_err(failed)?;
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

    /// The members that this node was before.
    pub(super) fn former(&self, id: u64, peer: &Peer) -> BTreeSet<u64> {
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

    /// Returns once the learner has everything that was in the log when this was called, however
    /// long that takes, unless it takes nothing for [`RaftConfig::stall`](crate::RaftConfig::stall).
    pub(super) async fn caught_up(&self, id: u64) -> Result<(), MembershipError> {
        if Bug::VoterBeforeCaughtUp.is_back() {
            return Ok(());
        }
        let target = self.leader_metrics()?.last_log_index;
        let mut metrics = self.raft.metrics();
        let mut had = None;
        self.pool.moves(id);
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
                    self.pool.moves(id);
                }
            }
            tokio::select! {
                () = self.stop.cancelled() => return Err(failed("the manager is stopping")),
                () = self.pool.stalled(id) => {
                    let within = self.pool.stall();
                    return Err(failed(format!("it has taken nothing of the log within {within:?}")));
                }
                changed = metrics.changed() => changed.map_err(failed)?,
            }
        }
    }

    /// Changes the membership, waiting for a change that is under way.
    pub(super) async fn change(
        &self,
        change: ChangeMembers<u64, Peer>,
    ) -> Result<(), MembershipError> {
        let mut attempts = Attempts::new(CHANGE_MAX);
        loop {
            let changing = self.raft.change_membership(change.clone(), false);
            let changed = tokio::time::timeout(CHANGE_MAX, changing).await;
            let error = match changed {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(RaftError::APIError(error))) => error,
                Ok(Err(RaftError::Fatal(error))) => return Err(failed(error)),
                Err(_) => {
                    return Err(failed(format!("not committed within {CHANGE_MAX:?}")));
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
                error if !wait || attempts.over() => return Err(failed(error)),
                _ => {}
            }
            if !self.pause(attempts.next_wait()).await {
                return Err(failed("the manager is stopping"));
            }
        }
    }

    pub(crate) async fn remove_member(&self, raft_id: u64) -> Result<(), MembershipError> {
        {
            let _turn = self.one_change.acquire().await.map_err(failed)?;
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
        self.hand_over().await?;
        self.ask_to_leave().await
    }

    /// The members, by whom it is decided whether `raft_id` may go. A leader that was elected just
    /// now has not heard from everybody yet: for those who would decide it waits as long as a
    /// member may be silent that counts as reachable.
    pub(super) async fn members_without(
        &self,
        raft_id: u64,
    ) -> Result<Vec<Member>, MembershipError> {
        let mut watched = self.raft.metrics();
        let mut patience = pin!(tokio::time::sleep(self.reach_window()));
        loop {
            let metrics = watched.borrow_watched().clone();
            if !metrics.state.is_leader() {
                return Err(MembershipError::NotLeader);
            }
            let members = members_of(&metrics, self.raft_id, self.reach_window());
            let voter = |member: &Member| member.voter && member.raft_id == raft_id;
            let decided = !members.iter().any(voter)
                || may_remove(&members, raft_id).is_ok()
                || all_heard(&metrics, self.raft_id);
            if decided {
                return Ok(members);
            }
            tokio::select! {
                changed = watched.changed() => changed.map_err(failed)?,
                () = &mut patience => return Ok(members),
            }
        }
    }

    /// Hands leadership to the voter that has most, and waits until it is gone.
    pub(crate) async fn hand_over(&self) -> Result<(), MembershipError> {
        let metrics = self.leader_metrics()?;
        let matched = |id: u64| {
            let replication = metrics.replication.as_ref()?;
            replication.get(&id).copied().flatten()
        };
        let heir = members_of(&metrics, self.raft_id, self.reach_window())
            .into_iter()
            .filter(|member| member.voter && member.reachable && member.raft_id != self.raft_id)
            .map(|member| member.raft_id)
            .max_by_key(|&id| matched(id))
            .ok_or_else(|| failed("no other manager can lead"))?;
        self.raft
            .trigger()
            .transfer_leader(heir)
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
        tokio::time::timeout(HAND_OVER_MAX, gone)
            .await
            .unwrap_or_else(|_| Err(failed("leadership was not taken over")))
    }

    /// Asks the leader, another one, to take this node out.
    pub(crate) async fn ask_to_leave(&self) -> Result<(), MembershipError> {
        let mut attempts = Attempts::new(CHANGE_MAX);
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
                let answer = tokio::time::timeout(CHANGE_MAX * 2, call).await;
                match answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer"))) {
                    Ok(_) => return Ok(()),
                    Err(status) if not_done(&status) => {
                        reason = status.message().to_owned();
                        leader = leader_hint(&status).filter(|hint| *hint != addr);
                    }
                    Err(status) => return Err(failed(status.message())),
                }
            }
            if attempts.over() {
                return Err(failed(format!("there is no leader to do it: {reason}")));
            }
            if !self.pause(attempts.next_wait()).await {
                return Err(failed("the manager is stopping"));
            }
        }
    }
}

/// Whether the group can commit without `raft_id`, and can commit that it goes.
pub(super) fn may_remove(members: &[Member], raft_id: u64) -> Result<(), String> {
    let voters: Vec<&Member> = members.iter().filter(|member| member.voter).collect();
    if voters.len() <= 1 {
        return Err("it is the last manager".into());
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
            })
            .collect()
    }

    #[test]
    fn removal_that_would_lose_quorum_is_refused_with_the_reason() {
        assert_eq!(
            may_remove(&members(&[true]), 1).unwrap_err(),
            "it is the last manager"
        );
        let reason = may_remove(&members(&[true, true, false]), 2).unwrap_err();
        assert!(
            reason.contains("1 of 2") && reason.contains("n3"),
            "{reason}"
        );
        // One that cannot commit its own removal.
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
        fn what_remains_after_an_allowed_removal_has_a_reachable_majority(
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
