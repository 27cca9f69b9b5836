//! Holds the latest state and notifies watchers of changes.
//!
//! The Raft state machine is the only writer. Readers take an `Arc<State>` and never block the
//! writer. Watchers have no queues of their own: they all read one ring buffer of recent changes.
//! A watcher whose next change has been evicted gets [`WatchError::Lagged`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use prost_types::Timestamp;
use swarm_proto::bug_injection::Bug;
use swarm_proto::v1::{Author, Rejection, TaskAccess, Transaction};
use tokio::sync::watch;

use crate::history::{History, RetainedChange, footprint};
use crate::objects::Event;
use crate::state::State;

/// The holder of the latest [`State`], which notifies watchers of every change.
///
/// Readers take an `Arc<State>` and never block the only writer, the Raft state machine.
#[derive(Debug)]
pub struct Store {
    newest: watch::Sender<Arc<State>>,
    history: Arc<Mutex<History>>,
    changes: AtomicU64,
}

/// A stream of all changes after a given state, in order and exactly once.
#[derive(Debug)]
pub struct Watch {
    newest: watch::Receiver<Arc<State>>,
    history: Arc<Mutex<History>>,
    after: u64,
}

/// Makes the store retain changes as for a watcher that lags, until it is dropped.
#[derive(Debug)]
pub struct ChangeHold(Arc<Mutex<History>>);

impl Drop for ChangeHold {
    fn drop(&mut self) {
        let mut history = self.0.lock();
        history.holds -= 1;
        let evicted = history.evict();
        drop((history, evicted));
    }
}

/// The error that ends a watch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The requested changes are no longer retained. The watcher must restart from a snapshot.
    #[error("changes after {after} are no longer available; start again from a snapshot")]
    Lagged {
        /// The last index that was delivered.
        after: u64,
    },
    /// The store was dropped.
    #[error("the store is shut down")]
    Closed,
}

/// The changes made by one log entry.
#[derive(Clone, Debug)]
pub struct Change {
    /// The entry's index.
    pub index: u64,
    /// The events, in the order in which they were applied.
    pub events: Arc<[Event]>,
    /// The state after the entry. A watcher that resumes or is far behind may get a later state;
    /// compare [`State::index`] to detect this.
    pub state: Arc<State>,
    /// The proposer's timestamp; `None` if several entries were merged.
    pub at: Option<Timestamp>,
    /// The user who requested the change; `None` for internal changes and for merged entries.
    pub author: Option<Arc<Author>>,
    /// The access to a task that the entry records. Such an entry has no events.
    pub access: Option<Arc<TaskAccess>>,
}

impl Change {
    /// Merges everything between two states into one change, with an event for each object that
    /// differs. Objects that were both created and removed in between do not appear.
    #[must_use]
    pub fn between(before: &State, state: Arc<State>) -> Self {
        Self {
            index: state.index(),
            events: state.changes_since(before).into(),
            state,
            at: None,
            author: None,
            access: None,
        }
    }
}

impl Store {
    /// Creates a store that starts from `state`.
    #[must_use]
    pub fn new(state: State) -> Arc<Self> {
        let mut history = History::default();
        history.restart(state.index());
        Arc::new(Self {
            newest: watch::Sender::new(Arc::new(state)),
            history: Arc::new(Mutex::new(history)),
            changes: AtomicU64::new(0),
        })
    }

    /// Returns the number of object changes committed since the store was created.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }

    /// Returns the latest state.
    #[must_use]
    pub fn state(&self) -> Arc<State> {
        self.newest.borrow().clone()
    }

    /// Returns the latest state and a watch of all later changes.
    #[must_use]
    pub fn watch(&self) -> (Arc<State>, Watch) {
        let mut history = self.history.lock();
        let state = self.state();
        let watch = self.add_watch(&mut history, state.index());
        (state, watch)
    }

    /// Returns a watch of all changes after `index`, which may be in the future.
    ///
    /// # Errors
    /// Fails if the changes after `index` are no longer retained.
    pub fn watch_from(&self, index: u64) -> Result<Watch, WatchError> {
        let mut history = self.history.lock();
        if index < history.forgotten() {
            return Err(WatchError::Lagged { after: index });
        }
        let index = if Bug::WatchRepeats.enabled() {
            index.saturating_sub(1).max(history.forgotten())
        } else {
            index
        };
        Ok(self.add_watch(&mut history, index))
    }

