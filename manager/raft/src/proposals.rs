//! Determines the result of this member's proposals when the leader does not respond.
//!
//! The leader may hang, or its connection may break. The local log then reveals the result, because
//! terms never decrease along the log. Once this member has applied an entry of a later term, a
//! proposal restricted to an earlier term has either been applied here or will never be applied.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::types::Outcome;

/// Proposals waiting to be applied, keyed by [`swarm_proto::v1::Transaction::proposal`].
#[derive(Default)]
pub(crate) struct Proposals {
    waiting: Mutex<HashMap<u64, oneshot::Sender<Applied>>>,
    /// The term of the last applied entry. Every pending proposal watches it, so it must not
    /// notify for each entry.
    term: watch::Sender<u64>,
}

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
        self.waiting.lock().insert(proposal, sender);
        PendingProposal {
            proposal,
            applied,
            proposals: self.clone(),
        }
    }

    /// Returns the number of proposals without a result.
    pub(crate) fn pending(&self) -> usize {
        self.waiting.lock().len()
    }

    /// Passes a transaction's outcome to its proposer. Must be called before [`Self::advance`]
    /// for this entry, or the proposer could conclude that the proposal was lost.
    pub(crate) fn applied(&self, proposal: u64, index: u64, outcome: &Outcome) {
        let waiting = self.waiting.lock().remove(&proposal);
        if let Some(waiting) = waiting {
            // The proposer may have stopped waiting.
            let _ = waiting.send((index, outcome.clone()));
        }
    }

    /// Marks all pending results as unknown, because the proposals may be among the entries that an
    /// installed snapshot replaces. Must be called before [`Self::advance`].
    pub(crate) fn skipped(&self) {
        self.waiting.lock().clear();
    }

    /// Records the term of the last applied entry.
    pub(crate) fn advance(&self, term: u64) {
        self.term
            .send_if_modified(|old| std::mem::replace(old, term) != term);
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
    pub(crate) async fn result(&mut self, term: Option<u64>) -> ProposalResult {
        let mut applied_term = self.proposals.term.subscribe();
        let later = async {
            let is_later = |applied: &u64| term.is_some_and(|term| *applied > term);
            // Cannot fail, because `self` holds the sender.
            let _ = applied_term.wait_for(is_later).await;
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
        self.proposals.waiting.lock().remove(&self.proposal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    /// Returns the proposals of a member that has applied an entry of term 4.
    fn proposals() -> Arc<Proposals> {
        let proposals = Arc::<Proposals>::default();
        proposals.advance(4);
        proposals
    }

    /// Returns the proposal's result if it is already known.
    fn result(proposal: &mut PendingProposal, term: Option<u64>) -> Option<ProposalResult> {
        proposal.result(term).now_or_never()
    }

    #[test]
    fn other_entries_of_the_same_term_wake_no_proposal() {
        #[derive(Default)]
        struct Wakes(Mutex<usize>);
        impl std::task::Wake for Wakes {
            fn wake(self: Arc<Self>) {
                *self.0.lock() += 1;
            }
        }
        let (proposals, wakes) = (proposals(), Arc::<Wakes>::default());
        let waker = Arc::clone(&wakes).into();
        let mut proposal = proposals.expect(7);
        let mut result = std::pin::pin!(proposal.result(Some(4)));
        let mut context = std::task::Context::from_waker(&waker);
        assert!(result.poll_unpin(&mut context).is_pending());
        proposals.applied(8, 11, &Outcome(Ok(())));
        proposals.advance(4);
        assert_eq!(*wakes.0.lock(), 0);
        proposals.advance(5);
        assert_eq!(*wakes.0.lock(), 1);
    }

    #[test]
    fn an_applied_proposal_reports_its_outcome() {
        let proposals = proposals();
        let mut pending_proposal = proposals.expect(7);
        let mut other = proposals.expect(8);
        assert_eq!(result(&mut pending_proposal, Some(4)), None);
        proposals.applied(7, 11, &Outcome(Ok(())));
        proposals.advance(5);
        let applied = result(&mut pending_proposal, Some(4));
        assert_eq!(applied, Some(ProposalResult::Applied(11, Outcome(Ok(())))));
        assert_eq!(result(&mut other, Some(4)), Some(ProposalResult::Never));
    }

    #[test]
    fn until_a_later_term_is_applied_nothing_is_known() {
        let proposals = proposals();
        let mut pending_proposal = proposals.expect(7);
        proposals.advance(4);
        assert_eq!(result(&mut pending_proposal, Some(4)), None);
        proposals.advance(5);
        // A proposal that is not restricted to a term may still be applied.
        assert_eq!(result(&mut pending_proposal, None), None);
        assert_eq!(result(&mut pending_proposal, Some(5)), None);
        assert_eq!(
            result(&mut pending_proposal, Some(4)),
            Some(ProposalResult::Never)
        );
    }

    #[test]
    fn proposals_skipped_by_a_snapshot_stay_unknown() {
        let proposals = proposals();
        let mut before = proposals.expect(7);
        proposals.skipped();
        let mut after = proposals.expect(8);
        proposals.advance(6);
        assert_eq!(result(&mut before, Some(4)), None);
        assert_eq!(result(&mut before, Some(6)), None);
        assert_eq!(result(&mut after, Some(4)), Some(ProposalResult::Never));
    }

    #[test]
    fn finished_and_abandoned_proposals_are_removed() {
        let proposals = proposals();
        let done = proposals.expect(7);
        let given_up = proposals.expect(8);
        proposals.applied(7, 11, &Outcome(Ok(())));
        drop((done, given_up));
        assert!(proposals.waiting.lock().is_empty());
    }
}
