//! The streams of `WatchVolumes`. One loop watches the store and wakes only the streams of the
//! nodes that a change concerns, so the cost of a change does not grow with the number of nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::BoxStream;
use parking_lot::Mutex;
use swarm_proto::NodeId;
use swarm_proto::id::is_id;
use swarm_proto::v1::VolumeAssignments;
use swarm_store::{Change, Store, WatchError};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::volumes::assignments;

/// Maximum number of streams of one node. It needs one, but those of broken connections linger.
const STREAMS_MAX: usize = 16;
/// Maximum number of staged volumes in a request.
const STAGED_MAX: usize = 1000;

/// The watches of all nodes on one manager.
pub(super) struct Watchers {
    store: Arc<Store>,
    stopping: CancellationToken,
    /// Wakes the streams of each node that has had one.
    wakers: Mutex<BTreeMap<NodeId, watch::Sender<()>>>,
    /// Signals a change of any record, for the few streams that ask about staged volumes.
    any_volume: watch::Sender<()>,
}

impl Watchers {
    pub(super) fn new(store: Arc<Store>, stopping: CancellationToken) -> Self {
        Self {
            store,
            stopping,
            wakers: Mutex::default(),
            any_volume: watch::Sender::default(),
        }
    }

    /// Wakes streams after each change of the store, until the manager stops.
    pub(super) async fn run(self: Arc<Self>) {
        let watch_store = async {
            loop {
                let (_, mut changes) = self.store.watch();
                // Any node may have been affected while the store was not being watched.
                self.wakers.lock().retain(|_, waker| waker.send(()).is_ok());
                loop {
                    match changes.next().await {
                        Ok(change) => self.wake(&change),
                        Err(WatchError::Lagged { .. }) => break,
                        Err(WatchError::Closed) => return,
                    }
                }
            }
        };
        self.stopping.run_until_cancelled(watch_store).await;
    }

    fn wake(&self, change: &Change) {
        let nodes = assignments::affected_nodes(&change.state, &change.events);
        if !nodes.is_empty() {
            self.any_volume.send_replace(());
        }
        let mut wakers = self.wakers.lock();
        for node_id in nodes {
            if wakers
                .get(node_id)
                .is_some_and(|waker| waker.send(()).is_err())
            {
                wakers.remove(node_id);
            }
        }
    }

    /// Streams the node's assignments, now and after each change.
    pub(super) fn watch(
        &self,
        node_id: NodeId,
        staged_ids: Vec<String>,
    ) -> Result<BoxStream<'static, Result<VolumeAssignments, Status>>, Status> {
        if staged_ids.len() > STAGED_MAX || !staged_ids.iter().all(|id| is_id(id)) {
            return Err(Status::invalid_argument(format!(
                "staged_ids must be a list of at most {STAGED_MAX} volume IDs"
            )));
        }
        let mut wakers = self.wakers.lock();
        let waker = wakers.entry(node_id.clone()).or_default();
        if waker.receiver_count() >= STREAMS_MAX {
            return Err(Status::resource_exhausted(format!(
                "this node already has {STREAMS_MAX} volume watches on this manager"
            )));
        }
        let stream = NodeStream {
            node_id,
            store: Arc::clone(&self.store),
            stopping: self.stopping.clone(),
            woken: waker.subscribe(),
            any_volume: self.any_volume.subscribe(),
            staged_ids,
            sent: None,
        };
        let messages = futures::stream::try_unfold(stream, |mut stream| async move {
            Ok(Some((stream.next().await?, stream)))
        });
        Ok(Box::pin(messages))
    }
}

/// The state of one node's stream.
struct NodeStream {
    node_id: NodeId,
    store: Arc<Store>,
    stopping: CancellationToken,
    woken: watch::Receiver<()>,
    any_volume: watch::Receiver<()>,
    staged_ids: Vec<String>,
    sent: Option<VolumeAssignments>,
}

impl NodeStream {
    /// Waits until the assignments differ from the last message, apart from their revision.
    async fn next(&mut self) -> Result<VolumeAssignments, Status> {
        loop {
            if self.sent.is_some() {
                let is_running = tokio::select! {
                    biased;
                    () = self.stopping.cancelled() => false,
                    woken = self.woken.changed() => woken.is_ok(),
                    woken = self.any_volume.changed(), if !self.staged_ids.is_empty() => woken.is_ok(),
                };
                if !is_running {
                    return Err(Status::unavailable("the manager is stopping"));
                }
            }
            let state = self.store.state();
            if state.node(&self.node_id).is_none() {
                return Err(Status::permission_denied(
                    "this node is not a member of the cluster",
                ));
            }
            let current = assignments::of(&state, &self.node_id, &self.staged_ids);
            if let Some(sent) = &mut self.sent {
                sent.revision = current.revision;
                if *sent == current {
                    continue;
                }
            }
            self.sent = Some(current.clone());
            return Ok(current);
        }
    }
}
