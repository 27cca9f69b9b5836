//! Hands concurrent writes to Raft's thread together.
//!
//! That thread has a high priority, so it would otherwise interrupt the request handlers for each
//! write, and replicate and sync a few entries at a time. No timer is involved: a batch leaves when
//! the handlers that could add to it have had their turn.

use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;

/// Maximum number of turns that the other tasks get while a batch keeps growing.
const TURNS_MAX: usize = 4;

pub(crate) struct Batches {
    waiting: Arc<Mutex<Vec<BoxFuture<'static, ()>>>>,
    raft_runtime: Handle,
}

impl Batches {
    pub fn new(raft_runtime: Handle) -> Self {
        Self {
            waiting: Arc::default(),
            raft_runtime,
        }
    }

    /// Runs `submit` on Raft's runtime, with the next batch.
    pub fn add(&self, submit: BoxFuture<'static, ()>) {
        let mut batch = self.waiting.lock();
        batch.push(submit);
        if batch.len() > 1 {
            return;
        }
        let (waiting, raft_runtime) = (Arc::clone(&self.waiting), self.raft_runtime.clone());
        // A task of its own, because the first writer may be cancelled.
        tokio::spawn(async move {
            for _ in 0..TURNS_MAX {
                let before = waiting.lock().len();
                tokio::task::yield_now().await;
                if waiting.lock().len() == before {
                    break;
                }
            }
            let batch = std::mem::take(&mut *waiting.lock());
            raft_runtime.spawn(async move {
                for submit in batch {
                    submit.await;
                }
            });
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_write_is_submitted_once_and_in_order() {
        let batches = Batches::new(Handle::current());
        let (sender, mut submitted) = tokio::sync::mpsc::channel(1000);
        for number in 0..100 {
            let sender = sender.clone();
            batches.add(Box::pin(async move { sender.try_send(number).unwrap() }));
            tokio::task::yield_now().await;
        }
        // A steady stream of writes does not hold back the first ones.
        assert!(submitted.len() > 80);
        drop(sender);
        for number in (0..100).map(Some).chain([None]) {
            assert_eq!(submitted.recv().await, number);
        }
    }
}
