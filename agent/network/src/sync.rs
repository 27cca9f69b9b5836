//! Concurrency helpers: one lock per kernel object, and blocking calls from async code.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::{NetworkError, failed_to};

/// A lock around one object. It holds `None` before the object is created and after its removal.
pub type Slot<T> = Arc<Mutex<Option<T>>>;

/// A map with one lock per entry, so that work on different objects runs in parallel. The map's own
/// lock is never held while waiting for a slot.
#[derive(Debug)]
pub struct Slots<K, T>(Mutex<HashMap<K, Slot<T>>>);

impl<K: Clone + Eq + Hash, T> Slots<K, T> {
    pub fn new() -> Self {
        Self(Mutex::default())
    }

    pub fn is_empty(&self) -> bool {
        self.prune();
        self.0.lock().is_empty()
    }

    pub fn get(&self, key: &K) -> Option<Slot<T>> {
        self.0.lock().get(key).cloned()
    }

    /// Returns the slot of `key`, and adds an empty one if there is none.
    pub fn get_or_insert(&self, key: &K) -> Slot<T> {
        Arc::clone(self.0.lock().entry(key.clone()).or_default())
    }

    /// Returns a snapshot of all entries.
    pub fn all(&self) -> Vec<(K, Slot<T>)> {
        self.prune();
        self.0.lock().clone().into_iter().collect()
    }

    /// Returns the keys whose object exists. Waits for each slot that is locked.
    pub fn occupied(&self) -> Vec<K> {
        let all = self.all().into_iter();
        all.filter_map(|(key, slot)| slot.lock().is_some().then_some(key))
            .collect()
    }

    /// Removes the entries whose key does not satisfy `keep`.
    pub fn retain(&self, keep: impl Fn(&K) -> bool) {
        self.0.lock().retain(|key, _| keep(key));
    }

    /// Removes the entries that are empty, unless a concurrent call is about to fill them. One that
    /// is part of a snapshot stays until a later call.
    fn prune(&self) {
        // The reference count cannot rise from 1 meanwhile: that would need the map's lock.
        self.0
            .lock()
            .retain(|_, slot| Arc::strong_count(slot) > 1 || slot.lock().is_some());
    }
}

/// Calls `work(part)` on a thread that may block on kernel calls and locks.
pub async fn blocking<P: Send + Sync + 'static, T: Send + 'static>(
    part: &Arc<P>,
    work: impl FnOnce(&P) -> Result<T, NetworkError> + Send + 'static,
) -> Result<T, NetworkError> {
    let part = Arc::clone(part);
    tokio::task::spawn_blocking(move || work(&part))
        .await
        .map_err(failed_to("run a blocking network operation"))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_is_released_only_if_it_is_empty_and_unreferenced() {
        let slots = Slots::new();
        let held = slots.get_or_insert(&"a");
        slots.prune();
        *held.lock() = Some(1);
        drop(held);
        slots.prune();
        assert_eq!(slots.occupied(), ["a"]);
        *slots.get_or_insert(&"a").lock() = None;
        slots.prune();
        assert!(slots.is_empty());
    }

    #[test]
    fn a_slot_that_is_emptied_during_a_snapshot_does_not_stay() {
        let slots = Slots::new();
        *slots.get_or_insert(&"a").lock() = Some(1);
        let snapshot = slots.all();
        *slots.get_or_insert(&"a").lock() = None;
        slots.prune();
        drop(snapshot);
        assert!(slots.all().is_empty());
    }
}
