//! Lets concurrent callers share the result of one operation.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// The operations in progress, by key.
pub(super) struct Flights<K, T>(Mutex<HashMap<K, Weak<OnceCell<T>>>>);

impl<K, T> Default for Flights<K, T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash, T: Clone> Flights<K, T> {
    /// Runs `work`, unless an operation with this key is in progress: then returns its result. If
    /// that operation is cancelled, one of the waiting callers runs its own.
    pub async fn share(&self, key: K, work: impl Future<Output = T>) -> T {
        let flight = {
            let mut flights = self.0.lock();
            flights.retain(|_, flight| flight.upgrade().is_some_and(|it| !it.initialized()));
            flights
                .get(&key)
                .and_then(Weak::upgrade)
                .unwrap_or_else(|| {
                    let flight = Arc::default();
                    flights.insert(key, Arc::downgrade(&flight));
                    flight
                })
        };
        flight.get_or_init(|| work).await.clone()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn waiting_callers_share_a_result_and_take_over_a_cancelled_operation() {
        let flights = Flights::default();
        let slowly = |number: u8| async move {
            tokio::task::yield_now().await;
            number
        };
        let shared =
            tokio::join!(biased; flights.share("a", slowly(1)), flights.share("a", slowly(2)));
        assert_eq!(shared, (1, 1));

        let mut cancelled = Box::pin(flights.share("a", std::future::pending()));
        let mut waiting = Box::pin(flights.share("a", slowly(3)));
        assert!((&mut cancelled).now_or_never().is_none());
        assert!((&mut waiting).now_or_never().is_none());
        drop(cancelled);
        assert_eq!(waiting.await, 3);
    }
}
