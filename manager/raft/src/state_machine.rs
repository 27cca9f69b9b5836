//! The Raft state machine: applies committed entries to the [`Store`] in order, and builds and
//! installs snapshots.
//!
//! Applying an entry touches only memory. Slow work (large transactions, encoding, file I/O) runs
//! on other threads, at normal priority. A snapshot is built from an O(1) clone of the state.

use std::io;
use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use openraft::entry::RaftEntry as _;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use swarm_disk::Blocking;
use swarm_store::{State, Store};
use tokio::sync::watch;

use swarm_proto::errors::chain;
use swarm_proto::level::LEVEL;
use swarm_proto::v1::Transaction;
use swarm_proto::v1::store_action::Action;

use crate::error::{DiskError, FatalReporter};
use crate::log_database::entry_size;
use crate::proposals::Proposals;
use crate::snapshot::{self, Restored, SnapshotReader, Snapshots};
use crate::snapshot_policy::LogMeter;
use crate::types::{
    Command, LogId, Outcome, Records, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
};

/// Maximum encoded size of a transaction that is applied directly on Raft's thread. Applying a few
/// actions is faster than waking another thread, but applying a thousand task changes there would
/// delay heartbeats.
const APPLY_HERE_MAX: usize = 8 << 10;

/// Whether a small transaction is also quick to apply. `ApplyStaged` refers to actions of any number.
fn is_quick(transaction: &Transaction) -> bool {
    let mut actions = transaction.actions.iter();
    !actions.any(|action| matches!(action.action, Some(Action::ApplyStaged(_))))
}

/// The applied state and its position in the log.
pub struct StateMachine {
    store: Arc<Store>,
    applied: watch::Sender<Option<LogId>>,
    membership: StoredMembership,
    snapshots: Snapshots,
    meter: Arc<Mutex<LogMeter>>,
    proposals: Arc<Proposals>,
    blocking: Blocking,
    fatal: FatalReporter,
}

impl StateMachine {
    /// Creates the state machine from the given snapshot, or with an empty state if there is none.
    pub(crate) fn restore(
        snapshots: Snapshots,
        found: Option<Restored>,
        mut meter: LogMeter,
        blocking: Blocking,
        fatal: FatalReporter,
    ) -> Self {
        let (state, meta) = match found {
            None => (State::default(), SnapshotMeta::default()),
            Some(found) => {
                meter.snapshot(found.bytes);
                (found.state, found.meta)
            }
        };
        let machine = Self {
            store: Store::new(state),
            applied: watch::Sender::default(),
            membership: meta.last_membership,
            snapshots,
            meter: Arc::new(Mutex::new(meter)),
            proposals: Arc::default(),
            blocking,
            fatal,
        };
        machine.set_applied(meta.last_log_id);
        machine
    }

    /// Returns the store that entries are applied to.
    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Returns the snapshot directory.
    pub(crate) fn snapshots(&self) -> Snapshots {
        self.snapshots.clone()
    }

    /// Returns the counter of applied log bytes and object changes.
    pub(crate) fn meter(&self) -> Arc<Mutex<LogMeter>> {
        self.meter.clone()
    }

    /// Returns the pending proposals, which are notified when they are applied.
    pub(crate) fn proposals(&self) -> Arc<Proposals> {
        self.proposals.clone()
    }

