//! Tracks node heartbeats and marks nodes READY or DOWN.
//!
//! Every manager collects the heartbeats of its sessions and reports them to the leader once per
//! heartbeat period, and immediately when a session opens or a node leaves. If these reports fail,
//! the manager tells its agents to look for another manager, starting with only a few agents.
//!
//! The leader marks a node DOWN after a grace period without a heartbeat, and READY at its next
//! heartbeat. If the node's manager has also stopped reporting, the node may be alive, so it gets
//! extra time to reconnect elsewhere. When many nodes time out at once, only a few per second are
//! marked DOWN (`DownLimiter`). [`Tracker`] makes the decisions, using a monotonic time that is
//! passed in; the loops here only send messages and proposals. This module never changes sessions,
//! tasks or network tables.

mod leader_contact;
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

use self::leader_contact::ContactTracker;
pub use self::leader_contact::LeaderContact;
use self::time::now;
pub use self::time::{grace, heartbeat_period};
pub use self::tracker::{Tracker, Verdict};
use super::PAUSE_FACTOR;
use crate::leader::{ACTIONS_MAX, Feed, LeaderLoop, LoopContext, sleep_until};
use crate::timing::{BATCH_DELAY, DEMOTION_DELAY};

/// Creates a lazy connection to the manager at host:port.
pub type Connect = Arc<dyn Fn(&str) -> Result<Channel, String> + Send + Sync>;

/// Timeout of one report, in heartbeat periods.
const REPORT_TIMEOUT: f64 = 0.5;
/// Delay after a failed report, in heartbeat periods.
const REPORT_RETRY: f64 = 0.25;
/// Maximum number of nodes per report; more than any cluster has.
const REPORT_MAX: usize = 100_000;

/// The heartbeats that this manager receives and, while it leads, those that all managers report.
#[derive(Clone)]
pub struct Liveness {
    shared: Arc<LivenessInner>,
}

struct LivenessInner {
    consensus: Arc<dyn Consensus>,
    node_id: NodeId,
    connect: Connect,
    /// The heartbeats and departures since the last report.
    pending: Mutex<PendingReport>,
    /// Triggers an immediate report.
    urgent: Notify,
    /// The heartbeat tracker; present only while this manager is the leader.
    tracker: Mutex<Option<Tracker>>,
    contact: Mutex<ContactTracker>,
    leader_contact: watch::Sender<LeaderContact>,
    /// The cluster's heartbeat period, so that sessions need not watch the whole state.
    period: watch::Sender<Duration>,
    /// Signals a report that may change a node's state.
    state_changed: Notify,
    /// Signals that a node has applied a newer revision of its assignments.
    newer: Notify,
}

#[derive(Debug, Default)]
struct PendingReport {
    /// The nodes that sent a heartbeat, each with the assignment revision that it has acknowledged.
    nodes: BTreeMap<NodeId, u64>,
    left: BTreeSet<NodeId>,
}

/// The reason why a report did not reach the leader.
enum ReportError {
    /// A transient failure.
    Later(String),
    /// The leader does not accept this node as a manager.
    Demoted(String),
}

impl ReportError {
    fn later(reason: &str) -> Self {
        Self::Later(reason.to_owned())
    }
}

impl Liveness {
    /// Creates the liveness state of the manager `node_id`, which reaches the leader through
    /// `connect`.
    #[must_use]
    pub fn new(consensus: Arc<dyn Consensus>, node_id: NodeId, connect: Connect) -> Self {
        let period = heartbeat_period(&consensus.store().state());
        Self {
            shared: Arc::new(LivenessInner {
                consensus,
                period: watch::Sender::new(period),
                node_id,
                connect,
                pending: Mutex::default(),
                urgent: Notify::new(),
                tracker: Mutex::new(None),
                contact: Mutex::new(ContactTracker::new(now())),
                leader_contact: watch::Sender::new(LeaderContact::Connected),
                state_changed: Notify::new(),
                newer: Notify::new(),
            }),
        }
    }

    /// Returns a receiver that tracks whether the leader accepts this manager's liveness reports.
    #[must_use]
    pub fn leader_contact(&self) -> watch::Receiver<LeaderContact> {
        self.shared.leader_contact.subscribe()
    }

    /// Records a heartbeat of the node, which has acknowledged `revision`.
    pub(super) fn heartbeat(&self, node: &NodeId, revision: u64) {
        self.shared
            .pending
            .lock()
            .nodes
            .insert(node.clone(), revision);
    }

    /// Records that the node has acknowledged `revision`, and reports it immediately because the
    /// leader may be waiting for it.
    pub(super) fn applied(&self, node: &NodeId, revision: u64) {
        self.heartbeat(node, revision);
        self.shared.urgent.notify_one();
    }

    /// Records a new session of the node, and reports it immediately.
    pub(super) fn opened(&self, node: &NodeId) {
        self.heartbeat(node, 0);
        self.shared.urgent.notify_one();
    }

