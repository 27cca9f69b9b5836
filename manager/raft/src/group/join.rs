//! Handles joining the Raft group (both the leader's side and the new member's), and detects when
//! this member has been removed from the group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use swarm_identity::PeerIdentity;
use swarm_identity::identity::trust;
use swarm_proto::NodeId;
use swarm_proto::actions::update;
use swarm_proto::level::{LEVEL, PREVIOUS};
use swarm_proto::v1::{
    JoinRequest, JoinResponse, ManagerStatus, Node, NodeRole, StoreAction, Transaction, object,
};
use swarm_store::{Member, MembershipError};
use tonic::{Request, Status};

use super::responses::{LocalError, allocation, expelled, is_permanent, peer_of, refused};
use super::{Group, Retries};
use crate::timing::JOIN_MAX;
use crate::transport::{EXPELLED, Lane, Pool, leader_hint};
use crate::types::Command;

/// The gRPC metadata key with the feature level of a manager that joins.
const LEVEL_KEY: &str = "swarm-feature-level";

/// Returns the caller's feature level. The previous release does not send it.
pub(crate) fn level_of<T>(request: &Request<T>) -> u32 {
    let sent = request.metadata().get(LEVEL_KEY);
    sent.and_then(|it| it.to_str().ok()?.parse().ok())
        .unwrap_or(PREVIOUS)
}

