//! Writes: proposes a transaction to the leader and waits for its result.

use std::pin::pin;

use futures::TryFutureExt as _;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResponse;
use swarm_proto::bug_injection::Bug;
use swarm_proto::defaults::TRANSACTION_MAX;
use swarm_proto::v1::{ProposeRequest, Transaction};
use swarm_store::ProposeError;
use tonic::{Code, Status};

use super::responses::{LocalError, RemoteError};
use super::{Group, Retries};
use crate::proposals::{PendingProposal, ProposalResult};
use crate::timing::{COMMIT_MAX, LEADERLESS_MAX, RESULT_WAIT_MAX};
use crate::transport::{Lane, leader_hint, was_not_executed};
use crate::types::{Command, Outcome, TypeConfig};

/// Number of pending proposals from which further ones are batched.
const BATCHED_FROM: usize = 8;

impl Group {
    /// Commits a command if this member is the leader and its term equals `term` (if given).
    pub(crate) async fn propose_here(
        &self,
        command: Command,
        term: Option<u64>,
    ) -> Result<u64, LocalError<ProposeError>> {
        if self.has_outlived_lease() {
            return Err(LocalError::NotLeader(None));
        }
        let unknown = |reason: String| Err(LocalError::Failed(ProposeError::Unknown(reason)));
        let mut expelled = self.expelled.subscribe();
        let writing = tokio::time::timeout(COMMIT_MAX, self.append(command, term));
        let written = tokio::select! {
            biased;
            written = writing => written,
            // The entry may still commit, but a removed member never learns the outcome.
            Ok(_) = expelled.wait_for(Option::is_some) => {
                return unknown("this manager was removed from the raft group".into());
            }
        };
        match written {
            Err(_) => unknown(format!(
                "the transaction was not committed within {COMMIT_MAX:?}"
            )),
            Ok(Ok(written)) => match written.data.0 {
                Ok(()) => Ok(written.log_id.index),
                Err(rejection) => Err(LocalError::Failed(ProposeError::Rejected(rejection))),
            },
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
                Err(self.not_leader(forward))
            }
            Ok(Err(error)) => unknown(error.to_string()),
        }
    }

    pub(super) async fn append(
        &self,
        command: Command,
        term: Option<u64>,
    ) -> Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>
    {
        let Some(term) = term else {
            return self.raft.client_write(command).await;
        };
        let (responder, written) = ProgressResponder::complete_only();
        let raft = self.raft.clone();
        let submit = async move {
            // Fails only if openraft has stopped, which also drops the responder.
            let _ = raft
                .write(command)
                .with_leader(term)
                .responder(responder)
                .await;
        };
        if self.proposals.pending() >= BATCHED_FROM {
            self.batches.add(Box::pin(submit))
        } else {
            submit.await
        }
        let written = written.await;
        let written = written.map_err(|_| RaftError::Fatal(Fatal::Stopped))?;
        written.map_err(RaftError::APIError)
    }

    /// Commits a transaction through any leader or, with `only_term`, as the leader of that term.
    pub(crate) async fn propose(
        &self,
        mut transaction: Transaction,
        only_term: Option<u64>,
    ) -> Result<u64, ProposeError> {
        transaction.proposal = rand::random();
        transaction.level = self.level_for(&transaction).await?;
        let command = Command::new(&transaction);
        if command.size() > TRANSACTION_MAX {
            return Err(ProposeError::TooLarge {
                size: command.size(),
                limit: TRANSACTION_MAX,
            });
        }
        let mut pending_proposal = self.proposals.expect(transaction.proposal);
        let mut retries = Retries::new(LEADERLESS_MAX);
        loop {
            if self.stop.is_cancelled() {
                return Err(ProposeError::Stopping);
            }
            if let Some(why) = self.expelled.borrow().clone() {
                return Err(ProposeError::Denied(why));
            }
            let here = only_term.or_else(|| self.own_term());
            let proposed = self
                .propose_here(command.clone(), here)
                .map_err(RemoteError::from);
            let (mut reason, mut leader) = match self
                .await_result(&mut pending_proposal, here, proposed)
                .await
            {
                Ok(index) => return Ok(index),
                Err(RemoteError::Failed(error)) => return Err(error),
                Err(RemoteError::Denied(why)) => (why, None),
                Err(RemoteError::Retry(why, leader)) => (why, leader),
            };
            if only_term.is_some() {
                return Err(ProposeError::NoLeader(reason));
            }
            while let Some(addr) = leader.take() {
                let term = self.term_of(&addr);
                let proposed = self.propose_at(&addr, &transaction, term);
                match self
                    .await_result(&mut pending_proposal, term, proposed)
                    .await
                {
                    Ok(index) => return Ok(index),
                    Err(RemoteError::Failed(error)) => return Err(error),
                    Err(RemoteError::Retry(why, hint)) => {
                        reason = why;
                        leader = hint.filter(|hint| *hint != addr && !retries.is_expired());
                    }
                    Err(RemoteError::Denied(why)) => return Err(ProposeError::Denied(why)),
                }
            }
            if retries.is_expired() {
                return Err(ProposeError::NoLeader(reason));
            }
            if !self.pause(retries.next_wait()).await {
                return Err(ProposeError::Stopping);
            }
        }
    }

    /// Returns the transaction's feature level. Managers that were upgraded while they were stopped
    /// count as too old until they have registered, so this waits for them.
    async fn level_for(&self, transaction: &Transaction) -> Result<u32, ProposeError> {
        let mut retries = Retries::new(LEADERLESS_MAX);
        loop {
            let level = self.store.state().level_for(transaction);
            if level.is_ok() || retries.is_expired() {
                return level.map_err(ProposeError::TooNew);
            }
            if !self.pause(retries.next_wait()).await {
                return Err(ProposeError::Stopping);
            }
        }
    }

    /// Returns the current term if the manager at `addr` is the known leader.
    pub(super) fn term_of(&self, addr: &str) -> Option<u64> {
        let leadership = self.leadership.borrow();
        let leader = leadership.leader.as_ref()?;
        (leader.addr == addr).then_some(leadership.term)
    }

    /// Returns the current term if this member is the known leader.
    pub(super) fn own_term(&self) -> Option<u64> {
        let leadership = self.leadership.borrow();
        let leader = leadership.leader.as_ref()?;
        (leader.raft_id == self.raft_id).then_some(leadership.term)
    }

    /// Waits for the result of one attempt to commit a proposal in `term`. Uses the leader's
    /// response or, if none arrives, infers the result from the entries that this member applies.
    pub(super) async fn await_result(
        &self,
        pending_proposal: &mut PendingProposal,
        term: Option<u64>,
        attempt: impl Future<Output = Result<u64, RemoteError<ProposeError>>>,
    ) -> Result<u64, RemoteError<ProposeError>> {
        if Bug::RetriedUnknown.enabled() {
            // Injected bug: retries without checking whether the proposal has been applied.
            return match attempt.await {
                Err(RemoteError::Failed(ProposeError::Unknown(why))) => {
                    Err(RemoteError::Retry(why, None))
                }
                response => response,
            };
        }
        let mut result = pin!(pending_proposal.result(term));
        let known = |result: ProposalResult| match result {
            ProposalResult::Applied(index, Outcome(Ok(()))) => Ok(index),
            ProposalResult::Applied(_, Outcome(Err(rejection))) => {
                Err(RemoteError::Failed(ProposeError::Rejected(rejection)))
            }
            ProposalResult::Never => Err(RemoteError::Retry("the leader has changed".into(), None)),
        };
        let why = tokio::select! {
            result = &mut result => return known(result),
            response = attempt => match response {
                Err(RemoteError::Failed(ProposeError::Unknown(why))) => why,
                response => return response,
            },
        };
        match tokio::time::timeout(self.pool.stretch(RESULT_WAIT_MAX), result).await {
            Ok(result) => known(result),
            Err(_) => Err(RemoteError::Failed(ProposeError::Unknown(why))),
        }
    }

    /// Forwards a transaction to the manager at `addr`. If `term` is given, that manager commits
    /// the transaction only if it is the leader in that term.
    pub(super) async fn propose_at(
        &self,
        addr: &str,
        transaction: &Transaction,
        term: Option<u64>,
    ) -> Result<u64, RemoteError<ProposeError>> {
        let request = ProposeRequest {
            transaction: Some(transaction.clone()),
            leader_term: term.unwrap_or(0),
        };
        let call = async {
            self.pool
                .client(addr, Lane::Requests)?
                .propose(request)
                .await
        };
        let response = tokio::time::timeout(COMMIT_MAX * 2, call).await;
        match response.unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out"))) {
            Ok(response) => match response.into_inner() {
                response if response.rejection.is_none() => Ok(response.index),
                response => Err(RemoteError::Failed(ProposeError::Rejected(
                    response.rejection.unwrap_or_default(),
                ))),
            },
            Err(status) if was_not_executed(&status) => Err(retry_error(addr, &status)),
            Err(status) if denied(&status) => Err(RemoteError::Denied(status.message().to_owned())),
            Err(status) => Err(RemoteError::Failed(ProposeError::Unknown(format!(
                "manager {addr}: {}",
                status.message()
            )))),
        }
    }
}

pub(super) fn retry_error<E>(addr: &str, status: &Status) -> RemoteError<E> {
    let reason = format!("manager {addr}: {}", status.message());
    RemoteError::Retry(reason, leader_hint(status))
}

/// Returns whether the request failed authentication or authorization, and so was not processed.
pub(super) fn denied(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::PermissionDenied | Code::Unauthenticated
    )
}
