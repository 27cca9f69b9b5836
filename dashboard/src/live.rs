//! What all open pages are told: one loop looks at the cluster, however many they are, and ends when the last is closed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use swarm_insight::report::{Facts, Hosts};
use swarm_insight::{Place, ask_hosts};
use swarm_manager::clock::system_clock;
use swarm_store::WatchError;
use tokio::sync::broadcast;
use tokio_util::task::AbortOnDropHandle;

use crate::model::{Model, difference, model, whole};

/// Changes that come within this time are shown together. Longer: the page lags. Shorter: a flood of changes costs more.
const TOGETHER: Duration = Duration::from_millis(200);
/// Part of the time in which the loop may compute: a large cluster is looked at less often.
const REST: u32 = 9;
/// Without changes: times pass, and nobody tells when a leader is lost.
const ANYWAY: Duration = Duration::from_secs(5);
/// Messages that a slow page may have waiting; then it starts anew.
const WAITING: usize = 64;

/// The cluster as pages see it.
pub struct Live {
    place: Arc<dyn Place>,
    running: Mutex<Option<Running>>,
    /// What the nodes have said last.
    hosts: Mutex<Hosts>,
}

struct Running {
    model: Arc<Mutex<Model>>,
    news: broadcast::Sender<Bytes>,
    _follow: AbortOnDropHandle<()>,
}

/// As a browser's EventSource reads it.
fn event(message: &str) -> Bytes {
    format!("data: {message}\n\n").into()
}

impl Live {
    /// Of the manager at this place.
    pub fn new(place: Arc<dyn Place>) -> Arc<Self> {
        Arc::new(Self {
            place,
            hosts: Mutex::default(),
            running: Mutex::default(),
        })
    }

    /// Everything, and what changes from then on.
    pub async fn subscribe(self: &Arc<Self>) -> (Bytes, broadcast::Receiver<Bytes>) {
        // Before the lock: only who comes first needs it.
        let first = self.look().await.unwrap_or_default();
        let mut running = self.running.lock();
        let running = running.get_or_insert_with(|| {
            let model = Arc::new(Mutex::new(first));
            let news = broadcast::channel(WAITING).0;
            let follow = Arc::clone(self).follow(Arc::clone(&model), news.clone());
            Running {
                model,
                news,
                _follow: AbortOnDropHandle::new(tokio::spawn(follow)),
            }
        });
        // Under the lock: nothing is missed, and nothing comes twice.
        let model = running.model.lock();
        (event(&whole(&model)), running.news.subscribe())
    }

    async fn look(&self) -> Option<Model> {
        let ground = self.place.ground().await.ok()?;
        let leadership = ground.consensus.leadership().borrow().clone();
        let outdated = match leadership.leader {
            Some(_) => String::new(),
            None => {
                "the managers have no leader: nothing can be changed, and what is shown may be old"
                    .to_owned()
            }
        };
        let facts = Facts {
            members: ground.consensus.members(),
            leader: leadership.leader.map(|leader| leader.node_id),
            outdated,
            hosts: self.hosts.lock().clone(),
        };
        let state = ground.consensus.store().state();
        let looked = tokio::task::spawn_blocking(move || model(&state, system_clock()(), &facts));
        looked.await.ok()
    }

    /// Asks the nodes again and again, aside: a silent one must not hold up the page.
    async fn ask(self: Arc<Self>) {
        self.hosts.lock().clear();
        while let Ok(ground) = self.place.ground().await {
            let mut hosts = ask_hosts(
                &*self.place,
                &ground.consensus.store().state(),
                &system_clock(),
            )
            .await;
            drop(ground);
            hosts.retain(|_, answer| answer.is_ok());
            *self.hosts.lock() = hosts;
            tokio::time::sleep(ANYWAY).await;
        }
    }

    async fn follow(self: Arc<Self>, known: Arc<Mutex<Model>>, news: broadcast::Sender<Bytes>) {
        let _asking = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&self).ask()));
        loop {
            if self.ends(&news) {
                return;
            }
            let Ok(ground) = self.place.ground().await else {
                // This node is no manager any more. The pages' streams end, and whoever comes back is told why.
                if let Some(Running { _follow, .. }) = self.running.lock().take() {
                    drop(_follow.detach());
                }
                return;
            };
            let (_, mut watch) = ground.consensus.store().watch();
            loop {
                let begun = tokio::time::Instant::now();
                if let Some(now) = self.look().await {
                    let mut known = known.lock();
                    if let Some(changes) = difference(&known, &now) {
                        *known = now;
                        // Nobody may be there.
                        let _ = news.send(event(&changes));
                    }
                }
                if self.ends(&news) {
                    return;
                }
                tokio::time::sleep(TOGETHER.max(begun.elapsed() * REST)).await;
                match tokio::time::timeout(ANYWAY, watch.next()).await {
                    Ok(Err(WatchError::Lagged { .. } | WatchError::Closed)) => break,
                    Ok(Ok(first)) => drop(watch.drain(first, usize::MAX)),
                    Err(_) => {}
                }
            }
        }
    }

    /// Nobody looks any more: the next one starts anew.
    fn ends(&self, news: &broadcast::Sender<Bytes>) -> bool {
        let mut running = self.running.lock();
        if news.receiver_count() > 0 {
            return false;
        }
        // The handle would end this task where it is.
        if let Some(Running { _follow, .. }) = running.take() {
            drop(_follow.detach());
        }
        true
    }
}
