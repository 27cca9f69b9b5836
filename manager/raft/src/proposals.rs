//! Determines the result of this member's proposals when the leader does not respond.
//!
//! The leader may hang, or its connection may break. The local log then reveals the result, because
//! terms never decrease along the log. Once this member has applied an entry of a later term, a
//! proposal restricted to an earlier term has either been applied here or will never be applied.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::types::{LogId, Outcome};

/// Proposals waiting to be applied, keyed by [`swarm_proto::v1::Transaction::proposal`].
#[derive(Default)]
pub(crate) struct Proposals(Mutex<HashMap<u64, oneshot::Sender<Applied>>>);

/// The log index and outcome of an applied proposal.
type Applied = (u64, Outcome);

/// The final result of a proposal.
#[derive(Debug, PartialEq)]
pub(crate) enum ProposalResult {
    /// The proposal was applied at this index.
    Applied(u64, Outcome),
    /// The proposal is not in the log and never will be.
    Never,
}

impl Proposals {
    /// Registers a proposal. Must be called before the proposal is sent.
    pub(crate) fn expect(self: &Arc<Self>, proposal: u64) -> PendingProposal {
        let (sender, applied) = oneshot::channel();
        self.0.lock().insert(proposal, sender);
        PendingProposal {
            proposal,
            applied,
            proposals: self.clone(),
        }
    }

    /// Passes a transaction's outcome to its proposer. Must be called before the last applied log
    /// ID advances to this entry, or the proposer could conclude that the proposal was lost.
    pub(crate) fn applied(&self, proposal: u64, index: u64, outcome: &Outcome) {
        let waiting = self.0.lock().remove(&proposal);
        if let Some(waiting) = waiting {
            // The proposer may have stopped waiting.
            let _ = waiting.send((index, outcome.clone()));
        }
    }

    /// Marks all pending results as unknown, because the proposals may be among the entries that an
    /// installed snapshot replaces. Must be called before the last applied log ID advances.
    pub(crate) fn skipped(&self) {
        self.0.lock().clear();
    }
}

/// A proposal that has been sent or is about to be.
pub(crate) struct PendingProposal {
    proposal: u64,
    applied: oneshot::Receiver<Applied>,
    proposals: Arc<Proposals>,
}

impl PendingProposal {
    /// Waits, possibly forever, until the applied entries reveal the proposal's result. If `term`
    /// is given, the proposal can be appended to the log only in that term.
    pub(crate) async fn result(
        &mut self,
        term: Option<u64>,
        mut log: watch::Receiver<Option<LogId>>,
    ) -> ProposalResult {
        let later = async {
            let later = |id: &Option<LogId>| match (id, term) {
                (Some(id), Some(term)) => id.leader_id.term > term,
                _ => false,
            };
            if log.wait_for(later).await.is_err() {
                std::future::pending().await
            }
        };
        tokio::select! {
            biased;
            Ok((index, outcome)) = &mut self.applied, if !self.applied.is_terminated() => {
                return ProposalResult::Applied(index, outcome);
            }
            () = later => {}
        }
        match self.applied.try_recv() {
            Ok((index, outcome)) => ProposalResult::Applied(index, outcome),
            Err(oneshot::error::TryRecvError::Empty) => ProposalResult::Never,
            // An installed snapshot may include the proposal, so its result stays unknown.
            Err(oneshot::error::TryRecvError::Closed) => std::future::pending().await,
        }
    }
}

impl Drop for PendingProposal {
    fn drop(&mut self) {
        self.proposals.0.lock().remove(&self.proposal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    fn entry(term: u64, index: u64) -> Option<LogId> {
        Some(openraft::testing::log_id::<crate::types::TypeConfig>(
            term, 0, index,
        ))
    }

    struct Member {
        proposals: Arc<Proposals>,
        log: watch::Sender<Option<LogId>>,
    }

    impl Member {
        fn new() -> Self {
            Self {
                proposals: Arc::default(),
                log: watch::Sender::new(entry(4, 10)),
            }
        }

        /// Returns the proposal's result if it is already known.
        fn result(
            &self,
            pending_proposal: &mut PendingProposal,
            term: Option<u64>,
        ) -> Option<ProposalResult> {
            pending_proposal
                .result(term, self.log.subscribe())
                .now_or_never()
        }
    }

    #[test]
    fn an_applied_proposal_reports_its_outcome() {
        let member = Member::new();
        let mut pending_proposal = member.proposals.expect(7);
        let mut other = member.proposals.expect(8);
        assert_eq!(member.result(&mut pending_proposal, Some(4)), None);
        member.proposals.applied(7, 11, &Outcome(Ok(())));
        member.log.send_replace(entry(5, 12));
        let result = member.result(&mut pending_proposal, Some(4));
        assert_eq!(result, Some(ProposalResult::Applied(11, Outcome(Ok(())))));
        assert_eq!(
            member.result(&mut other, Some(4)),
            Some(ProposalResult::Never)
        );
    }

    #[test]
    fn until_a_later_term_is_applied_nothing_is_known() {
        let member = Member::new();
        let mut pending_proposal = member.proposals.expect(7);
        member.log.send_replace(entry(4, 11));
        assert_eq!(member.result(&mut pending_proposal, Some(4)), None);
        member.log.send_replace(entry(5, 12));
        // A proposal that is not restricted to a term may still be applied.
        assert_eq!(member.result(&mut pending_proposal, None), None);
        assert_eq!(member.result(&mut pending_proposal, Some(5)), None);
        assert_eq!(
            member.result(&mut pending_proposal, Some(4)),
            Some(ProposalResult::Never)
        );
    }

    #[test]
    fn proposals_skipped_by_a_snapshot_stay_unknown() {
        let member = Member::new();
        let mut before = member.proposals.expect(7);
        member.proposals.skipped();
        let mut after = member.proposals.expect(8);
        member.log.send_replace(entry(6, 40));
        assert_eq!(member.result(&mut before, Some(4)), None);
        assert_eq!(member.result(&mut before, Some(6)), None);
        assert_eq!(
            member.result(&mut after, Some(4)),
            Some(ProposalResult::Never)
        );
    }

    #[test]
    fn finished_and_abandoned_proposals_are_removed() {
        let member = Member::new();
        let done = member.proposals.expect(7);
        let given_up = member.proposals.expect(8);
        member.proposals.applied(7, 11, &Outcome(Ok(())));
        drop((done, given_up));
        assert!(member.proposals.0.lock().is_empty());
    }
}
