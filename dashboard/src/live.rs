//! Live updates for browsers. One loop watches the cluster for all of them, and stops when the last
//! browser disconnects.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use swarm_insight::report::{Facts, Hosts};
use swarm_insight::{ClusterAccess, query_hosts};
use swarm_manager::clock::system_clock;
use swarm_store::WatchError;
use tokio::sync::broadcast;
use tokio_util::task::AbortOnDropHandle;

use crate::model::{Model, difference, model, whole};

/// Changes within this window are sent together. A longer window adds lag; a shorter one costs more
/// CPU during bursts.
const BATCH_DELAY: Duration = Duration::from_millis(200);
/// Ratio of the pause after a refresh to the time that the refresh took. A large cluster takes
/// longer to process, so it is refreshed less often.
const IDLE_RATIO: u32 = 9;
/// Refresh interval while the store does not change. The view can still change: it depends on the
/// current time, and losing the leader produces no store event.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of messages queued for a slow browser before it must resubscribe.
const QUEUE_MAX: usize = 64;

/// The live view of the cluster that browsers subscribe to.
pub struct Live {
    access: Arc<dyn ClusterAccess>,
    running: Mutex<Option<Running>>,
    /// The latest host information (clock skew, disk usage and so on) reported by each node.
    hosts: Mutex<Hosts>,
}

struct Running {
    model: Arc<Mutex<Model>>,
    updates: broadcast::Sender<Bytes>,
    _follow: AbortOnDropHandle<()>,
}

/// Formats a message as a server-sent event.
fn event(message: &str) -> Bytes {
    format!("data: {message}\n\n").into()
}

impl Live {
    /// Creates a live view of the cluster state, which it reads through `access`.
    pub fn new(access: Arc<dyn ClusterAccess>) -> Arc<Self> {
        Arc::new(Self {
            access,
            hosts: Mutex::default(),
            running: Mutex::default(),
        })
    }

    /// Returns a message with the full cluster view, and a receiver for later changes.
    pub async fn subscribe(self: &Arc<Self>) -> (Bytes, broadcast::Receiver<Bytes>) {
        // Build the model before taking the lock. It is discarded if a watch loop already runs.
        let first = self.build_model().await.unwrap_or_default();
        let mut running = self.running.lock();
        let running = running.get_or_insert_with(|| {
            let model = Arc::new(Mutex::new(first));
            let updates = broadcast::channel(QUEUE_MAX).0;
            let follow = Arc::clone(self).follow(Arc::clone(&model), updates.clone());
            Running {
                model,
                updates,
                _follow: AbortOnDropHandle::new(tokio::spawn(follow)),
            }
        });
        // Subscribe while the model is locked, so that no change is missed or sent twice.
        let model = running.model.lock();
        (event(&whole(&model)), running.updates.subscribe())
    }

    async fn build_model(&self) -> Option<Model> {
        let context = self.access.context().await.ok()?;
        let leadership = context.consensus.leadership().borrow().clone();
        let outdated = match leadership.leader {
            Some(_) => String::new(),
            None => {
                "the managers have no leader: changes are not possible, and this view may be stale"
                    .to_owned()
            }
        };
        let facts = Facts {
            members: context.consensus.members(),
            leader: leadership.leader.map(|leader| leader.node_id),
            outdated,
            hosts: self.hosts.lock().clone(),
        };
        let state = context.consensus.store().state();
        let built = tokio::task::spawn_blocking(move || model(&state, system_clock()(), &facts));
        built.await.ok()
    }

    /// Polls the nodes in a separate loop, so that an unreachable node cannot delay updates.
    async fn poll_hosts(self: Arc<Self>) {
        self.hosts.lock().clear();
        while let Ok(context) = self.access.context().await {
            let mut hosts = query_hosts(
                &*self.access,
                &context.consensus.store().state(),
                &system_clock(),
            )
            .await;
            drop(context);
            hosts.retain(|_, response| response.is_ok());
            *self.hosts.lock() = hosts;
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }

    async fn follow(self: Arc<Self>, known: Arc<Mutex<Model>>, updates: broadcast::Sender<Bytes>) {
        let _polling = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&self).poll_hosts()));
        loop {
            if self.stop_if_unused(&updates) {
                return;
            }
            let Ok(context) = self.access.context().await else {
                // This node is no longer a manager. End the browsers' event streams; each browser
                // gets an error with the reason when it reconnects.
                if let Some(Running { _follow, .. }) = self.running.lock().take() {
                    drop(_follow.detach());
                }
                return;
            };
            let (_, mut watch) = context.consensus.store().watch();
            loop {
                let begun = tokio::time::Instant::now();
                if let Some(now) = self.build_model().await {
                    let mut known = known.lock();
                    if let Some(changes) = difference(&known, &now) {
                        *known = now;
                        // Fails only if there are no subscribers.
                        let _ = updates.send(event(&changes));
                    }
                }
                if self.stop_if_unused(&updates) {
                    return;
                }
                tokio::time::sleep(BATCH_DELAY.max(begun.elapsed() * IDLE_RATIO)).await;
                match tokio::time::timeout(REFRESH_INTERVAL, watch.next()).await {
                    Ok(Err(WatchError::Lagged { .. } | WatchError::Closed)) => break,
                    Ok(Ok(first)) => drop(watch.drain(first, usize::MAX)),
                    Err(_) => {}
                }
            }
        }
    }

    /// If no subscribers remain, marks the watch loop as stopped and returns true. The next
    /// subscriber starts a new loop.
    fn stop_if_unused(&self, updates: &broadcast::Sender<Bytes>) -> bool {
        let mut running = self.running.lock();
        if updates.receiver_count() > 0 {
            return false;
        }
        // Detach, because dropping the handle would abort the current task.
        if let Some(Running { _follow, .. }) = running.take() {
            drop(_follow.detach());
        }
        true
    }
}
