//! Lets a write confirm the read that it is based on, which saves a distant leader a round trip.
//!
//! If a quorum accepts an entry of the leader's term, no other leader had committed anything when
//! the leader read its state. A result without such an entry may be stale, and is discarded.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use swarm_proto::v1::Transaction;
use swarm_store::{Consensus, ProposeError, State};

use super::Control;

/// The result of [`Consensus::read_as_leader`].
pub(super) struct UnconfirmedRead {
    term: u64,
    pub(super) state: Arc<State>,
    /// Whether a transaction may be in the log, so that the request must not run again.
    is_written: AtomicBool,
}

impl UnconfirmedRead {
    /// Commits the transaction in the term of the read, or not at all.
    pub(super) async fn confirm_with(
        &self,
        consensus: &dyn Consensus,
        transaction: Transaction,
    ) -> Result<u64, ProposeError> {
        let result = consensus.propose_as_leader(self.term, transaction).await;
        if let Ok(_) | Err(ProposeError::Rejected(_) | ProposeError::Unknown(_)) = &result {
            self.is_written.store(true, Ordering::Relaxed);
        }
        result
    }
}

impl Control {
    /// Runs a handler that reads the state and then writes. The handler may run twice, so it must
    /// have no other effect before its first write.
    pub(super) async fn read_and_write<Q: Clone, F: Future>(
        self,
        request: Q,
        handle: impl Fn(Self, Q) -> F,
    ) -> F::Output {
        if let Some((term, state)) = self.consensus.read_as_leader().await {
            let read = Arc::new(UnconfirmedRead {
                term,
                state,
                is_written: AtomicBool::new(false),
            });
            let control = Self {
                unconfirmed: Some(Arc::clone(&read)),
                ..self.clone()
            };
            let result = handle(control, request.clone()).await;
            if read.is_written.load(Ordering::Relaxed) {
                return result;
            }
        }
        handle(self, request).await
    }

    /// Returns the read that this request's next write must confirm.
    pub(super) fn unconfirmed_read(&self) -> Option<&UnconfirmedRead> {
        let read = self.unconfirmed.as_deref();
        read.filter(|read| !read.is_written.load(Ordering::Relaxed))
    }
}
