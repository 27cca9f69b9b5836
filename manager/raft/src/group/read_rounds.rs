//! Batches concurrent reads into one read-index request.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use swarm_store::ReadError;

use super::responses::LocalError;

/// Batches reads into rounds, each of which has a quorum confirm this member's leadership. Rounds
/// run one at a time, and all readers that arrive during one round share the next. They cannot join
/// the running round, whose read index may predate a write that they have already seen.
#[derive(Default)]
pub(crate) struct ReadRounds {
    /// The next round, which has not started yet.
    next: Mutex<Option<ReadRound>>,
    turn: tokio::sync::Mutex<()>,
}

impl ReadRounds {
    /// Returns a shared future for the next round, which runs only while a reader polls it.
    pub(crate) fn join(
        self: &Arc<Self>,
        ask: impl Future<Output = Result<u64, LocalError<ReadError>>> + Send + 'static,
    ) -> ReadRound {
        let rounds = self.clone();
        let mut next = self.next.lock();
        next.get_or_insert_with(|| {
            let round = async move {
                let _turn = rounds.turn.lock().await;
                // Readers that arrive from now on need a new round.
                rounds.next.lock().take();
                ask.await
            };
            round.boxed().shared()
        })
        .clone()
    }
}

pub(crate) type ReadRound = Shared<BoxFuture<'static, Result<u64, LocalError<ReadError>>>>;

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::Semaphore;

    #[tokio::test]
    async fn readers_share_only_a_round_that_has_not_started() {
        use std::sync::atomic::{AtomicU64, Ordering};
        let rounds: Arc<ReadRounds> = Arc::default();
        let (begun, may_end) = (Arc::new(AtomicU64::new(0)), Arc::new(Semaphore::new(0)));
        let read = || {
            let (begun, may_end) = (begun.clone(), may_end.clone());
            let round = rounds.join(async move {
                let round = begun.fetch_add(1, Ordering::SeqCst) + 1;
                drop(may_end.acquire().await);
                Ok(round)
            });
            tokio::spawn(async move { round.await.ok() })
        };
        let settle = async || {
            for _ in 0..20 {
                tokio::task::yield_now().await;
            }
        };
        let first = read();
        settle().await;
        assert_eq!(begun.load(Ordering::SeqCst), 1);
        // These readers arrive after the first round has started, and one of them is cancelled.
        let (second, third, gone) = (read(), read(), read());
        settle().await;
        assert_eq!(begun.load(Ordering::SeqCst), 1);
        gone.abort();
        may_end.add_permits(1);
        assert_eq!(first.await.unwrap(), Some(1));
        assert_eq!(second.await.unwrap(), Some(2));
        assert_eq!(third.await.unwrap(), Some(2));
        assert_eq!(read().await.unwrap(), Some(3));
    }
}
