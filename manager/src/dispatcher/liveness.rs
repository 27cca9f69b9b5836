//! Which nodes are alive: what each manager hears, and what the leader concludes.
//!
//! Every manager collects whom its sessions heard and reports it to the leader
//! once per heartbeat period, and at once when a session opens or a node says
//! goodbye. One whose reports do not arrive says so to its agents, a few at first, which then look for
//! a manager that is heard. The leader marks a node DOWN that nobody has heard for a grace
//! period, and READY again when it is heard. Where the manager has gone silent that heard a node last,
//! the node may live, and gets as long as agents need to go elsewhere. Of many that fall silent at once few are
//! DOWN each second (`Doubt`). [`Tracker`] decides, on a monotonic
//! clock that is handed in; the loops here only carry messages and proposals.
//! Sessions, tasks and tables are never touched from here.

mod standing;
mod time;
mod tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_identity::{Caller, PeerIdentity};
use swarm_proto::NodeId;
use swarm_proto::v1::liveness_client::LivenessClient;
use swarm_proto::v1::liveness_server;
use swarm_proto::v1::{
    LivenessAck, LivenessReport, NodeRole, NodeState, NodeStatus, StoreAction, store_action,
};
use swarm_store::{Consensus, Leadership};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

pub use self::standing::Hearing;
use self::standing::Standing;
use self::time::now;
pub use self::time::{grace, heartbeat_period};
pub use self::tracker::{Findings, Tracker};
use super::REST;
use crate::leader::{ACTIONS_MAX, Feed, LeaderLoop, LoopContext, sleep_until};
use crate::timing::{DEMOTED, TOGETHER};

/// Makes a connection to the manager at host:port, without waiting for it.
pub type Connect = Arc<dyn Fn(&str) -> Result<Channel, String> + Send + Sync>;

/// How long one report may take, in heartbeat periods.
const REPORT_PATIENCE: f64 = 0.5;
/// The wait after a report that failed, in heartbeat periods.
const REPORT_AGAIN: f64 = 0.25;
/// Nodes in one report; more than a cluster has.
const REPORT_MAX: usize = 100_000;

/// What this manager hears and, while it leads, what all managers hear.
#[derive(Clone)]
pub struct Liveness {
    shared: Arc<LivenessInner>,
}

struct LivenessInner {
    consensus: Arc<dyn Consensus>,
    node_id: NodeId,
    connect: Connect,
    /// Heard by this manager since the last report.
    heard: Mutex<Reportable>,
    /// Somebody is to be reported at once.
    urgent: Notify,
    /// There while this manager's leader loop runs.
    tracker: Mutex<Option<Tracker>>,
    standing: Mutex<Standing>,
    hearing: watch::Sender<Hearing>,
    /// The cluster's heartbeat period, so that sessions need not watch the whole state.
    period: watch::Sender<Duration>,
    /// A report changes the verdict.
    news: Notify,
    /// A node has applied a newer revision.
    newer: Notify,
}

#[derive(Debug, Default)]
struct Reportable {
    /// With the revision that each has acknowledged.
    nodes: BTreeMap<NodeId, u64>,
    left: BTreeSet<NodeId>,
}

/// Why a report did not reach the leader.
enum Unsent {
    /// It will next time, perhaps.
    Later(String),
    /// The cluster says that this node is no manager.
    Demoted(String),
}

impl Unsent {
    fn later(reason: &str) -> Self {
        Self::Later(reason.to_owned())
    }
}

impl std::fmt::Debug for Liveness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Liveness").finish_non_exhaustive()
    }
}

impl Liveness {
    /// Reports to the leader of `consensus` over connections made by `connect`. `node_id` is this
    /// manager's node.
    #[must_use]
    pub fn new(consensus: Arc<dyn Consensus>, node_id: NodeId, connect: Connect) -> Self {
        let period = heartbeat_period(&consensus.store().state());
        Self {
            shared: Arc::new(LivenessInner {
                consensus,
                period: watch::Sender::new(period),
                node_id,
                connect,
                heard: Mutex::default(),
                urgent: Notify::new(),
                tracker: Mutex::new(None),
                standing: Mutex::new(Standing::new(now())),
                hearing: watch::Sender::new(Hearing::Heard),
                news: Notify::new(),
                newer: Notify::new(),
            }),
        }
    }