    /// Keeps the changes for a caller that does not know yet from which index it will watch.
    #[must_use]
    pub fn hold_changes(&self) -> ChangeHold {
        self.history.lock().holds += 1;
        ChangeHold(Arc::clone(&self.history))
    }

    /// Returns a watch of all retained changes.
    #[must_use]
    pub fn watch_retained(&self) -> Watch {
        let mut history = self.history.lock();
        let oldest = history.forgotten();
        self.add_watch(&mut history, oldest)
    }

    fn add_watch(&self, history: &mut History, after: u64) -> Watch {
        history.add_reader(after);
        Watch {
            newest: self.newest.subscribe(),
            history: self.history.clone(),
            after,
        }
    }

    /// Waits until the state has reached `index`, and returns it.
    pub async fn wait_for(&self, index: u64) -> Arc<State> {
        let mut newest = self.newest.subscribe();
        match newest.wait_for(|state| state.index() >= index).await {
            Ok(state) => state.clone(),
            // The sender lives as long as `self`.
            Err(_closed) => self.state(),
        }
    }

    /// Applies a committed transaction. Only the state machine calls this, in log order. A rejected
    /// transaction still advances the index.
    ///
    /// # Errors
    /// Fails if the transaction is rejected; no object is changed.
    pub fn commit(&self, index: u64, transaction: &Transaction) -> Result<(), Rejection> {
        let before = self.state();
        match before.apply(index, transaction) {
            Ok(applied) => {
                let state = Arc::new(applied.state);
                let changes = applied.events.len() as u64;
                self.changes.fetch_add(changes, Ordering::Relaxed);
                if applied.events.is_empty() && transaction.access.is_none() {
                    self.newest.send_replace(state);
                    return Ok(());
                }
                let change = RetainedChange {
                    index,
                    bytes: footprint(&applied.events),
                    events: applied.events.into(),
                    state: Some(state.clone()),
                    at: transaction.proposed_at,
                    author: transaction.author.clone().map(Arc::new),
                    access: transaction.access.clone().map(Arc::new),
                };
                let mut history = self.history.lock();
                history.push(change);
                let evicted = history.evict();
                // Publish the state before watchers can see the change. Otherwise a watcher could
                // react to the change by reading the old state, and would not be notified again.
                let before = self.newest.send_replace(state);
                drop(history);
                drop((evicted, before));
                Ok(())
            }
            Err(rejection) => {
                let after = before.after_rejection(index, transaction);
                self.newest.send_replace(Arc::new(after));
                Err(rejection)
            }
        }
    }

    /// Advances the index past a log entry without a transaction: a membership change or a new
    /// leader's no-op entry. Only the state machine calls this, in log order.
    pub fn advance(&self, index: u64) {
        let after = self.state().at_index(index);
        self.newest.send_replace(Arc::new(after));
    }

    /// Replaces the whole state after a snapshot is installed. Watchers get [`WatchError::Lagged`].
    pub fn replace(&self, state: State) {
        let mut history = self.history.lock();
        history.restart(state.index());
        self.newest.send_replace(Arc::new(state));
    }
}

impl Watch {
    /// Waits for the next change. Skips log entries without events or an access. Cancel safe.
    ///
    /// # Errors
    /// Fails if the watcher has lagged or the store was dropped.
    pub async fn next(&mut self) -> Result<Change, WatchError> {
        loop {
            // Clear the change notification before reading the buffer, so that no wake-up is lost.
            self.newest.borrow_and_update();
            if let Some(change) = self.try_next()? {
                return Ok(change);
            }
            if self.newest.changed().await.is_err() {
                return Err(WatchError::Closed);
            }
        }
    }

