//! Linearizable reads, which see every write acknowledged before them.

use std::sync::Arc;

use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use swarm_proto::bug_injection::Bug;
use swarm_proto::v1::{MembersRequest, ReadIndexRequest};
use swarm_store::{Member, ReadError, State};
use tokio::time::Instant;
use tonic::Status;

use super::propose::retry_error;
use super::responses::{LocalError, RemoteError, member_from_proto, refused};
use super::{Group, Retries};
use crate::timing::{LEADERLESS_MAX, READ_MAX};
use crate::transport::Lane;

impl Group {
    /// Returns the index that a read must wait for, if this member is the leader.
    pub(crate) async fn read_index_here(self: &Arc<Self>) -> Result<u64, LocalError<ReadError>> {
        let group = Arc::downgrade(self);
        let ask = async move {
            match group.upgrade() {
                Some(group) => group.confirm_read_index().await,
                None => Err(LocalError::Failed(ReadError::Stopping)),
            }
        };
        self.reads.join(ask).await
    }

    pub(super) async fn confirm_read_index(&self) -> Result<u64, LocalError<ReadError>> {
        let option = LinearizerOption::from(ReadPolicy::ReadIndex);
        let option = option.with_wait_timeout(self.longest_lease());
        let confirming = self.raft.get_read_log_id(option);
        let within = self.pool.stretch(READ_MAX);
        let no_leader = |reason: String| Err(LocalError::Failed(ReadError::NoLeader(reason)));
        match tokio::time::timeout(within, confirming).await {
            Err(_) => no_leader(format!(
                "no quorum of managers responded within {within:.1?}"
            )),
            Ok(Ok((read, _))) => Ok(read.index()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(self.not_leader(forward))
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(error)))) => {
                let reached = error.got.len();
                no_leader(format!(
                    "only {reached} of the managers responded, which is no quorum"
                ))
            }
            Ok(Err(RaftError::Fatal(_))) if self.stop.is_cancelled() => {
                Err(LocalError::Failed(ReadError::Stopping))
            }
            Ok(Err(RaftError::Fatal(error))) => no_leader(error.to_string()),
        }
    }

    pub(super) async fn read_index_at(&self, addr: &str) -> Result<u64, RemoteError<ReadError>> {
        let call = async {
            let mut client = self.pool.client(addr, Lane::Requests)?;
            client.read_index(ReadIndexRequest {}).await
        };
        let response = tokio::time::timeout(self.pool.stretch(READ_MAX * 3), call).await;
        match response.unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out"))) {
            Ok(response) => Ok(response.into_inner().index),
            // A read has no side effects, so it is always safe to retry.
            Err(status) => Err(retry_error(addr, &status)),
        }
    }

    pub(crate) async fn read(self: &Arc<Self>) -> Result<Arc<State>, ReadError> {
        if Bug::OwnReplicaRead.enabled() {
            return Ok(self.store.state());
        }
        let retries = Retries::new(LEADERLESS_MAX);
        let deadline = retries.deadline;
        let index = self
            .query_leader(
                retries,
                || self.read_index_here(),
                |addr| async move { self.read_index_at(&addr).await },
            )
            .await?;
        self.state_with(index, deadline).await
    }

    /// Returns this leader's term and everything that it has committed, without asking a quorum.
    /// Returns `None` on a follower, and on a LAN, where asking is cheap.
    pub(crate) async fn read_unconfirmed(&self) -> Option<(u64, Arc<State>)> {
        let is_distant = self.pool.paths().has_distant_peer(Instant::now());
        let term = self.own_term().filter(|_| is_distant)?;
        // This only fetches the commit index. The caller's write in `term` is the confirmation.
        let fetching = self.raft.get_read_log_id(ReadPolicy::LeaseRead);
        let (read, _) = tokio::time::timeout(READ_MAX, fetching).await.ok()?.ok()?;
        let state = self
            .state_with(read.index(), Instant::now() + READ_MAX)
            .await;
        Some((term, state.ok()?))
    }

    /// Waits until entry `index` is applied, and returns the state.
    pub(super) async fn state_with(
        &self,
        index: u64,
        deadline: Instant,
    ) -> Result<Arc<State>, ReadError> {
        let mut applied = self.applied.clone();
        let reached = applied.wait_for(|applied| applied.is_some_and(|id| id.index >= index));
        tokio::select! {
            () = self.stop.cancelled() => Err(ReadError::Stopping),
            () = tokio::time::sleep_until(deadline) => Err(ReadError::NoLeader(
                format!("this manager has not applied entry {index} yet"),
            )),
            reached = reached => match reached {
                Ok(_) => Ok(self.store.state()),
                Err(_) => Err(ReadError::Stopping),
            },
        }
    }

    /// Returns the latest state on the leader. Fails if leadership is lost or cannot be confirmed.
    pub(super) async fn newest_here(self: &Arc<Self>) -> Result<Arc<State>, Status> {
        let refuse = |error: ReadError| refused(&error.to_string(), None);
        let index = self.read_index_here().await.map_err(|error| match error {
            LocalError::NotLeader(leader) => refused("this manager is not the leader", leader),
            LocalError::Failed(error) => refuse(error),
        })?;
        let deadline = Instant::now() + READ_MAX;
        self.state_with(index, deadline).await.map_err(refuse)
    }

    /// Returns the members if this member is the leader.
    pub(crate) fn members_here(&self) -> Result<Vec<Member>, LocalError<ReadError>> {
        if self.raft.is_leader() {
            Ok(self.members())
        } else {
            Err(LocalError::NotLeader(self.leader_addr()))
        }
    }

    pub(super) async fn members_at(
        &self,
        addr: &str,
    ) -> Result<Vec<Member>, RemoteError<ReadError>> {
        let call = async {
            let mut client = self.pool.client(addr, Lane::Requests)?;
            client.members(MembersRequest {}).await
        };
        let response = tokio::time::timeout(self.pool.stretch(READ_MAX * 2), call).await;
        match response.unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out"))) {
            Ok(response) => Ok(response
                .into_inner()
                .members
                .into_iter()
                .map(member_from_proto)
                .collect()),
            Err(status) => Err(retry_error(addr, &status)),
        }
    }

    /// Returns the members with their reachability, as seen by the leader.
    pub(crate) async fn members_from_leader(&self) -> Result<Vec<Member>, ReadError> {
        self.query_leader(
            Retries::new(LEADERLESS_MAX),
            || std::future::ready(self.members_here()),
            |addr| async move { self.members_at(&addr).await },
        )
        .await
    }

    /// Runs a read-only query on the leader. Calls `here` if this member is the leader; otherwise
    /// calls `at` with the leader's address. Retries until a leader responds or time runs out.
    pub(super) async fn query_leader<T, H, A>(
        &self,
        mut retries: Retries,
        here: impl Fn() -> H,
        at: impl Fn(String) -> A,
    ) -> Result<T, ReadError>
    where
        H: Future<Output = Result<T, LocalError<ReadError>>>,
        A: Future<Output = Result<T, RemoteError<ReadError>>>,
    {
        loop {
            if self.stop.is_cancelled() {
                return Err(ReadError::Stopping);
            }
            if let Some(why) = self.expelled.borrow().clone() {
                return Err(ReadError::NoLeader(why));
            }
            let mut reason = "none is known".to_owned();
            let mut leader = match here().await {
                Ok(value) => return Ok(value),
                Err(LocalError::Failed(ReadError::NoLeader(why))) => {
                    reason = why;
                    None
                }
                Err(LocalError::Failed(error)) => return Err(error),
                Err(LocalError::NotLeader(leader)) => leader,
            };
            while let Some(addr) = leader.take() {
                // Queries are safe to retry, so stop waiting as soon as another leader is elected.
                let value = tokio::select! {
                    value = at(addr.clone()) => value,
                    () = self.wait_for_other_leader(&addr) => {
                        Err(RemoteError::Retry(format!("manager {addr} is no longer the leader"), None))
                    }
                };
                match value {
                    Ok(value) => return Ok(value),
                    Err(RemoteError::Failed(error)) => return Err(error),
                    Err(RemoteError::Denied(why)) => reason = why,
                    Err(RemoteError::Retry(why, hint)) => {
                        reason = why;
                        leader = hint.filter(|hint| *hint != addr && !retries.is_expired());
                    }
                }
            }
            if retries.is_expired() {
                return Err(ReadError::NoLeader(reason));
            }
            if !self.pause(retries.next_wait()).await {
                return Err(ReadError::Stopping);
            }
        }
    }
}
