//! Lets one task at a time hold large data in memory.

use std::pin::pin;

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout_at};

use crate::timing::FILES_LOCK_TIMEOUT;

/// A FIFO lock whose waiters give up if the same holder keeps it for too long.
#[derive(Debug, Default)]
pub(crate) struct FairLock {
    lock: Mutex<()>,
    /// When the holder last changed.
    taken_at: parking_lot::Mutex<Option<Instant>>,
}

impl FairLock {
    /// Acquires the lock. Returns `None` after waiting [`FILES_LOCK_TIMEOUT`] without a change of
    /// holder.
    pub async fn take(&self) -> Option<MutexGuard<'_, ()>> {
        // Reuse one lock future across timeouts, so that this waiter keeps its place in the queue.
        let mut lock = pin!(self.lock.lock());
        let mut since = Instant::now();
        loop {
            if let Ok(guard) = timeout_at(since + FILES_LOCK_TIMEOUT, lock.as_mut()).await {
                *self.taken_at.lock() = Some(Instant::now());
                return Some(guard);
            }
            let taken_at = *self.taken_at.lock();
            since = taken_at.filter(|at| *at > since)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_waiter_gives_up_only_when_the_holder_does_not_change() {
        let lock = FairLock::default();
        let hold = || async {
            let guard = lock.take().await;
            // The clock is paused.
            tokio::time::sleep(FILES_LOCK_TIMEOUT / 3).await;
            guard.is_some()
        };
        let served = join_all((0..8).map(|_| hold())).await;
        assert_eq!(served, [true; 8]);

        let _hangs = lock.take().await.unwrap();
        assert!(lock.take().await.is_none());
    }
}