impl Group {
    /// Handles a join request on the leader. Existing members also send join requests, to check
    /// that they still belong to the group.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        caller: &PeerIdentity,
        level: u32,
        request: JoinRequest,
    ) -> Result<JoinResponse, Status> {
        let node_id = &caller.node_id;
        // The caller discards its log if told that its Raft ID was removed. Use a linearizable
        // read, so that a deposed leader with a stale state cannot report a removal by mistake.
        let state = self.newest_here().await?;
        let node = state.node(node_id).cloned();
        let node = node.ok_or_else(|| {
            Status::permission_denied(format!("node {node_id} is not in the cluster"))
        })?;
        let current = node.manager_status.as_ref().map(|status| status.raft_id);
        if request.raft_id != 0 && current != Some(request.raft_id) {
            return Err(expelled(format!(
                "raft ID {} no longer belongs to node {node_id}; empty its raft directory and join again",
                request.raft_id
            )));
        }
        let wanted = node.spec.as_ref().map(|spec| spec.desired_role());
        if wanted.is_some_and(|role| role != NodeRole::Manager) {
            return Err(Status::permission_denied(format!(
                "the desired role of node {node_id} is not manager; promote it first"
            )));
        }
        // Require a certificate issued after the promotion: replicas that have not applied the
        // promotion yet rely on the certificate to learn that this node is a manager again.
        if state.effective_role(node_id, caller.role, caller.as_of) != Some(NodeRole::Manager) {
            return Err(Status::permission_denied(format!(
                "the certificate of node {node_id} was issued before it became a manager; it must be renewed first"
            )));
        }
        // It would stop at the first entry, perhaps as a voter.
        if level < state.feature_level() {
            return Err(Status::permission_denied(format!(
                "node {node_id} runs an older release than the cluster, so it cannot be a manager: upgrade its swarmd, and join again"
            )));
        }
        self.prepare_move(&node, &request).await?;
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
            round_trip: None,
        };
        match self.add_member(member).await {
            Ok(()) => Ok(self.admitted(request.raft_id)),
            Err(error) => Err(self.membership_status(&error)),
        }
    }

    /// Checks a request that would change the address of a member. While the member responds, only
    /// the machine that runs its node may do so.
    async fn prepare_move(&self, node: &Node, request: &JoinRequest) -> Result<(), Status> {
        let is_moving =
            |member: &Member| *member.node_id == *node.id && member.addr != request.addr;
        let Some(member) = self.members().into_iter().find(is_moving) else {
            return Ok(());
        };
        let is_other_machine = node
            .machine()
            .is_some_and(|it| it.boot_id != request.boot_id);
        if member.reachable && is_other_machine {
            return Err(Status::aborted(format!(
                "node {} still responds at {}",
                node.id, member.addr
            )));
        }
        // A machine that was started from a disk image lacks entries that the member acknowledged.
        let trigger = self.raft.trigger();
        match trigger.allow_next_revert(&member.raft_id, true).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(Status::aborted(error.to_string())),
            Err(error) => Err(Status::aborted(error.to_string())),
        }
    }

    pub(super) async fn allocate(&self, node_id: &NodeId, addr: &str) -> Result<u64, Status> {
        self.write(allocation(node_id, addr)).await?;
        let state = self.store.state();
        let status = state.node(node_id).and_then(|n| n.manager_status.as_ref());
        status
            .map(|status| status.raft_id)
            .ok_or_else(|| Status::failed_precondition(format!("node {node_id} no longer exists")))
    }

    /// Stores a manager's address in its node object, where agents and users read it. Runs on the
    /// leader, before the Raft membership is updated. An interruption between the two steps is
    /// harmless, because the member retries until the Raft membership shows its address.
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
                    // Keep the version that was read, so that concurrent changes are not
                    // overwritten.
                    ..(*node).clone()
                });
                self.write(update(moved)).await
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
            Err(LocalError::NotLeader(leader)) => {
                Err(refused("this manager is not the leader", leader))
            }
            Err(LocalError::Failed(error)) => Err(Status::aborted(error.to_string())),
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

    pub(super) fn is_current_voter(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        membership.voter_ids().any(|id| id == self.raft_id)
            && membership
                .get_node(&self.raft_id)
                .is_some_and(|peer| peer.addr == self.addr)
    }

    /// Gets this member admitted as a voter at its current address. Afterwards, checks that it is
    /// still a member whenever it loses contact with the leader. Returns once a leader with a
    /// confirmed quorum reports that the member was permanently removed.
    pub(crate) async fn maintain_membership(self: Arc<Self>, remotes: Vec<String>) {
        let mut retries = Retries::new(Duration::ZERO);
        let mut last_rejection = None;
        while !self.leaving.is_cancelled() {
            let wait = if self.is_current_voter() && !self.has_lost_leader_contact() {
                self.join_result.send_if_modified(|join_result| {
                    let changed = !matches!(join_result, Some(Ok(())));
                    *join_result = Some(Ok(()));
                    changed
                });
                retries = Retries::new(Duration::ZERO);
                self.timing.election_max
            } else {
                match self.request_admission(&remotes).await {
                    Ok(()) => {}
                    Err(JoinRejection::Expelled(reason)) => {
                        tracing::warn!(%reason, "this manager was removed from the raft group");
                        self.join_result.send_replace(Some(Err(reason.clone())));
                        self.expelled.send_replace(Some(reason));
                        return;
                    }
                    Err(JoinRejection::Refused(reason)) => {
                        if last_rejection.as_ref() != Some(&reason) {
                            tracing::error!(%reason, "the raft group rejected this manager's join request");
                        }
                        self.join_result.send_replace(Some(Err(reason.clone())));
                        last_rejection = Some(reason);
                    }
                }
                retries.next_wait()
            };
            if !self.pause(wait).await {
                return;
            }
        }
    }

    pub(super) async fn request_admission(&self, remotes: &[String]) -> Result<(), JoinRejection> {
        if self.raft.is_leader() && !self.has_lost_leader_contact() {
            self.update_own_addr().await;
            return Ok(());
        }
        self.join_via(remotes).await
    }

    /// Stores this leader's new address in its node object and in the Raft membership.
    pub(super) async fn update_own_addr(&self) {
        let me = Member {
            raft_id: self.raft_id,
            node_id: self.node_id.clone(),
            addr: self.addr.clone(),
            voter: true,
            reachable: true,
            round_trip: None,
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

    /// Returns whether the manager at `addr` is in this member's epoch (each disaster recovery
    /// starts a new epoch). If not, its claim that this member was removed must be ignored, because
    /// it leads a different group. Always true if this member's log is empty, since the member then
    /// has no epoch and no data to lose.
    async fn shares_epoch(&self, addr: &str) -> bool {
        let server = trust::query(self.pool.identity(), addr).await;
        server.is_ok_and(|server| {
            server.replica.epoch == self.store.state().epoch() || self.members().is_empty()
        })
    }

    /// Sends a join request to the leader, trying the other known managers to find it.
    pub(super) async fn join_via(&self, remotes: &[String]) -> Result<(), JoinRejection> {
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
        let mut tried = BTreeSet::new();
        while let Some(addr) = candidates.pop() {
            if !tried.insert(addr.clone()) {
                continue;
            }
            let request = JoinRequest {
                addr: self.addr.clone(),
                raft_id: self.raft_id,
                boot_id: self.boot_id.clone(),
            };
            let asking = join_at(&self.pool, &addr, request, JOIN_MAX);
            let response = tokio::select! {
                () = self.stop.cancelled() => return Ok(()),
                () = self.leaving.cancelled() => return Ok(()),
                response = asking => response,
            };
            match response {
                Ok(_) => return Ok(()),
                Err(status) if status.metadata().contains_key(EXPELLED) => {
                    let is_binding = tokio::select! {
                        () = self.stop.cancelled() => return Ok(()),
                        is_binding = self.shares_epoch(&addr) => is_binding,
                    };
                    if is_binding {
                        return Err(JoinRejection::Expelled(status.message().to_owned()));
                    }
                }
                Err(status) if is_permanent(&status) => {
                    return Err(JoinRejection::Refused(status.message().to_owned()));
                }
                Err(status) => {
                    tracing::debug!(%addr, reason = status.message(), "this manager has not been admitted to the raft group yet");
                    candidates.extend(leader_hint(&status));
                }
            }
        }
        Ok(())
    }
}

/// Sends a join request to the manager at `addr`.
pub(crate) async fn join_at(
    pool: &Pool,
    addr: &str,
    request: JoinRequest,
    within: Duration,
) -> Result<JoinResponse, Status> {
    let mut request = Request::new(request);
    request.metadata_mut().insert(LEVEL_KEY, LEVEL.into());
    let call = async { pool.client(addr, Lane::Requests)?.join(request).await };
    tokio::time::timeout(within, call)
        .await
        .map_err(|_| Status::deadline_exceeded(format!("the join request to {addr} timed out")))?
        .map(tonic::Response::into_inner)
}

/// The reason why a join request was rejected.
pub(super) enum JoinRejection {
    /// The node is currently not allowed to be a manager.
    Refused(String),
    /// The node's Raft ID was permanently removed from the group.
    Expelled(String),
}