    /// Whether a leader takes what this manager reports.
    #[must_use]
    pub fn hearing(&self) -> watch::Receiver<Hearing> {
        self.shared.hearing.subscribe()
    }

    /// A session has heard the node, which has acknowledged `revision`.
    pub(super) fn heard(&self, node: &NodeId, revision: u64) {
        self.shared
            .heard
            .lock()
            .nodes
            .insert(node.clone(), revision);
    }

    /// The node has acknowledged a revision that somebody may wait for: the leader is told at once.
    pub(super) fn applied(&self, node: &NodeId, revision: u64) {
        self.heard(node, revision);
        self.shared.urgent.notify_one();
    }

    /// A session of the node has begun: the leader is told at once.
    pub(super) fn opened(&self, node: &NodeId) {
        self.heard(node, 0);
        self.shared.urgent.notify_one();
    }

    /// The node says goodbye: the leader is told at once.
    pub(super) fn left(&self, node: &NodeId) {
        let mut heard = self.shared.heard.lock();
        heard.nodes.remove(node);
        heard.left.insert(node.clone());
        drop(heard);
        self.shared.urgent.notify_one();
    }

    /// The newest revision that the node is known to have applied, while this
    /// manager leads; 0 if none is known.
    #[must_use]
    pub fn acknowledged(&self, node: &str) -> u64 {
        let tracker = self.shared.tracker.lock();
        tracker.as_ref().map_or(0, |tracker| tracker.revision(node))
    }

    /// Returns when a node has applied a newer revision since the last time, while this manager leads.
    pub(super) async fn newer(&self) {
        self.shared.newer.notified().await;
    }

    /// Takes in a report of the manager `by`; false when this manager does not lead.
    fn receive(&self, report: LivenessReport, by: &NodeId) -> bool {
        let now = now();
        let mut news = !report.left.is_empty();
        let mut newer = false;
        {
            let mut tracker = self.shared.tracker.lock();
            let Some(tracker) = tracker.as_mut() else {
                return false;
            };
            tracker.reported(by.clone(), now);
            let mut revisions = report.revisions.into_iter();
            for node in report.node_ids {
                let revision = revisions.next().unwrap_or(0);
                newer |= revision > tracker.revision(&node);
                news |= tracker.heard(node.into(), revision, by, now);
            }
            for node in report.left {
                tracker.left(node.into(), now);
            }
        }
        if news {
            self.shared.news.notify_one();
        }
        if newer {
            self.shared.newer.notify_one();
        }
        true
    }

    /// Returns when the cluster's heartbeat period is shorter than `period`.
    pub(super) async fn period_shortened(&self, period: Duration) {
        let mut changes = self.shared.period.subscribe();
        // The store is read because the channel may be behind it. The sender lives as long as `self`.
        while heartbeat_period(&self.shared.consensus.store().state()) >= period {
            let _ = changes.changed().await;
        }
    }

    async fn publish_period(&self) {
        let store = self.shared.consensus.store();
        let mut state = store.state();
        loop {
            let period = heartbeat_period(&state);
            (self.shared.period).send_if_modified(|old| std::mem::replace(old, period) != period);
            state = store.wait_for(state.index() + 1).await;
        }
    }

    /// Reports until it is cancelled. Runs on every manager.
    pub(super) async fn run_reporter(self, cancel: CancellationToken) {
        tokio::select! {
            biased;
            () = self.report_until_cancelled(cancel) => {}
            () = self.publish_period() => {}
        }
    }