    /// Returns a receiver for the ID of the last applied entry.
    pub(crate) fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied.subscribe()
    }

    fn set_applied(&self, id: Option<LogId>) {
        self.proposals.advance(id.map_or(0, |id| id.leader_id.term));
        self.applied.send_replace(id);
    }

    fn reader(&self) -> SnapshotReader {
        SnapshotReader {
            snapshots: self.snapshots.clone(),
            blocking: self.blocking.clone(),
            fatal: self.fatal.clone(),
        }
    }

    async fn commit(&self, index: u64, command: &Command) -> io::Result<Outcome> {
        let (store, entry) = (Arc::clone(&self.store), command.clone());
        let small = (command.size() <= APPLY_HERE_MAX).then(|| command.transaction());
        let applies_here = matches!(&small, Some(Ok(transaction)) if is_quick(transaction));
        let work = move || {
            let transaction = small.unwrap_or_else(|| entry.transaction());
            let transaction = transaction.map_err(|error| error.to_string())?;
            if transaction.level > LEVEL {
                return Err(format!(
                    "the log entry needs feature level {}, and this build has {LEVEL}: upgrade this manager",
                    transaction.level
                ));
            }
            let outcome = Outcome(store.commit(index, &transaction));
            Ok((transaction.proposal, outcome))
        };
        let committed = if applies_here {
            work()
        } else {
            let done = self.blocking.run(async move { work() });
            done.await.map_err(io::Error::other)?
        };
        let (proposal, outcome) = committed.map_err(|error: String| {
            let reason = format!("entry {index}: {error}");
            self.fatal
                .report("decoding the raft log", self.snapshots.dir(), &reason);
            io::Error::new(io::ErrorKind::InvalidData, reason)
        })?;
        self.proposals.applied(proposal, index, &outcome);
        Ok(outcome)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Records;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((*self.applied.borrow(), self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let id = entry.log_id();
            let before = self.store.changes();
            let outcome = match &entry.payload {
                EntryPayload::Normal(command) => self.commit(id.index, command).await?,
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(id), membership.clone());
                    self.store.advance(id.index);
                    Outcome(Ok(()))
                }
                EntryPayload::Blank => {
                    self.store.advance(id.index);
                    Outcome(Ok(()))
                }
            };
            let changes = self.store.changes() - before;
            self.meter
                .lock()
                .applied(id.index, entry_size(&entry) as u64, changes);
            self.set_applied(Some(id));
            if let Some(responder) = responder {
                responder.send(outcome);
            }
            // Let heartbeats and votes through while a long backlog is applied.
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            state: self.store.state(),
            meta: SnapshotMeta {
                last_log_id: *self.applied.borrow(),
                last_membership: self.membership.clone(),
            },
            reader: self.reader(),
            meter: self.meter.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, records: Records) -> io::Result<()> {
        let (snapshots, store) = (self.snapshots.clone(), Arc::clone(&self.store));
        let snapshot = Snapshot {
            meta: meta.clone(),
            snapshot: records,
        };
        let installed = self.blocking.run(async move {
            let (meta, bytes) = snapshot::read(snapshot).await?;
            let state = State::decode(&bytes).map_err(io::Error::other)?;
            let pieces = swarm_store::split(&bytes).map_err(io::Error::other)?;
            snapshots.save(&meta, pieces.into_iter()).await?;
            // Freeing the old state is slow too.
            store.replace(state);
            Ok::<_, io::Error>((meta, bytes.len() as u64))
        });
        let (meta, size) = match installed.await.map_err(io::Error::other)? {
            Ok(installed) => installed,
            Err(error) => {
                let reason = chain(&error);
                self.fatal
                    .report("installing a snapshot", self.snapshots.dir(), reason);
                return Err(error);
            }
        };
        self.meter.lock().snapshot(size);
        self.membership = meta.last_membership;
        self.proposals.skipped();
        self.set_applied(meta.last_log_id);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let newest = self.snapshots.newest().map(|meta| Snapshot {
            meta,
            snapshot: Records::OnDisk(Arc::new(self.reader())),
        });
        Ok(newest)
    }
}

/// Builds one snapshot from the state at the time of the builder's creation.
pub struct Builder {
    state: Arc<State>,
    meta: SnapshotMeta,
    reader: SnapshotReader,
    meter: Arc<Mutex<LogMeter>>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Records;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let (state, meta) = (self.state.clone(), self.meta.clone());
        let (reader, meter) = (self.reader.clone(), self.meter.clone());
        let built = self.reader.blocking.run(async move {
            let mut size = 0;
            let pieces = state.pieces().inspect(|piece| size += piece.len() as u64);
            reader.snapshots.save(&meta, pieces).await?;
            if size > 0 {
                meter.lock().snapshot(size);
            }
            let snapshot = Records::OnDisk(Arc::new(reader));
            Ok::<_, DiskError>(Snapshot { meta, snapshot })
        });
        built.await.map_err(io::Error::other)?.map_err(|error| {
            let SnapshotReader {
                snapshots, fatal, ..
            } = &self.reader;
            fatal.report("writing a snapshot", snapshots.dir(), chain(&error));
            error.into()
        })
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::StoreAction;

    use super::*;

    #[test]
    fn staged_parts_are_applied_on_another_thread() {
        let only = |action| Transaction {
            actions: vec![StoreAction {
                action: Some(action),
            }],
            ..Transaction::default()
        };
        assert!(is_quick(&only(Action::Update(Default::default()))));
        assert!(!is_quick(&only(Action::ApplyStaged(Default::default()))));
    }
}
