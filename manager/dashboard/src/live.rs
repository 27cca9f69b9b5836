//! Live updates for browsers. One loop watches the cluster for all of them, and stops when the last
//! browser disconnects.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use swarm_docker_http::Services;
use swarm_insight::ClusterAccess;
use swarm_manager::clock::system_clock;
use swarm_proto::v1::{GetReportRequest, Report};
use swarm_store::WatchError;
use tokio::sync::{Notify, broadcast, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::diagnostics::insight;
use crate::model::changes::{Model, difference, whole};
use crate::model::model;

/// Changes within this window are sent together. A longer window adds lag; a shorter one costs more
/// CPU during bursts.
const BATCH_DELAY: Duration = Duration::from_millis(200);
/// Ratio of the pause after a refresh to the time that the refresh took. A large cluster takes
/// longer to process, so it is refreshed less often.
const IDLE_RATIO: u32 = 9;
/// Refresh interval while the store does not change. The view can still change: it depends on the
/// current time, and losing the leader produces no store event.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum pause between two status reports. Each one queries every node.
const REPORT_PAUSE: Duration = Duration::from_secs(1);
/// Further wait for the next status report while the store does not change.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Longest silence on an event stream. A browser that hears nothing marks its view as stale.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of messages queued for a slow browser before it must resubscribe.
const QUEUE_MAX: usize = 64;

/// The live view of the cluster that browsers subscribe to.
pub struct Live {
    access: Arc<dyn ClusterAccess>,
    running: Mutex<Option<Running>>,
    services: Services,
}

struct Running {
    model: Arc<Mutex<Model>>,
    updates: broadcast::Sender<Bytes>,
    _follow: AbortOnDropHandle<()>,
}

impl Running {
    /// Returns a message with the full cluster view, and a receiver for later changes.
    fn subscribe(&self) -> (Bytes, broadcast::Receiver<Bytes>) {
        // Subscribe while the model is locked, so that no change is missed or sent twice.
        let model = self.model.lock();
        (event(&whole(&model)), self.updates.subscribe())
    }
}

/// Streams `updates`, with an empty message during each pause. Ends if the browser falls behind; it
/// then reconnects and gets the full view.
fn with_heartbeats(updates: broadcast::Receiver<Bytes>) -> impl Stream<Item = Bytes> {
    stream::unfold(updates, |mut updates| async move {
        let next = tokio::time::timeout(HEARTBEAT_INTERVAL, updates.recv()).await;
        Some((next.unwrap_or_else(|_| Ok(event("{}"))).ok()?, updates))
    })
}

/// Formats a message as a server-sent event.
fn event(message: &str) -> Bytes {
    format!("data: {message}\n\n").into()
}

impl Live {
    /// Creates a live view of the cluster state, which it reads through `access`. The
    /// status report comes from `services`.
    pub fn new(access: Arc<dyn ClusterAccess>, services: Services) -> Arc<Self> {
        Arc::new(Self {
            access,
            services,
            running: Mutex::default(),
        })
    }

    /// Returns a browser's event stream: the full cluster view, then its changes.
    pub async fn events(self: &Arc<Self>) -> impl Stream<Item = Bytes> + Send + use<> {
        let joined = self.running.lock().as_ref().map(Running::subscribe);
        let (first, updates) = match joined {
            Some(joined) => joined,
            None => self.start().await,
        };
        stream::iter([first]).chain(with_heartbeats(updates))
    }

    /// Starts the watch loop and subscribes to it.
    async fn start(self: &Arc<Self>) -> (Bytes, broadcast::Receiver<Bytes>) {
        // Build the model before taking the lock. It is discarded if a loop has started meanwhile.
        let first = self.build_model(None).await.unwrap_or_default();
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
        running.subscribe()
    }

    /// Builds the view from the local replica, so that it needs no quorum.
    async fn build_model(&self, report: Option<Report>) -> Option<Model> {
        let context = self.access.context().await.ok()?;
        let leadership = context.consensus.leadership().borrow().clone();
        let leader = leadership.leader.map(|leader| leader.node_id);
        let state = context.consensus.store().state();
        let built = tokio::task::spawn_blocking(move || {
            model(&state, system_clock()(), leader.as_ref(), report.as_ref())
        });
        built.await.ok()
    }

    /// Fetches the report that `swarm status` prints, again and again; sooner after `changed` is
    /// notified. It is a separate loop, so that an unreachable node cannot delay other updates.
    async fn poll_report(
        services: Services,
        changed: Arc<Notify>,
        reports: watch::Sender<Option<Report>>,
    ) {
        loop {
            let begun = tokio::time::Instant::now();
            let request = GetReportRequest {
                findings_only: true,
            };
            let report = insight(&services).get_report(request).await;
            let report = report.inspect_err(
                |status| tracing::debug!(%status, "no status report for the dashboard"),
            );
            reports.send_replace(report.ok().map(tonic::Response::into_inner));
            tokio::time::sleep(REPORT_PAUSE.max(begun.elapsed())).await;
            let _ = tokio::time::timeout(REPORT_INTERVAL, changed.notified()).await;
        }
    }

    async fn follow(self: Arc<Self>, known: Arc<Mutex<Model>>, updates: broadcast::Sender<Bytes>) {
        let changed = Arc::new(Notify::new());
        let (sender, mut reports) = watch::channel(None);
        let polling = Self::poll_report(self.services.clone(), Arc::clone(&changed), sender);
        let _polling = AbortOnDropHandle::new(tokio::spawn(polling));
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
                let report = reports.borrow_and_update().clone();
                if let Some(now) = self.build_model(report).await {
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
                tokio::select! {
                    change = watch.next() => match change {
                        Err(WatchError::Lagged { .. } | WatchError::Closed) => break,
                        Ok(first) => {
                            drop(watch.drain(first, usize::MAX));
                            changed.notify_one();
                        }
                    },
                    Ok(()) = reports.changed() => {}
                    () = tokio::time::sleep(REFRESH_INTERVAL) => {}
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