    async fn report_until_cancelled(&self, cancel: CancellationToken) {
        let mut leadership = self.shared.consensus.leadership();
        let mut client: Option<(String, LivenessClient<Channel>)> = None;
        let mut refused_since = None;
        let mut failed = false;
        loop {
            let period = heartbeat_period(&self.shared.consensus.store().state());
            let wait = if failed {
                period.mul_f64(REPORT_AGAIN)
            } else {
                period
            };
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(wait) => {}
                () = self.period_shortened(period) => {}
                // What follows in a moment goes with it.
                () = self.shared.urgent.notified() => tokio::time::sleep(TOGETHER).await,
                // A new leader should not wait for the first report.
                changed = leadership.changed() => if changed.is_err() { return },
            }
            let reported = std::mem::take(&mut *self.shared.heard.lock());
            let report = LivenessReport {
                node_ids: reported.nodes.keys().map(NodeId::to_string).collect(),
                revisions: reported.nodes.values().copied().collect(),
                left: reported.left.iter().map(NodeId::to_string).collect(),
            };
            let sending = self.send(report, &leadership, &mut client, period);
            let sent = tokio::select! {
                () = cancel.cancelled() => return,
                sent = sending => sent,
            };
            failed = sent.is_err();
            match sent.as_ref() {
                Ok(&by_itself) => self.taken(by_itself),
                Err(_) => self.untaken(&leadership, period),
            }
            match sent {
                Ok(_) => refused_since = None,
                Err(Unsent::Demoted(reason))
                    if refused_since.get_or_insert_with(Instant::now).elapsed() < DEMOTED =>
                {
                    tracing::debug!(reason, "the leader refuses the report of live nodes");
                    self.take_back(reported);
                }
                Err(Unsent::Demoted(reason)) => {
                    // Nobody tells a member that was taken out of the group. Its agents,
                    // its own among them, would never hear of it, nor of anything else.
                    tracing::info!(
                        reason,
                        "this node is no manager any more; its agents go elsewhere"
                    );
                    cancel.cancel();
                    return;
                }
                Err(Unsent::Later(reason)) => {
                    tracing::debug!(reason, "the leader did not take the report of live nodes");
                    self.take_back(reported);
                }
            }
        }
    }

    /// A leader, this manager itself perhaps, has taken a report.
    fn taken(&self, by_itself: bool) {
        self.shared.standing.lock().taken(now(), by_itself);
        let changed =
            |before: &mut Hearing| std::mem::replace(before, Hearing::Heard) != Hearing::Heard;
        if self.shared.hearing.send_if_modified(changed) {
            tracing::info!("a leader hears this manager");
        }
    }

    /// No leader has taken a report.
    fn untaken(&self, leadership: &watch::Receiver<Leadership>, period: Duration) {
        let leader = leadership.borrow().leader.clone();
        let another = leader.is_some_and(|leader| leader.node_id != self.shared.node_id);
        let hearing = self.shared.standing.lock().hearing(now(), period, another);
        let worse = |before: &mut Hearing| {
            let worse = *before < hearing;
            *before = hearing.max(*before);
            worse
        };
        if self.shared.hearing.send_if_modified(worse) {
            match hearing {
                Hearing::Heard => {}
                Hearing::Doubtful => {
                    tracing::warn!(
                        "no leader has heard this manager of late; some agents look for another"
                    );
                }
                Hearing::Unheard => {
                    tracing::warn!("no leader hears this manager; its agents look for another");
                }
            }
        }
    }

    /// Whether this manager is the leader that has taken the report.
    async fn send(
        &self,
        report: LivenessReport,
        leadership: &watch::Receiver<Leadership>,
        client: &mut Option<(String, LivenessClient<Channel>)>,
        period: Duration,
    ) -> Result<bool, Unsent> {
        let now = leadership.borrow().clone();
        if now.is_leader {
            return match self.receive(report, &self.shared.node_id) {
                true => Ok(true),
                false => Err(Unsent::later("this manager begins to lead")),
            };
        }
        let leader = now
            .leader
            .ok_or_else(|| Unsent::later("there is no leader"))?;
        let mut connected = match client.take() {
            Some((addr, connected)) if addr == leader.addr => connected,
            _ => LivenessClient::new((self.shared.connect)(&leader.addr).map_err(Unsent::Later)?),
        };
        let patience = period.mul_f64(REPORT_PATIENCE);
        let call = tokio::time::timeout(patience, connected.report(report));
        match call.await {
            Ok(Ok(_)) => {
                *client = Some((leader.addr, connected));
                Ok(false)
            }
            Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied => {
                Err(Unsent::Demoted(status.message().to_owned()))
            }
            Ok(Err(status)) => Err(Unsent::Later(status.to_string())),
            Err(_) => Err(Unsent::later("no answer in time")),
        }
    }

    /// What could not be reported is reported next time, unless it is outdated.
    fn take_back(&self, mut reported: Reportable) {
        let mut heard = self.shared.heard.lock();
        reported.left.retain(|node| !heard.nodes.contains_key(node));
        // Those that were heard must be heard again: a failed report may be old.
        heard.left.append(&mut reported.left);
    }

    /// The loop that judges while this manager leads.
    #[must_use]
    pub fn leader_loop(&self) -> LeaderLoop {
        let liveness = self.clone();
        LeaderLoop::new("liveness", move |context| {
            liveness.clone().run_leader(context)
        })
    }

    async fn run_leader(self, context: LoopContext) {
        let gap = self.shared.standing.lock().gap(now());
        let period = heartbeat_period(&context.consensus.store().state());
        *self.shared.tracker.lock() = Some(Tracker::after(gap, grace(period)));
        self.judge_until_cancelled(&context).await;
        *self.shared.tracker.lock() = None;
    }

    async fn judge_until_cancelled(&self, context: &LoopContext) {
        let mut feed = Feed::new(context);
        let mut doubting = false;
        loop {
            // The newest, with what was written last: the feed may be behind, and what it does not show yet would
            // be written again.
            let state = context.consensus.store().state();
            let begun = now();
            let verdict = match self.shared.tracker.lock().as_mut() {
                Some(tracker) => tracker.judge(&state, begun),
                None => return,
            };
            let cost = now().saturating_duration_since(begun);
            if verdict.doubted > 0 && !doubting {
                tracing::warn!(
                    nodes = verdict.doubted,
                    "many nodes are silent at once: they become Down one after the other while nobody hears them"
                );
            }
            doubting = verdict.doubted > 0;
            for observation in &verdict.observations {
                let state = observation
                    .status
                    .as_ref()
                    .map_or(NodeState::Unknown, NodeStatus::state);
                tracing::info!(node = %observation.node_id, state = state.as_str_name(), "the state of a node changes");
            }
            if !verdict.observations.is_empty() {
                let actions = verdict.observations.into_iter().map(|seen| StoreAction {
                    action: Some(store_action::Action::NodeObservation(seen)),
                });
                let actions: Vec<_> = actions.collect();
                let groups = actions.chunks(ACTIONS_MAX).map(<[_]>::to_vec).collect();
                let outcome = context.propose_groups(groups).await;
                if let Some(error) = outcome.failed
                    && !context.settle(&error).await
                {
                    return;
                }
            }
            // All nodes are looked at, so in a large cluster not for each that comes: what happens meanwhile goes
            // together.
            tokio::select! {
                () = context.cancel.cancelled() => return,
                () = tokio::time::sleep(cost * REST) => {}
            }
            let silence = verdict.next;
            // By the clock that it is measured with.
            let left = silence.map(|next| next.saturating_duration_since(now()));
            let silence = left.map(|left| tokio::time::Instant::now() + left);
            tokio::select! {
                () = context.cancel.cancelled() => return,
                () = sleep_until(silence) => {}
                () = self.shared.news.notified() => {}
                // A node was made or removed, or its stored state is not what was judged.
                () = nodes_change(&mut feed, context) => {}
            }
        }
    }
}