    /// Returns the next change if one is available.
    ///
    /// # Errors
    /// Fails with [`WatchError::Lagged`] if the watcher's next change is no longer retained.
    pub fn try_next(&mut self) -> Result<Option<Change>, WatchError> {
        let mut history = self.history.lock();
        if self.after < history.forgotten() {
            return Err(WatchError::Lagged { after: self.after });
        }
        let Some(found) = history.after(self.after) else {
            return Ok(None);
        };
        let state = found.state.clone();
        let change = Change {
            index: found.index,
            events: found.events.clone(),
            state: state.unwrap_or_else(|| self.newest.borrow().clone()),
            at: found.at,
            author: found.author.clone(),
            access: found.access.clone(),
        };
        history.remove_reader(std::mem::replace(&mut self.after, change.index));
        history.add_reader(self.after);
        let evicted = history.evict();
        drop((history, evicted));
        Ok(Some(change))
    }

    /// Returns the index of the last delivered change, or of the initial state.
    #[must_use]
    pub fn after(&self) -> u64 {
        self.after
    }

    /// Returns `first` and the changes available after it, stopping at about `enough` events.
    ///
    /// Only recent changes keep their own state; older ones carry the latest state instead. The
    /// batch therefore grows beyond `enough` until it ends at a change with its own state, so that
    /// the last returned state never includes an undelivered change.
    ///
    /// # Errors
    /// Fails with [`WatchError::Lagged`] if the watcher's next change is no longer retained.
    pub fn drain(&mut self, first: Change, enough: usize) -> Result<Vec<Change>, WatchError> {
        let mut events = first.events.len();
        let mut is_whole = first.state.index() == first.index;
        let mut changes = vec![first];
        while (events < enough || !is_whole)
            && let Some(change) = self.try_next()?
        {
            events += change.events.len();
            is_whole = change.state.index() == change.index;
            changes.push(change);
        }
        Ok(changes)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut history = self.history.lock();
        history.remove_reader(self.after);
        let evicted = history.evict();
        drop((history, evicted));
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::Node;

    use super::*;
    use crate::history::{READ_BYTES, RETAINED_BYTES, RETAINED_CHANGES, RETAINED_STATES};
    use crate::testing::{create, node, transaction, update};

    fn store() -> Arc<Store> {
        Store::new(State::default())
    }

    fn add(store: &Store, index: u64) {
        let id = format!("node{index}");
        store
            .commit(index, &transaction([create(node(&id, ""))]))
            .expect("a new ID");
    }

    #[tokio::test]
    async fn a_watch_sees_every_change_after_its_snapshot_once_and_in_order() {
        let store = store();
        add(&store, 1);
        let (state, mut watch) = store.watch();
        assert_eq!(state.index(), 1);
        add(&store, 2);
        store.advance(3);
        add(&store, 4);
        for index in [2, 4] {
            let change = watch.next().await.expect("remembered");
            assert_eq!(change.index, index);
            assert_eq!(change.state.index(), index);
            assert_eq!(change.events.len(), 1);
        }
        assert!(watch.try_next().expect("not lagged").is_none());
        drop(store);
        assert_eq!(watch.next().await.unwrap_err(), WatchError::Closed);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test")]
    fn a_delivered_change_is_visible_in_the_latest_state() {
        const COMMITS: u64 = 3000;
        let store = store();
        let (_, mut watch) = store.watch();
        let writer = store.clone();
        let writer =
            std::thread::spawn(move || (1..=COMMITS).for_each(|index| add(&writer, index)));
        while watch.after() < COMMITS {
            while let Some(change) = watch.try_next().expect("all are remembered") {
                let state = store.state();
                assert!(state.node(change.events[0].id()).is_some());
            }
        }
        writer.join().expect("no panic");
    }

    #[tokio::test]
    async fn a_waiting_watch_is_woken() {
        let store = store();
        let (_, mut watch) = store.watch();
        let woken = tokio::spawn(async move { watch.next().await.map(|change| change.index) });
        tokio::task::yield_now().await;
        add(&store, 1);
        assert_eq!(woken.await.expect("no panic"), Ok(1));
    }

    #[tokio::test]
    async fn a_watch_lags_when_too_slow_or_after_a_snapshot_is_installed() {
        let store = store();
        let (_, mut slow) = store.watch();
        for index in 1..=RETAINED_CHANGES as u64 + 1 {
            add(&store, index);
        }
        assert_eq!(
            slow.next().await.unwrap_err(),
            WatchError::Lagged { after: 0 }
        );
        assert!(store.watch_from(0).is_err());
        let mut resumed = store.watch_from(1).expect("still remembered");
        let next = resumed.next().await.expect("next");
        assert_eq!((next.index, next.events[0].id()), (2, "node2"));
        assert_eq!(next.state.index(), store.state().index());
        store.replace(State::default().at_index(1 << 20));
        assert_eq!(
            resumed.next().await.unwrap_err(),
            WatchError::Lagged { after: 2 }
        );
    }

    #[tokio::test]
    async fn drain_continues_to_a_change_with_a_retained_state() {
        let store = store();
        let (_, mut watch) = store.watch();
        let count = RETAINED_STATES as u64 + 100;
        (1..=count).for_each(|index| add(&store, index));
        let first = watch.next().await.expect("remembered");
        let some = watch.drain(first, 10).expect("not lagged");
        assert_eq!(some.len(), 101);
        let last = some.last().expect("not empty");
        assert_eq!(last.state.index(), last.index);
        let first = watch.next().await.expect("remembered");
        let rest = watch.drain(first, usize::MAX).expect("to the newest");
        assert_eq!(rest.len() as u64, count - 101);
        add(&store, count + 1);
        add(&store, count + 2);
        let first = watch.next().await.expect("remembered");
        assert_eq!(watch.drain(first, 1).expect("its state is there").len(), 1);
    }

    #[tokio::test]
    async fn waiting_for_an_index_ends_with_that_or_a_later_state() {
        let store = store();
        store.advance(5);
        assert_eq!(store.wait_for(3).await.index(), 5);
        let other = store.clone();
        let waiter = tokio::spawn(async move { other.wait_for(7).await.index() });
        tokio::task::yield_now().await;
        store.advance(7);
        assert_eq!(waiter.await.expect("no panic"), 7);
    }

    #[tokio::test]
    async fn a_refused_transaction_advances_the_index_only() {
        let store = store();
        add(&store, 1);
        let again = transaction([create(node("node1", ""))]);
        assert!(store.commit(2, &again).is_err());
        assert_eq!(store.state().index(), 2);
        assert_eq!(store.state().nodes().count(), 1);
    }

    #[test]
    fn replaced_objects_are_kept_within_bytes_and_longer_for_a_lagging_watch() {
        const MIB: usize = 1 << 20;
        let store = store();
        add(&store, 1);
        let mut versions = Vec::new();
        let mut kept_after = |updates: usize| {
            for _ in 0..updates {
                let state = store.state();
                let old = state.node("node1").expect("added");
                versions.push(Arc::downgrade(old));
                let mut new = Node::clone(old);
                new.description.get_or_insert_default().hostname = "x".repeat(MIB);
                let committed = store.commit(state.index() + 1, &transaction([update(new)]));
                committed.expect("the current version");
            }
            versions.iter().filter(|it| it.strong_count() > 0).count() * MIB
        };
        assert_eq!(kept_after(20), 20 * MIB, "before the first watch");
        let retained = store.hold_changes();
        let (_, mut watch) = store.watch();
        assert_eq!(kept_after(1), 21 * MIB);
        drop(retained);
        assert!((MIB..=READ_BYTES).contains(&kept_after(0)));
        assert_eq!(kept_after(19), 20 * MIB);
        let mut read = |count| (0..count).all(|_| watch.try_next().unwrap().is_some());
        assert!(read(10));
        assert_eq!(kept_after(0), 10 * MIB);
        assert!(read(10));
        assert!(kept_after(0) <= READ_BYTES);
        assert!(kept_after(RETAINED_BYTES / MIB + 1) <= READ_BYTES);
        assert!(watch.try_next().is_err());
    }

    #[test]
    fn a_hold_outlasts_the_loss_of_the_oldest_changes() {
        let store = store();
        let (hold, (_, mut other)) = (store.hold_changes(), store.watch());
        add(&store, 1);
        for index in 2..RETAINED_CHANGES as u64 + 10 {
            let mut new = Node::clone(store.state().node("node1").expect("added"));
            new.description.get_or_insert_default().hostname = "x".repeat(4096);
            store.commit(index, &transaction([update(new)])).unwrap();
            while other.try_next().unwrap().is_some() {}
        }
        assert!(store.watch_from(10).is_ok());
        drop(hold);
        assert!(store.watch_from(10).is_err());
    }
}
