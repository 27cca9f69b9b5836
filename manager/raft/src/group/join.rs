//! How a manager becomes a member, and finds out that it is none any more.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use swarm_identity::PeerIdentity;
use swarm_identity::identity::trust;
use swarm_proto::NodeId;
use swarm_proto::v1::store_action::Action;
use swarm_proto::v1::{
    JoinRequest, JoinResponse, ManagerStatus, Node, NodeRole, Object, StoreAction, Transaction,
    object,
};
use swarm_store::{Member, MembershipError};
use tonic::Status;

use super::answers::{NotHere, allocation, expelled, hopeless, peer_of, refused};
use super::{Attempts, Group};
use crate::timing::JOIN_MAX;
use crate::transport::{EXPELLED, Lane, Pool, leader_hint};
use crate::types::Command;

impl Group {
    /// Leader: what a node that wants to be a manager, or asks whether it still is one, is answered.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        caller: &PeerIdentity,
        request: JoinRequest,
    ) -> Result<JoinResponse, Status> {
        let node_id = &caller.node_id;
        // A member that is told that it is none any more throws its log away: a leader that has
        // been deposed, and does not know of this raft ID yet, must not say so.
        let state = self.newest_here().await?;
        let node = state.node(node_id).cloned();
        let node = node.ok_or_else(|| {
            Status::permission_denied(format!("node {node_id} is not in the cluster"))
        })?;
        let current = node.manager_status.as_ref().map(|status| status.raft_id);
        if request.raft_id != 0 && current != Some(request.raft_id) {
            return Err(expelled(format!(
                "raft ID {} is no longer node {node_id}'s; empty its raft directory and join again",
                request.raft_id
            )));
        }
        let wanted = node.spec.as_ref().map(|spec| spec.desired_role());
        if wanted.is_some_and(|role| role != NodeRole::Manager) {
            return Err(Status::permission_denied(format!(
                "node {node_id} is not to be a manager; promote it first"
            )));
        }
        // Replicas that lag know by it that this node is a manager again.
        if state.standing(node_id, caller.role, caller.as_of) != Some(NodeRole::Manager) {
            return Err(Status::permission_denied(format!(
                "the certificate of node {node_id} is from before it became a manager; it must be renewed first"
            )));
        }
        if request.raft_id == 0 {
            let raft_id = self.allocate(node_id, &request.addr).await?;
            return Ok(self.admitted(raft_id));
        }
        self.publish_addr(node_id, &request.addr).await?;
        let member = Member {
            raft_id: request.raft_id,
            node_id: node_id.clone(),
            addr: request.addr,
            voter: true,
            reachable: true,
        };
        match self.add_member(member).await {
            Ok(()) => Ok(self.admitted(request.raft_id)),
            Err(error) => Err(self.membership_status(&error)),
        }
    }

    pub(super) async fn allocate(&self, node_id: &NodeId, addr: &str) -> Result<u64, Status> {
        self.write(allocation(node_id, addr)).await?;
        let state = self.store.state();
        let status = state.node(node_id).and_then(|n| n.manager_status.as_ref());
        status
            .map(|status| status.raft_id)
            .ok_or_else(|| Status::failed_precondition(format!("node {node_id} is gone")))
    }

    /// Leader: has the node's object say where its manager is, for agents and people. This comes
    /// before the membership, which the member looks at: if only this is done, it asks again.
    pub(super) async fn publish_addr(&self, node_id: &NodeId, addr: &str) -> Result<(), Status> {
        let node = self.store.state().node(node_id).cloned();
        let Some(node) = node else { return Ok(()) };
        match &node.manager_status {
            Some(status) if status.addr != addr => {
                let moved = object::Object::Node(Node {
                    manager_status: Some(ManagerStatus {
                        addr: addr.to_owned(),
                        ..status.clone()
                    }),
                    // With the version that was seen: whatever else has changed stays.
                    ..(*node).clone()
                });
                self.write(StoreAction {
                    action: Some(Action::Update(Object {
                        object: Some(moved),
                    })),
                })
                .await
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn write(&self, action: StoreAction) -> Result<(), Status> {
        let transaction = Transaction {
            actions: vec![action],
            proposed_at: Some(std::time::SystemTime::now().into()),
            proposer: self.node_id.to_string(),
            ..Transaction::default()
        };
        match self.propose_here(Command::new(&transaction), None).await {
            Ok(_) => Ok(()),
            Err(NotHere::Elsewhere(leader)) => Err(refused("this manager does not lead", leader)),
            Err(NotHere::Failed(error)) => Err(Status::aborted(error.to_string())),
        }
    }

    pub(super) fn admitted(&self, raft_id: u64) -> JoinResponse {
        JoinResponse {
            raft_id,
            members: self.members().into_iter().map(peer_of).collect(),
        }
    }

    pub(crate) fn membership_status(&self, error: &MembershipError) -> Status {
        match error {
            MembershipError::NotLeader => refused(&error.to_string(), self.leader_addr()),
            MembershipError::QuorumLoss { .. } => Status::failed_precondition(error.to_string()),
            MembershipError::Failed(_) => Status::aborted(error.to_string()),
        }
    }

    pub(super) fn is_in(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        membership.voter_ids().any(|id| id == self.raft_id)
            && membership
                .get_node(&self.raft_id)
                .is_some_and(|peer| peer.addr == self.addr)
    }

    /// Has this member made a voter with its present address, unless it is one already. From then
    /// on, asks whether it still is one whenever it is in doubt. Ends when the group has taken it
    /// out for good, which only a leader that has heard from a quorum can know.
    pub(crate) async fn belong(self: Arc<Self>, remotes: Vec<String>) {
        let mut attempts = Attempts::new(Duration::ZERO);
        let mut refused = None;
        while !self.leaving.is_cancelled() {
            let wait = if self.is_in() && !self.in_doubt() {
                self.entered.send_if_modified(|entered| {
                    let news = !matches!(entered, Some(Ok(())));
                    *entered = Some(Ok(()));
                    news
                });
                attempts = Attempts::new(Duration::ZERO);
                self.timing.election_max
            } else {
                match self.ask_in(&remotes).await {
                    Ok(()) => {}
                    Err(NotIn::Expelled(reason)) => {
                        tracing::warn!(%reason, "this manager is no member of the raft group any more");
                        self.entered.send_replace(Some(Err(reason.clone())));
                        self.expelled.send_replace(Some(reason));
                        return;
                    }
                    Err(NotIn::Refused(reason)) => {
                        if refused.as_ref() != Some(&reason) {
                            tracing::error!(%reason, "the raft group does not take this manager in");
                        }
                        self.entered.send_replace(Some(Err(reason.clone())));
                        refused = Some(reason);
                    }
                }
                attempts.next_wait()
            };
            if !self.pause(wait).await {
                return;
            }
        }
    }

    pub(super) async fn ask_in(&self, remotes: &[String]) -> Result<(), NotIn> {
        if self.raft.is_leader() && !self.in_doubt() {
            self.enter_as_leader().await;
            return Ok(());
        }
        self.enter_by(remotes).await
    }

    /// A leader whose own address has changed.
    pub(super) async fn enter_as_leader(&self) {
        let me = Member {
            raft_id: self.raft_id,
            node_id: self.node_id.clone(),
            addr: self.addr.clone(),
            voter: true,
            reachable: true,
        };
        let published = self.publish_addr(&self.node_id, &self.addr).await;
        let published = match published {
            Ok(()) => self.add_member(me).await.map_err(|error| error.to_string()),
            Err(status) => Err(status.message().to_owned()),
        };
        if let Err(error) = published {
            tracing::warn!(%error, "cannot publish this manager's new address yet");
        }
    }

    /// Whether the manager at `addr` is in this member's epoch. The leader of another epoch does not know this Raft ID
    /// either, but does not speak for this group. A member with an empty log has no epoch, and nothing to lose.
    async fn shares_epoch(&self, addr: &str) -> bool {
        let server = trust::query(self.pool.identity(), addr).await;
        server.is_ok_and(|server| {
            server.replica.epoch == self.store.state().epoch() || self.members().is_empty()
        })
    }

    /// Asks the leader, or whoever knows it.
    pub(super) async fn enter_by(&self, remotes: &[String]) -> Result<(), NotIn> {
        let known = self.members().into_iter().map(|member| member.addr);
        let mut candidates: Vec<String> = self
            .leader_addr()
            .into_iter()
            .chain(known)
            .chain(remotes.iter().cloned())
            .filter(|addr| *addr != self.addr)
            .collect();
        candidates.dedup();
        candidates.reverse();
        let mut asked = BTreeSet::new();
        while let Some(addr) = candidates.pop() {
            if !asked.insert(addr.clone()) {
                continue;
            }
            let request = JoinRequest {
                addr: self.addr.clone(),
                raft_id: self.raft_id,
            };
            let asking = join_at(&self.pool, &addr, request, JOIN_MAX);
            let answer = tokio::select! {
                () = self.stop.cancelled() => return Ok(()),
                () = self.leaving.cancelled() => return Ok(()),
                answer = asking => answer,
            };
            match answer {
                Ok(_) => return Ok(()),
                Err(status) if status.metadata().contains_key(EXPELLED) => {
                    let is_binding = tokio::select! {
                        () = self.stop.cancelled() => return Ok(()),
                        is_binding = self.shares_epoch(&addr) => is_binding,
                    };
                    if is_binding {
                        return Err(NotIn::Expelled(status.message().to_owned()));
                    }
                }
                Err(status) if hopeless(&status) => {
                    return Err(NotIn::Refused(status.message().to_owned()));
                }
                Err(status) => {
                    tracing::debug!(%addr, reason = status.message(), "not taken in yet");
                    candidates.extend(leader_hint(&status));
                }
            }
        }
        Ok(())
    }
}

/// Asks the manager at `addr` to be taken in.
pub(crate) async fn join_at(
    pool: &Pool,
    addr: &str,
    request: JoinRequest,
    within: Duration,
) -> Result<JoinResponse, Status> {
    let call = async { pool.client(addr, Lane::Requests)?.join(request).await };
    tokio::time::timeout(within, call)
        .await
        .map_err(|_| Status::deadline_exceeded(format!("{addr} has not answered")))?
        .map(tonic::Response::into_inner)
}

/// Why the group does not have this member.
pub(super) enum NotIn {
    /// It is to be no manager now.
    Refused(String),
    /// Its raft ID is the node's no longer, and never will be again.
    Expelled(String),
}