/// Returns when nodes or the cluster's settings have changed.
async fn nodes_change(feed: &mut Feed, context: &LoopContext) {
    use swarm_store::Event;
    loop {
        let Some(changes) = feed.next(context).await else {
            return context.cancel.cancelled().await;
        };
        let mut events = changes.iter().flat_map(|change| change.events.iter());
        if events.any(|event| matches!(event, Event::Node { .. } | Event::Cluster { .. })) {
            return;
        }
    }
}

#[tonic::async_trait]
impl liveness_server::Liveness for Liveness {
    async fn report(
        &self,
        request: Request<LivenessReport>,
    ) -> Result<Response<LivenessAck>, Status> {
        let caller = Caller::of(&request);
        let manager = |peer: &&PeerIdentity| peer.role == NodeRole::Manager;
        let Some(peer) = caller.peer().filter(manager) else {
            return Err(Status::permission_denied(
                "only managers report who is alive",
            ));
        };
        // One that was demoted and promoted again before it noticed: it has to join the group first.
        let state = self.shared.consensus.store().state();
        let node = state.node(&peer.node_id);
        if node.is_none_or(|node| node.manager_status.is_none()) {
            return Err(Status::permission_denied(format!(
                "node {} is not in the raft group",
                peer.node_id
            )));
        }
        let report = request.into_inner();
        if report.node_ids.len().max(report.left.len()) > REPORT_MAX {
            return Err(Status::invalid_argument("the report names too many nodes"));
        }
        match self.receive(report, &peer.node_id) {
            true => Ok(Response::new(LivenessAck {})),
            false => Err(Status::unavailable("this manager does not lead")),
        }
    }
}

#[cfg(test)]
mod tests;