    /// Records that the node is leaving, and reports it immediately.
    pub(super) fn left(&self, node: &NodeId) {
        let mut pending = self.shared.pending.lock();
        pending.nodes.remove(node);
        pending.left.insert(node.clone());
        drop(pending);
        self.shared.urgent.notify_one();
    }

    /// Returns the newest assignment revision that the node is known to have applied. Returns 0 if
    /// none is known or this manager is not the leader.
    #[must_use]
    pub fn acknowledged(&self, node: &str) -> u64 {
        let tracker = self.shared.tracker.lock();
        tracker.as_ref().map_or(0, |tracker| tracker.revision(node))
    }

    /// Waits until any node has applied a newer revision of its assignments. Completes only while
    /// this manager is the leader.
    pub(super) async fn newer(&self) {
        self.shared.newer.notified().await;
    }

    /// Processes a report from the manager `by`. Returns false if this manager does not lead.
    fn receive(&self, report: LivenessReport, by: &NodeId) -> bool {
        let now = now();
        let mut state_changed = !report.left.is_empty();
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
                state_changed |= tracker.heartbeat(node.into(), revision, by, now);
            }
            for node in report.left {
                tracker.left(node.into(), now);
            }
        }
        if state_changed {
            self.shared.state_changed.notify_one();
        }
        if newer {
            self.shared.newer.notify_one();
        }
        true
    }

    /// Waits until the cluster's heartbeat period is shorter than `period`.
    pub(super) async fn period_shortened(&self, period: Duration) {
        let mut changes = self.shared.period.subscribe();
        // Read the period from the store, because the watch channel may lag behind it. `changed`
        // cannot fail: the sender lives as long as `self`.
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

    /// Sends reports to the leader until cancelled. Runs on every manager.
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
                period.mul_f64(REPORT_RETRY)
            } else {
                period
            };
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(wait) => {}
                () = self.period_shortened(period) => {}
                // Wait briefly to batch further urgent events.
                () = self.shared.urgent.notified() => tokio::time::sleep(BATCH_DELAY).await,
                // Report at once to a new leader, so that it need not wait a full period.
                changed = leadership.changed() => if changed.is_err() { return },
            }
            let reported = std::mem::take(&mut *self.shared.pending.lock());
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
                Ok(&by_itself) => self.accepted(by_itself),
                Err(_) => self.not_accepted(&leadership, period),
            }
            match sent {
                Ok(_) => refused_since = None,
                Err(ReportError::Demoted(reason))
                    if refused_since.get_or_insert_with(Instant::now).elapsed()
                        < DEMOTION_DELAY =>
                {
                    tracing::debug!(reason, "the leader rejected the liveness report");
                    self.requeue(reported);
                }
                Err(ReportError::Demoted(reason)) => {
                    // Raft does not notify a member that it was removed. Unless the sessions end
                    // here, the connected agents, including this node's own, would never receive
                    // another update.
                    tracing::info!(
                        reason,
                        "this node is no longer a manager; closing its agents' sessions"
                    );
                    cancel.cancel();
                    return;
                }
                Err(ReportError::Later(reason)) => {
                    tracing::debug!(reason, "the liveness report did not reach the leader");
                    self.requeue(reported);
                }
            }
        }
    }

    /// Records that a leader accepted a report. `by_itself` means that this manager is the leader.
    fn accepted(&self, by_itself: bool) {
        self.shared.contact.lock().accepted(now(), by_itself);
        let changed = |before: &mut LeaderContact| {
            std::mem::replace(before, LeaderContact::Connected) != LeaderContact::Connected
        };
        if self.shared.leader_contact.send_if_modified(changed) {
            tracing::info!("contact with the leader is restored");
        }
    }

    /// Records that no leader accepted a report.
    fn not_accepted(&self, leadership: &watch::Receiver<Leadership>, period: Duration) {
        let leader = leadership.borrow().leader.clone();
        let another = leader.is_some_and(|leader| leader.node_id != self.shared.node_id);
        let leader_contact = self
            .shared
            .contact
            .lock()
            .leader_contact(now(), period, another);
        let worse = |before: &mut LeaderContact| {
            let worse = *before < leader_contact;
            *before = leader_contact.max(*before);
            worse
        };
        if self.shared.leader_contact.send_if_modified(worse) {
            match leader_contact {
                LeaderContact::Connected => {}
                LeaderContact::Uncertain => {
                    tracing::warn!(
                        "no leader has accepted this manager's recent reports; redirecting some agents to other managers"
                    );
                }
                LeaderContact::Lost => {
                    tracing::warn!(
                        "lost contact with the leader; redirecting all agents to other managers"
                    );
                }
            }
        }
    }

    /// Delivers a report. Returns whether this manager is itself the leader that accepted it.
    async fn send(
        &self,
        report: LivenessReport,
        leadership: &watch::Receiver<Leadership>,
        client: &mut Option<(String, LivenessClient<Channel>)>,
        period: Duration,
    ) -> Result<bool, ReportError> {
        let now = leadership.borrow().clone();
        if now.is_leader {
            return match self.receive(report, &self.shared.node_id) {
                true => Ok(true),
                false => Err(ReportError::later(
                    "this manager has just become the leader and is not ready yet",
                )),
            };
        }
        let leader = now
            .leader
            .ok_or_else(|| ReportError::later("there is no leader"))?;
        let mut connected = match client.take() {
            Some((addr, connected)) if addr == leader.addr => connected,
            _ => LivenessClient::new(
                (self.shared.connect)(&leader.addr).map_err(ReportError::Later)?,
            ),
        };
        let timeout = period.mul_f64(REPORT_TIMEOUT);
        let call = tokio::time::timeout(timeout, connected.report(report));
        match call.await {
            Ok(Ok(_)) => {
                *client = Some((leader.addr, connected));
                Ok(false)
            }
            Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied => {
                Err(ReportError::Demoted(status.message().to_owned()))
            }
            Ok(Err(status)) => Err(ReportError::Later(status.to_string())),
            Err(_) => Err(ReportError::later("the liveness report timed out")),
        }
    }

    /// After a failed report, queues its "node has left" entries again, except for nodes that have
    /// since reconnected.
    fn requeue(&self, mut reported: PendingReport) {
        let mut pending = self.shared.pending.lock();
        reported
            .left
            .retain(|node| !pending.nodes.contains_key(node));
        // Heartbeats are not requeued, because they may be stale by the next report.
        pending.left.append(&mut reported.left);
    }

    /// Returns the leader loop that marks nodes READY or DOWN.
    #[must_use]
    pub fn leader_loop(&self) -> LeaderLoop {
        let liveness = self.clone();
        LeaderLoop::new("liveness", move |context| {
            liveness.clone().run_leader(context)
        })
    }

    async fn run_leader(self, context: LoopContext) {
        let gap = self.shared.contact.lock().gap(now());
        let period = heartbeat_period(&context.consensus.store().state());
        *self.shared.tracker.lock() = Some(Tracker::after(gap, grace(period)));
        self.evaluate_until_cancelled(&context).await;
        *self.shared.tracker.lock() = None;
    }

    async fn evaluate_until_cancelled(&self, context: &LoopContext) {
        let mut feed = Feed::new(context);
        let mut deferring = false;
        loop {
            // Read the newest state from the store. The change feed may not include this loop's own
            // writes yet, and the loop would then repeat them.
            let state = context.consensus.store().state();
            let begun = now();
            let verdict = match self.shared.tracker.lock().as_mut() {
                Some(tracker) => tracker.evaluate(&state, begun),
                None => return,
            };
            let cost = now().saturating_duration_since(begun);
            if verdict.deferred > 0 && !deferring {
                tracing::warn!(
                    nodes = verdict.deferred,
                    "many nodes missed their heartbeats at once; marking them Down gradually"
                );
            }
            deferring = verdict.deferred > 0;
            for observation in &verdict.observations {
                let state = observation
                    .status
                    .as_ref()
                    .map_or(NodeState::Unknown, NodeStatus::state);
                tracing::info!(node = %observation.node_id, state = state.as_str_name(), "node state changed");
            }
            if !verdict.observations.is_empty() {
                let seen = verdict.observations.into_iter();
                let actions = seen.map(|seen| store_action::Action::NodeObservation(seen).into());
                let actions: Vec<StoreAction> = actions.collect();
                let groups = actions.chunks(ACTIONS_MAX).map(<[_]>::to_vec).collect();
                let outcome = context.propose_groups(groups).await;
                if let Some(error) = outcome.failed
                    && !context.settle(&error).await
                {
                    return;
                }
            }
            // A pass visits all nodes, so pause in proportion to its cost and batch the events
            // that arrive meanwhile.
            tokio::select! {
                () = context.cancel.cancelled() => return,
                () = tokio::time::sleep(cost * PAUSE_FACTOR) => {}
            }
            let silence = verdict.next;
            // Convert the deadline to tokio's clock, which may differ from the heartbeat tracker's
            // clock.
            let left = silence.map(|next| next.saturating_duration_since(now()));
            let silence = left.map(|left| tokio::time::Instant::now() + left);
            tokio::select! {
                () = context.cancel.cancelled() => return,
                () = sleep_until(silence) => {}
                () = self.shared.state_changed.notified() => {}
                // A node was added or removed, or its stored state changed.
                () = nodes_change(&mut feed, context) => {}
            }
        }
    }
}

/// Waits until a node or the cluster's settings change.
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
                "only managers may send liveness reports",
            ));
        };
        // Accept reports only from members of the Raft group. A node that was demoted and promoted
        // again without noticing has the manager role, but must first rejoin the group.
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
            return Err(Status::invalid_argument(
                "the liveness report lists too many nodes",
            ));
        }
        match self.receive(report, &peer.node_id) {
            true => Ok(Response::new(LivenessAck {})),
            false => Err(Status::unavailable("this manager is not the leader")),
        }
    }
}

#[cfg(test)]
mod tests;
